"""Identifiers of tenants, services and virtual addresses.

A service, such as DNS, runs in juneau's own processes on each node. A *virtual address* is an address of a
Subnet at which such a service listens. BPF passes its packets to the service's process through a TAP device.
"""

from __future__ import annotations

from enum import IntEnum
from ipaddress import IPv4Address
from typing import Final, NamedTuple

MAX_VNI: Final = 0xFF_FFFF
"""The largest id of a Subnet. It is a VXLAN network identifier, which has 24 bits (RFC 7348 section 5)."""

UNDERLAY_VNI: Final = 1
DEFAULT_VPC_ID: Final = 1


class TenantId(NamedTuple):
    """A Subnet of a VPC. An IP address identifies a Pod only together with it, as VPCs may overlap."""

    vpc_id: int
    subnet_id: int


class Protocol(IntEnum):
    """IP protocol numbers."""

    ICMP = 1
    TCP = 6
    UDP = 17


def protocol_name(number: int) -> str:
    return Protocol(number).name.lower() if number in set(Protocol) else str(number)


class ServiceId(IntEnum):
    """Built-in services. The id is a BPF map value: never reuse or change one.

    Services outside this repository have ids from 1000 up.
    """

    ICMP = 0
    DNS = 1
    NTP = 2
    SYSLOG = 3
    HTTP_PROXY = 4
    CALLER_LOOKUP = 5


class Mac(bytes):
    """A MAC address: six bytes that print as `0a:58:0a:50:00:04`. It is created from bytes or from such a
    text, and any other length raises ValueError.
    """

    __slots__ = ()

    def __new__(cls, value: bytes | str) -> Mac:
        raw = bytes.fromhex(value.replace(":", "")) if isinstance(value, str) else bytes(value)
        if len(raw) != 6:
            raise ValueError(f"MAC address {value!r}: got {len(raw)} bytes, allowed 6")
        return super().__new__(cls, raw)

    def __str__(self) -> str:
        return self.hex(":")

    def __repr__(self) -> str:
        return f"Mac('{self}')"


class VirtualAddr(NamedTuple):
    """A virtual address (an address of a Subnet at which a service listens) and a port."""

    ip: IPv4Address
    port: int
    proto: Protocol

    def __str__(self) -> str:
        return f"{self.ip}:{self.port}/{self.proto.name.lower()}"


class ServiceSpec(NamedTuple):
    """A binding of a service: `service_id` listens at `addr` for `tenant`, and replies from `service_mac`."""

    service_id: int
    tenant: TenantId
    addr: VirtualAddr
    service_mac: Mac
    tap: int = 0
    """The ifindex of the worker process's TAP that gets the packets, or 0 for the default TAP."""


class Vip(NamedTuple):
    """A virtual address of one Subnet, and the MAC in ARP replies for it."""

    tenant: TenantId
    ip: IPv4Address
    mac: Mac
    tap: int = 0
    """The ifindex of the worker process's TAP that gets the packets, or 0 for the default TAP."""


class Bound(NamedTuple):
    """What a node's services listen on: all virtual addresses, and the bindings that each assign an address,
    a port and a protocol in one Subnet to a service.
    """

    vips: tuple[Vip, ...] = ()
    services: tuple[ServiceSpec, ...] = ()
