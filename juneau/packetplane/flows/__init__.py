"""Upkeep of the flows that BPF tracks."""

from juneau.deprecated import forward

forward(globals())
