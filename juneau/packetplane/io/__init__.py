"""Packet I/O between Pods and stacks: receive from the TAP, transmit on packet sockets, and offloads."""

from juneau.deprecated import forward

forward(globals())
