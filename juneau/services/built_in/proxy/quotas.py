"""The proxy's quotas per Pod and VPC: sockets, memory, and rates of connections and log lines."""

from __future__ import annotations

import resource
import time
from collections import Counter
from typing import Final, NamedTuple

from juneau.base.rate_limit import RateLimit
from juneau.model.ids import TenantId

SOCKETS: Final = 2048
POD_BYTES: Final = 128 << 20
VPC_BYTES: Final = 512 << 20
LARGE_BYTES_OF_ALL: Final = 512 << 20
"""The memory for the large buffers of all VPCs together. A VPC may use half of what the others leave."""
WINDOW_S: Final = 10.0
CONNECTS: Final = 2000
"""The most new connections to servers that the proxy opens for a VPC in `WINDOW_S` seconds. A Pod gets half
as many. Each keeps a port and a conntrack entry for a minute after its end.
"""
LOG_LINES: Final = 1000
"""The most lines that a VPC may add to the access log in `WINDOW_S` seconds. A Pod gets half as many."""


class Client(NamedTuple):
    """A Pod's interface. BPF drops spoofed addresses, so within a Subnet the address identifies it."""

    tenant: TenantId
    address: str


class SocketQuota:
    """Counts the connections to servers.

    A dynamic threshold: a Pod gets another socket only while its own count plus its VPC's is below the number
    of free sockets. So a VPC leaves at least as many free as it holds.
    """

    def __init__(self) -> None:
        self._free = min(SOCKETS, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2)
        self._held: Counter[int | Client] = Counter()

    def take(self, client: Client) -> bool:
        if self._held[client] + self._held[client.tenant.vpc_id] >= self._free:
            return False
        self._add(client, 1)
        return True

    def release(self, client: Client) -> None:
        self._add(client, -1)

    def _add(self, client: Client, change: int) -> None:
        self._free -= change
        _add(self._held, client, change)


class MemoryQuota:
    """Limits the buffer memory that is reserved for the connections of each Pod (`POD_BYTES`) and of each VPC
    (`VPC_BYTES`). It counts the size that buffers may grow to, and not their content.
    """

    def __init__(self) -> None:
        self._held: Counter[int | Client] = Counter()
        self._large: Counter[int | Client] = Counter()
        self._free_for_large = LARGE_BYTES_OF_ALL

    def take(self, client: Client, size: int) -> bool:
        if not _fits(self._held, client, size):
            return False
        _add(self._held, client, size)
        return True

    def release(self, client: Client, size: int) -> None:
        _add(self._held, client, -size)

    def take_large(self, client: Client, size: int) -> bool:
        """Charge `size` bytes for large buffers, and return whether they fit. Large buffers may use only half
        of each quota, which leaves the rest to new connections.
        """
        if self._large[client.tenant.vpc_id] + size > self._free_for_large - size:
            return False
        if not _fits(self._large, client, size, 0.5) or not self.take(client, size):
            return False
        _add(self._large, client, size)
        self._free_for_large -= size
        return True

    def release_large(self, client: Client, size: int) -> None:
        _add(self._large, client, -size)
        self._free_for_large += size
        self.release(client, size)


def _fits(held: Counter[int | Client], client: Client, size: int, part: float = 1.0) -> bool:
    return held[client] + size <= POD_BYTES * part and held[client.tenant.vpc_id] + size <= VPC_BYTES * part


def _add(held: Counter[int | Client], client: Client, change: int) -> None:
    for key in (client, client.tenant.vpc_id):
        held[key] += change
        if not held[key]:
            del held[key]


class RateQuota:
    """Allows each VPC `limit` events in `WINDOW_S`, and each Pod half as many."""

    def __init__(self, limit: int) -> None:
        self._vpcs = RateLimit(limit, WINDOW_S)
        self._pods = RateLimit(limit // 2, WINDOW_S)

    def take(self, client: Client) -> bool:
        now = time.monotonic()
        vpc = client.tenant.vpc_id
        if self._vpcs.wait_s(now, vpc):  # checked first, so that a refused event costs the Pod nothing
            return False
        return self._pods.take(now, client) and self._vpcs.take(now, vpc)


class ProxyQuotas:
    def __init__(self) -> None:
        self.sockets = SocketQuota()
        self.memory = MemoryQuota()
        self.connects = RateQuota(CONNECTS)
        self.log_lines = RateQuota(LOG_LINES)
