"""Writes and reads the entries of the BPF maps."""

from juneau.deprecated import forward

forward(globals())
