"""Converts resources to the types of `juneau.model`, for nodes, controllers and commands."""
