"""All counters of a node: those of the node daemon and of its workers together."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from juneau.base.time_slices import paced
from juneau.model.ids import TenantId
from juneau.services.metrics import Labels

if TYPE_CHECKING:
    from juneau.node.node import Node


@dataclass(frozen=True, slots=True)
class NodeCounters:
    dropped: Mapping[str, int]
    """The packets that the packet plane has dropped, by reason."""
    passed: Mapping[str, int]
    stacks: Mapping[int, Mapping[str, int]]
    """The counters of each VPC's stack, by VPC id."""
    services: Mapping[Labels, Mapping[str, int]]
    workers: Mapping[str, Mapping[str, int]]
    """The counts of the worker processes' lifecycle events, such as restarts, by package name and event."""
    request_durations: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """By the name of a service with an application: see `http_metrics`."""
    busy_us: Mapping[tuple[str, int], int] = field(default_factory=dict)
    """The microseconds for which a VPC's TCP data has kept a worker busy, by worker name and VPC id."""


async def count(node: Node) -> NodeCounters:
    plane: Counter[str] = Counter()
    stacks: defaultdict[int, Counter[str]] = defaultdict(Counter)
    services: defaultdict[Labels, Counter[str]] = defaultdict(Counter)
    busy_us: dict[tuple[str, int], int] = {}
    durations: dict[str, Mapping[str, int]] = {}

    # The counters of the processes of services.
    of_workers = await node.workers.counters()
    async for (source, vpc_id, subnet_id, service), events in paced(of_workers.items()):
        if source == "service":
            services[Labels(TenantId(vpc_id, subnet_id), service)].update(events)
        elif source == "plane":
            plane.update(events)
        elif source == "durations":
            durations[service] = events
        elif source == "busy":
            busy_us[service, vpc_id] = events["us"]
        else:
            stacks[vpc_id].update(events)

    # Those of the kernel: BPF, the TAPs' queues and nftables.
    dropped = node.plane.drops()
    dropped["tap.overflow"] += node.workers.overflows()
    dropped |= {f"nft.{name}": number for name, number in (await node.firewall_drops()).items()}
    passed = {f"bpf.{name}": number for name, number in node.plane.passes().items()}

    for name, number in (plane + node.plane.counters).items():
        if node.plane.is_drop(name):
            dropped[name] = number
        else:
            passed[name] = number
    return NodeCounters(dropped, passed, stacks, services, node.workers.events(), durations, busy_us)
