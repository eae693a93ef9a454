"""Caller addresses: source addresses that tell a backend which VPC, and which Pod, calls it.

Each calling VPC has one range. Its lower half has an address for each node, and its upper half one for each
Pod of the node that the backend is on. bpf/lib/callers.h chooses the addresses, and decision 0092 says why.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network
from typing import Final, NamedTuple, Protocol

from juneau.model.pod_identity import PodIdentity

SPACE: Final = IPv4Network("240.0.0.0/4")
"""The CIDR that must contain the pool from which the VPCs' ranges of caller addresses are allocated.
Admission keeps tenants' Subnets and the addresses of VpcEndpoints out of it, and BPF lets no other sender use
it inside a VPC.
"""
DEFAULT_POOL: Final = IPv4Network("240.0.0.0/6")
RANGE_PREFIX: Final = 20
NODES: Final = 2048
"""The number of addresses for nodes in a range. A node's SNAT address must be among the first this many
addresses of the `natSourceSubnet` of the VPC whose Service is called.
"""

ANNOTATION: Final = "caller-addresses"
"""The annotation with which a Service asks for caller addresses, without juneau's prefix."""
FIELD: Final = "spec.service.provider.callerAddresses"
"""The field with which a Vpc allows caller addresses."""
LOOKUP: Final = "caller-lookup"
"""The name of the built-in service that tells a backend which Pod has a caller address."""

RECENT_S: Final = 60
"""The number of seconds after a Pod's last packet to a backend during which that backend can look up the Pod.
"""
MAX_AGE_S: Final = 30
"""The number of seconds for which a backend may cache the answer of the service `caller-lookup` about which
Pod has a caller address.
"""
REUSE_DELAY_S: Final = 120
"""The number of seconds after a Pod has gone before another Pod may get its caller address. It exceeds the 60
s in which a backend can still look up the old Pod, plus the 30 s for which it may cache the answer.
"""


def range_of(address: IPv4Address) -> IPv4Network:
    """Return the /20 that contains a caller address, which is the range of the calling VPC."""
    return IPv4Network((address, RANGE_PREFIX), strict=False)


def is_of_pod(address: IPv4Address) -> bool:
    """Return whether a caller address stands for one Pod, and not for all Pods of its VPC on another node."""
    return int(address) - int(range_of(address).network_address) >= NODES


def check_pool(pool: IPv4Network) -> None:
    """Raise ValueError if ranges cannot be allocated from `pool`, because it is outside 240.0.0.0/4 or
    smaller than a /20.
    """
    if not pool.subnet_of(SPACE):
        raise ValueError(f"{pool} is not inside {SPACE}, the only addresses that no Subnet can have")
    if pool.prefixlen > RANGE_PREFIX:
        raise ValueError(f"{pool} is smaller than the /{RANGE_PREFIX} that one Vpc needs")


class Call(NamedTuple):
    """The node's record that one of its Pods recently sent a packet to a backend from a caller address."""

    pod: PodIdentity | None
    """The caller, or None while this process has not yet learned which Pod it is."""


class Calls(Protocol):
    """The node's records of which of its Pods have recently sent packets to which backends from their caller
    addresses.
    """

    def recent(self, address: IPv4Address, backend: PodIdentity) -> Call | None:
        """Return the record that the Pod with the caller address `address` has sent a packet to `backend`, or
        None if it has sent none in the last `RECENT_S` seconds.
        """
