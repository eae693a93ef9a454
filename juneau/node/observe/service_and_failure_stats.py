"""Aggregated statistics of a node: for `juneau services`, the status page and the metrics.

There may be thousands of Subnets, so everything is done a few rows at a time. Rows of workers are checked,
because a worker can send anything.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, NamedTuple, TypeAlias

from juneau.base.time_slices import paced
from juneau.model.cluster import ClusterView
from juneau.node.node import Node
from juneau.node.observe import denials, worker_tasks
from juneau.node.observe.counter_help import PLANE, SERVICE, STACK, explain, meaning
from juneau.node.observe.daemon_and_worker_counters import NodeCounters, count
from juneau.node.observe.health import Health
from juneau.services import http_metrics
from juneau.services.metrics import Labels
from juneau.supervision.cpu_aware_timeouts import cpu_seconds
from juneau.worker_protocol.status import NOT_READY, WORKER_POD, Status

Row: TypeAlias = dict[str, Any]

ARRIVALS: Final = ("udp.requests", "tcp.accepted")
_REQUESTS: Final = {
    "dns": ("dns.queries_udp", "dns.queries_tcp"),
    "syslog": ("syslog.received", "syslog.dropped_rate_limited"),
    "proxy": ("proxy.requests",),
}
"""The counters whose sum is a service's number of requests, by service. Other services count each datagram
and each connection as one request (ARRIVALS).
"""
_PACKETS: Final = ("to_service", "dns_cached", "routed", "switched", "to_peer", "to_backend", "to_client")
"""The BPF counters of forwarded or answered IP packets from Pods."""
_MOST_DENIALS: Final = 200
_HELP: Final = {"plane": PLANE, "stack": STACK}


class Failure(NamedTuple):
    where: str
    """Where the failure happened: "plane" for the packet plane, "stack" for the VPC's stack, or a service's
    name.
    """
    vpc: str
    subnet: str
    """The name of the Subnet. Like `vpc`, it is "" if it is not known."""
    reason: str


def names(view: ClusterView, subnet_id: int) -> tuple[str, str]:
    """Return the names of a Subnet's VPC and of the Subnet, or two empty texts if it was deleted."""
    subnet = view.subnet_by_vni.get(subnet_id)
    return (subnet.vpc, subnet.name) if subnet else ("", "")


async def worker_rows(node: Node, what: str) -> AsyncIterator[Any]:
    """Yield the rows that the workers return for the request `what`, such as "conns" or "listeners"."""
    for rows in (await node.workers.ask(what)).values():
        async for row in paced(rows or ()):
            yield row


def requests(service: str, events: Mapping[str, int]) -> int:
    return sum(events.get(event, 0) for event in _REQUESTS.get(service, ARRIVALS))


async def services(node: Node, counted: NodeCounters | None) -> list[Row]:
    """Return a row for each service in each Subnet. A row's `error` is why the service is not bound, or "".

    If the service says that it is not ready, `notReady` has its reason. If `counted`, the node's counters, is
    None, each row's counts of requests and failures are 0.
    """
    rows: dict[tuple[str, str], Row] = {}
    opened, in_progress, of_workers = await asyncio.gather(
        _open_connections(node), worker_tasks.in_progress(node), node.workers.status()
    )
    async for found in paced(of_workers):
        if not isinstance(found, dict):
            continue  # a worker runs third-party code, and may send any JSON
        service, vpc, subnet, listener, error = (str(found.get(field, "")) for field in Status._fields)

        row = rows.get((service, subnet))
        if row is None:
            events = _events(node.view, counted, service, subnet) if counted else {}
            running, oldest_s = in_progress.get((service, subnet), (0, 0))
            row = {
                "service": service,
                "vpc": vpc,
                "subnet": subnet,
                "address": "",
                "ports": [],
                "error": "",
                "connections": opened[service, subnet],
                "inProgress": running,
                "oldestSeconds": oldest_s,
                "requests": requests(service, events),
                "failures": sum(n for event, n in events.items() if meaning(event, SERVICE).is_failure),
                "httpRequests": events.get(http_metrics.REQUESTS, 0),
                "http5xx": events.get(http_metrics.SERVER_ERRORS, 0),
            }
            rows[service, subnet] = row

        # There is one status for each listener. The row gets all ports, and the first address and error.
        address, _, port = listener.partition(":")
        row["address"] = row["address"] or address
        row["error"] = row["error"] or error
        if port:
            row["ports"].append(port)
        for key in NOT_READY, WORKER_POD:
            if found.get(key):
                row[key] = str(found[key])
    return list(rows.values())


