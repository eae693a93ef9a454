"""A node's metrics in the text format of Prometheus. docs/reference/monitoring.md lists them.

There may be tens of thousands of lines. `prometheus_client` would write them in one event loop iteration.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import accumulate
from typing import Final

from prometheus_client import PROCESS_COLLECTOR, ProcessCollector, generate_latest

from juneau import __version__
from juneau.base.time_slices import paced
from juneau.model.cluster import ClusterView
from juneau.node.node import Node
from juneau.node.observe import package_metrics_text, service_and_failure_stats, vpc_endpoint_traffic
from juneau.node.observe.daemon_and_worker_counters import NodeCounters, count
from juneau.node.observe.health import Health
from juneau.services import http_metrics
from juneau.services.metrics import Family, Histogram
from juneau.worker_protocol.package_metrics import escaped
from juneau.worker_protocol.status import NOT_READY

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

_SUMS: Final = {
    "panics_total": ("Handlers that raised an exception.", ("tcp.handler_errors", "udp.handler_errors")),
    "dns_cache_requests_total": ("Queries for external names.", ("dns.cache.hits", "dns.cache.misses")),
    "dns_cache_hits_total": ("Queries answered from the cache.", ("dns.cache.hits",)),
    "dns_cache_served_stale_total": ("Queries answered with an expired reply.", ("dns.cache.stale",)),
    "dns_forward_max_concurrent_rejects_total": (
        "Queries not forwarded, because too many were unanswered.",
        ("dns.forward.too_many", "dns.forward.too_many_per_client"),
    ),
}
"""The metrics that add up event counters of services. Each name maps to the help text and the counters'
names.

