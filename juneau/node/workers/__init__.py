"""Worker processes: each package of third-party services runs in one, with stacks of its own.

The node daemon starts them (`supervisor`), and assigns them the virtual addresses of their services
(`address_assignments`). A worker (`process`) can neither change the node (`sandbox`) nor connect to it
(`egress_rules`).
"""

from juneau.deprecated import forward

forward(globals())
