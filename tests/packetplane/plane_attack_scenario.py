"""A victim and an attacker in VPCs with the same addresses. Both may use the Service of a third VPC."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Network

from juneau.model.ids import TenantId
from tests.packetplane.plane_endpoints import PORT, TARGET, echo
from tests.packetplane.plane_harness import PlaneHarness, world
from tests.packetplane.plane_raw_sockets import Packet, Wire, settle, wires
from tests.stand_ins import plane_objects as objects

VICTIM, ATTACKER, PROVIDER = TenantId(7, 70), TenantId(9, 90), TenantId(8, 80)
ENDPOINT, UNUSED, CLUSTER_IP, NAT_SOURCE = "10.80.255.2", "10.80.255.9", "10.96.0.1", "10.80.0.200"
POOL = IPv4Network("10.80.255.0/28")
TALK = f"""
import socket
link = socket.create_connection(("{ENDPOINT}", {PORT}), timeout=60); lines = link.makefile()
print(lines.readline().strip())
while word := input(): link.sendall(word.encode() + b"\\n"); print(lines.readline().strip())
link.shutdown(socket.SHUT_WR); print(lines.read() or "closed")
"""
"""A client that prints the server's greeting, and then an answer to each line. An empty one ends it."""


@dataclass
class Tenants:
    world: PlaneHarness
    victim: Wire
    attacker: Wire
    accomplice: Wire
    """In the attacker's Subnet."""
    backend: Wire
    bystander: Wire
    """In the backend's Subnet, but no backend."""

    @property
    def everyone(self) -> tuple[Wire, ...]:
        return self.victim, self.attacker, self.accomplice, self.backend, self.bystander

    def drain(self) -> None:
        for wire in self.everyone:
            wire.arrived()

    def after(self, wire: Wire, *frames: bytes) -> dict[Wire, list[Packet]]:
        """Send frames, and return what arrives anywhere."""
        self.drain()
        wire.send(*frames)
        settle()
        return {other: found for other in self.everyone if (found := other.arrived())}

    def changes(self, wire: Wire, *frames: bytes) -> dict[str, int]:
        """Send frames, and return the counters that change."""
        before = self.world.counts()
        wire.send(*frames)
        settle()
        return dict(self.world.counts() - before)


@contextmanager
def tenants(**changes: object) -> Iterator[Tenants]:
    """`changes`: to the settings of the packet plane."""
    with world(**changes) as found:
        provider = found.subnet(PROVIDER, "10.80.0.1/24", nat_source=NAT_SOURCE)
        victim, attacker = found.subnet(VICTIM, "10.80.0.1/24"), found.subnet(ATTACKER, "10.80.0.1/24")
        pods = found.pod(victim, "10.80.0.10"), found.pod(attacker, "10.80.0.10")
        pods += found.pod(attacker, "10.80.0.11"), found.pod(provider, "10.80.0.10")
        pods += (found.pod(provider, "10.80.0.11"),)
        found.put(*objects.service(PROVIDER, CLUSTER_IP, (PORT, TARGET), ["10.80.0.10"]))
        for tenant in (VICTIM, ATTACKER):
            found.put(objects.route_table(tenant, objects.route(POOL, "vpcEndpoint")))
            found.put(objects.endpoint(tenant, ENDPOINT, CLUSTER_IP))
        found.apply()
        with echo(pods[3], "provider"), wires(*pods) as opened:
            yield Tenants(found, *opened)