They are labelled by Subnet, because a sum for a VPC would decrease when a Subnet is deleted, which Prometheus
would treat as a counter reset.
"""


async def text(node: Node, health: Health) -> bytes:
    return b"".join(await asyncio.gather(_own_text(node, health), _packages_text(node)))


async def _packages_text(node: Node) -> bytes:
    """Return the Prometheus text of the metrics that third-party packages have registered with
    `prometheus_client`, and of `juneau_package_metrics_problems`.
    """
    serving = {each.metrics: each.serving for each in node.workers.third_party if each.metrics}
    reading = (reader.read(process.channel if process else None) for reader, process in serving.items())
    families = []
    problems = {}
    for reader, found in zip(serving, await asyncio.gather(*reading), strict=True):
        families += found.families
        problems[tuple(reader.labels.values())] = len(found.problems)
    meaning = "Causes for which metrics of a package are left out."
    own = Family("package_metrics_problems", meaning, ("package", "worker"), problems)
    return await written([own]) + await package_metrics_text.written(families)


async def _own_text(node: Node, health: Health) -> bytes:
    # All requests to the workers go out at once, so a blocked one costs one timeout.
    counted, rows = await asyncio.gather(count(node), service_and_failure_stats.services(node, None))
    families = [
        *_of_node(counted, health),
        *_of_worker_limits(node),
        *[family async for family in _of_events(node.view, counted)],
        *[family async for family in _sums(node.view, counted)],
        *[family async for family in _of_applications(node.view, counted)],
        *[family async for family in _of_services(rows)],
        *await vpc_endpoint_traffic.families(node),
        *(family for collect in node.collectors.values() for family in collect()),
        *(await node.workers.built_in.families() if node.workers.built_in else ()),
        *(_of_process(node.workers.built_in.pid) if node.workers.built_in else ()),
    ]
    return generate_latest(PROCESS_COLLECTOR) + await written(families)


def _of_node(counted: NodeCounters, health: Health) -> Iterator[Family]:
    yield Family("build_info", "Always 1.", ("version",), {(__version__,): 1})
    yield Family.single("ready", "1 if /readyz answers with 200.", int(not any(health.ready().values())))
    yield Family.single("event_loop_lag_seconds", "How late the latest timer ran.", health.lag_s)
    dropped = {(reason,): number for reason, number in counted.dropped.items()}
    yield Family("plane_events_total", "Packets dropped outside the stacks.", ("reason",), dropped)
    passed = {(event,): number for event, number in counted.passed.items()}
    yield Family("plane_passed_total", "Packets passed on, and other normal events.", ("event",), passed)
    workers = {(name, event): n for name, events in counted.workers.items() for event, n in events.items()}
    yield Family("worker_events_total", "Restarts of workers, and why.", ("worker", "event"), workers)


def _of_worker_limits(node: Node) -> Iterator[Family]:
    used = {}
    limits = {}
    attached = {}
    for worker in node.workers.third_party:
        if worker.shown_launcher is not None:
            attached[worker.name, worker.shown_launcher.version, worker.pod] = 1
        if worker.serving is not None:
            for usage in worker.serving.status.usage:
                used[worker.name, usage.resource.value] = usage.used
                limits[worker.name, usage.resource.value] = usage.limit

    yield Family("worker_info", "Always 1.", ("worker", "version", "worker_pod"), attached)
    labels = ("worker", "resource")
    yield Family("worker_resource_used", "A worker's bytes of memory, threads and open files.", labels, used)
    yield Family("worker_resource_limit", "How much of a resource a worker may use.", labels, limits)


def _of_process(pid: int) -> Iterator[Family]:
    """Yield the metrics for CPU time and resident memory of the built-in services' process `pid`, or nothing
    if that process is gone.
    """
    for family in ProcessCollector(pid=lambda: pid, registry=None).collect():
        for name, _, value, *_ in family.samples:
            if name in ("process_cpu_seconds_total", "process_resident_memory_bytes"):
                yield Family.single(name.replace("process", "built_in"), family.documentation, value)


async def _of_events(view: ClusterView, counted: NodeCounters) -> AsyncIterator[Family]:
    stacks: dict[tuple[str, ...], int] = {}
    async for vpc_id, events in paced(counted.stacks.items()):
        vpc = view.vpc_by_id.get(vpc_id)
        if vpc:
            for event, number in events.items():
                stacks[vpc.name, event] = number
    yield Family("stack_events_total", "Packets and events of a VPC's stack.", ("vpc", "event"), stacks)

    busy_s: dict[tuple[str, ...], float] = {}
    async for (worker, vpc_id), busy_us in paced(counted.busy_us.items()):
        vpc = view.vpc_by_id.get(vpc_id)
        if vpc and busy_us:  # most VPCs send nothing to most workers
            busy_s[worker, vpc.name] = busy_us / 1e6
    meaning = "Time that a worker has spent on a VPC's TCP data."
    yield Family("worker_busy_seconds_total", meaning, ("worker", "vpc"), busy_s)

    services: Counter[tuple[str, ...]] = Counter()
    async for (tenant, service), events in paced(counted.services.items()):
        place = service_and_failure_stats.names(view, tenant.subnet_id)
        for event, number in events.items():
            services[*place, service, event] += number
    yield Family(
        "service_events_total", "Events of services.", ("vpc", "subnet", "service", "event"), services
    )
    failures = await service_and_failure_stats.failures(view, counted)
    yield Family(
        "failures_total", "Drops, refusals and errors.", service_and_failure_stats.Failure._fields, failures
    )


async def _sums(view: ClusterView, counted: NodeCounters) -> AsyncIterator[Family]:
    sums = {name: dict[tuple[str, ...], int]() for name in _SUMS}
    requests = {}
    labels = ("vpc", "subnet", "service")
    async for (tenant, service), events in paced(counted.services.items()):
        vpc, subnet = service_and_failure_stats.names(view, tenant.subnet_id)
        if not subnet or events.keys().isdisjoint(service_and_failure_stats.ARRIVALS):
            continue  # most Subnets have no Pod on this node
        requests[vpc, subnet, service] = service_and_failure_stats.requests(service, events)
        for name, (_, parts) in _SUMS.items():
            if service == "dns" or not name.startswith("dns_"):
                sums[name][vpc, subnet, service] = sum(events.get(part, 0) for part in parts)
    for name, values in sums.items():
        yield Family(name, _SUMS[name][0], labels, values)
    yield Family("service_requests_total", "Requests of Pods.", labels, requests)


async def _of_applications(view: ClusterView, counted: NodeCounters) -> AsyncIterator[Family]:
    requests = {}
    errors = {}
    async for (tenant, service), events in paced(counted.services.items()):
        vpc, subnet = service_and_failure_stats.names(view, tenant.subnet_id)
        if subnet and http_metrics.REQUESTS in events:
            requests[vpc, subnet, service] = events[http_metrics.REQUESTS]
            errors[vpc, subnet, service] = events.get(http_metrics.SERVER_ERRORS, 0)

    labels = ("vpc", "subnet", "service")
    yield Family("service_http_requests_total", "Requests to a web application.", labels, requests)
    yield Family("service_http_5xx_total", "Its responses with a status of 500 or more.", labels, errors)

    histograms = {
        (service,): http_metrics.histogram_of(durations)
        async for service, durations in paced(counted.request_durations.items())
    }
    meaning = "Time from a request to the end of its response."
    yield Family("service_http_request_duration_seconds", meaning, ("service",), histograms)


async def _of_services(rows: list[service_and_failure_stats.Row]) -> AsyncIterator[Family]:
    subnets = Counter[tuple[str, ...]]()
    opened = Counter[tuple[str, ...]]()
    in_progress = Counter[tuple[str, ...]]()
    oldest_s: dict[tuple[str, str], float] = {}
    ready: dict[tuple[str, str], int] = {}
    async for row in paced(rows):
        # Adding 0 creates the series too, so that a service always has both.
        subnets[row["service"], "bound"] += bool(row["address"]) and not row["error"]
        subnets[row["service"], "failed"] += bool(row["error"])

        place = row["vpc"], row["service"]
        opened[place] += row["connections"]
        in_progress[place] += row["inProgress"]
        oldest_s[place] = max(oldest_s.get(place, 0), row["oldestSeconds"])
        if row["error"] or NOT_READY in row:
            ready[place] = 0  # one such Subnet counts for its whole Vpc
        else:
            ready.setdefault(place, 1)

    yield Family("service_subnets", "Subnets where a service should answer.", ("service", "state"), subnets)
    yield Family("service_ready", "0 if a service has failed or is not ready.", ("vpc", "service"), ready)
    yield Family("service_connections", "Open TCP connections.", ("vpc", "service"), opened)
    yield Family("service_in_progress", "Running requests and handlers.", ("vpc", "service"), in_progress)
    meaning = "Age of the oldest running request or handler."
    yield Family("service_oldest_in_progress_seconds", meaning, ("vpc", "service"), oldest_s)


async def written(families: Iterable[Family]) -> bytes:
    lines = []
    for family in families:
        name = f"juneau_{family.name}"
        lines.append(f"# HELP {name} {family.help}\n# TYPE {name} {family.kind}\n")
        async for values, value in paced(dict(family.values).items()):
            labels = [f'{key}="{escaped(text)}"' for key, text in zip(family.labels, values, strict=True)]
            lines += _samples(name, labels, value)
    return "".join(lines).encode()


def _samples(name: str, labels: list[str], value: float | Histogram) -> Iterator[str]:
    if isinstance(value, Histogram):
        for bound, number in zip((*value.bounds, "+Inf"), accumulate(value.counts), strict=True):
            yield from _samples(f"{name}_bucket", [*labels, f'le="{bound}"'], number)
        yield from _samples(f"{name}_sum", labels, value.sum)
        yield from _samples(f"{name}_count", labels, value.count)
    else:
        yield f"{name}{{{','.join(labels)}}} {value}\n" if labels else f"{name} {value}\n"
