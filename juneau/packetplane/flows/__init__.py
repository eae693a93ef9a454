"""Garbage collection and accounting for the flow tables that BPF fills."""

from juneau.deprecated import forward

forward(globals())
