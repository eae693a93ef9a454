"""The control plane: the API resources, their store, and the controllers that reconcile them."""

from juneau.deprecated import forward

forward(globals())
