"""What a running node tells: its control socket, metrics, health, captures and traces."""

from juneau.deprecated import forward

forward(globals())