def _events(view: ClusterView, counted: NodeCounters, service: str, name: str) -> Mapping[str, int]:
    subnet = view.subnets.get(name)
    if subnet is None or subnet.vpc not in view.vpcs:
        return {}
    return counted.services.get(Labels(view.tenant(subnet), service), {})


async def _open_connections(node: Node) -> Counter[tuple[str, str]]:
    found: Counter[tuple[str, str]] = Counter()
    async for row in worker_rows(node, "open"):
        match row:
            case {"service": str(service), "subnet_id": int(subnet_id), "connections": int(number)} if (
                0 < number < 1 << 32
            ):
                found[service, names(node.view, subnet_id)[1]] += number
    return found


async def failures(view: ClusterView, counted: NodeCounters) -> dict[Failure, int]:
    """Return the count of drops, refusals and errors, by place and reason."""
    found = {Failure("plane", "", "", reason): number for reason, number in counted.dropped.items()}

    def add(where: str, vpc: str, subnet: str, events: Mapping[str, int]) -> None:
        for event, number in events.items():
            if meaning(event, _HELP.get(where, SERVICE)).is_failure:
                found[Failure(where, vpc, subnet, event)] = number

    async for vpc_id, events in paced(counted.stacks.items()):
        vpc = view.vpc_by_id.get(vpc_id)
        if vpc:
            add("stack", vpc.name, "", events)
    async for (tenant, service), events in paced(counted.services.items()):
        subnet = view.subnet_by_vni.get(tenant.subnet_id)
        if subnet:
            add(service, subnet.vpc, subnet.name, events)
    return found


async def page(node: Node, health: Health) -> AsyncIterator[tuple[str, Row]]:
    """Yield all that the status page shows, each row with the name of its table."""
    counted = await count(node)
    view = node.view
    built_in = node.workers.built_in
    whole = {
        "name": view.node,
        "clock_s": time.monotonic(),
        "cpu_s": time.process_time() + (cpu_seconds(built_in.pid) if built_in else 0),
        "lag_s": health.lag_s,
        "problems": [problem for problem in (health.ready() | health.live()).values() if problem],
        "packets": sum(counted.passed.get(f"bpf.{name}", 0) for name in _PACKETS),
    }
    yield "node", whole

    async for row in worker_rows(node, "oldest"):
        # A worker runs third-party code, so skip a row that lacks the expected fields.
        match row:
            case {"send_queue": int(), "info": {"bytes_received": int(), "bytes_acked": int(), "rtt": int()}}:
                yield "connections", _connection(row)

    async for subnet in paced(list(view.subnets.values())):
        if view.uses(subnet.vpc):
            yield "subnets", {"name": subnet.name, "vpc": subnet.vpc, "cidr": str(subnet.cidr)}
    async for row in paced(await services(node, counted)):
        yield "services", row
    async for failure, number in paced((await failures(view, counted)).items()):
        text = explain(failure.reason, _HELP.get(failure.where, SERVICE))
        yield "failures", failure._asdict() | {"count": number, "meaning": text}
    async for row in denials.rows(node, _MOST_DENIALS):
        yield "denials", row


def _connection(row: Row) -> Row:
    texts = {key: str(row.get(key, "")) for key in ("vpc", "pod", "service", "state", "local", "remote")}
    numbers = {key: row["info"][key] for key in ("bytes_received", "bytes_acked", "rtt")}
    return texts | numbers | {"send_queue": row["send_queue"]}
