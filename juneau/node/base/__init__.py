"""What every process of a node needs, and what needs nothing else of the node."""

from juneau.deprecated import forward

forward(globals())
