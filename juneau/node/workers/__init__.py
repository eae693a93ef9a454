"""The processes that run services, each with a TAP and stacks of its own: one for the built-in services, and
a worker for each package of third-party services.

The node daemon starts them (`supervisor`), and assigns them the virtual addresses of their services
(`service_vip_ownership`). None can change the node (`sandbox`), and a worker cannot connect to it
(`egress_rules`).
"""

from juneau.deprecated import forward

forward(globals())
