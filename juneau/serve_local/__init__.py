"""`juneau serve --local`: runs services on their VPC's stack, without privileges, BPF or Linux.

    client ── kernel socket on 127.0.0.1 ── relay ── the Pod's stack ── the VPC's stack ── service

Start reading at `command.py`, the process that the user starts, and then at `worker.py`, its child that runs
the service.

We could run the handler on kernel sockets, but then its tenant, caller, limits and TCP would not be those of
a node. A TUN device in a user namespace works only on Linux, and containers often forbid it. So a second
stack plays the Pod. Every byte crosses two stacks, so do not measure speed this way.

A port that the service opens later is open on the machine, with the same number, before its `listen` returns.
The sandbox of a worker needs root, so an audit hook only warns of what that sandbox would forbid.
"""

from ipaddress import IPv4Network
from typing import Final

# The VPC of `juneau serve`, also in a lab.
CIDR: Final = IPv4Network("10.80.0.0/24")
POD_ADDRESS: Final = CIDR.network_address + 10
POD: Final = "pod"


class LocalError(Exception):
    """`serve --local` cannot open a port or a file on this machine, or the service's process has died."""
