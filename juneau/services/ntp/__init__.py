"""The NTP service of each VPC."""

from juneau.deprecated import forward

forward(globals())
