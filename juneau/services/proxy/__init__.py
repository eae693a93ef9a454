"""The HTTP forward proxy of each VPC."""

from juneau.deprecated import forward

forward(globals())
