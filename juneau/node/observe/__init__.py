"""Observability of a running node: its control socket, metrics, health checks, captures and traces."""

from juneau.deprecated import forward

forward(globals())
