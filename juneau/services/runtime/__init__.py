"""Runs services: binds them in each Subnet, gives them their settings, and restarts them."""

from juneau.deprecated import forward

forward(globals())
