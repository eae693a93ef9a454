"""The control plane: resources, the store that keeps them, and the controllers that make them true."""

from juneau.deprecated import forward

forward(globals())
