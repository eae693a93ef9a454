"""Syncs a node with the store: what a node watches, and how resources become its view of the cluster."""

from juneau.deprecated import forward

forward(globals())
