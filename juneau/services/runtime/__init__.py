"""Runs services: binds them in each Subnet, gives them their settings, and restarts them.

Start reading at `service_host`, which decides what must be bound. `registry` makes each binding.
`hosted_service` decides where the code of a service runs, and `life_cycle` starts, restarts and stops it.
"""

from juneau.deprecated import forward

forward(globals())
