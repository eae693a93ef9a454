"""Utilities for all processes of a node. They import nothing else of `juneau.node`."""

from juneau.deprecated import forward

forward(globals())
