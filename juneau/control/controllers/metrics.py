"""The controller's metrics for Prometheus. docs/reference/monitoring.md lists them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import cache
from math import inf
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Histogram, ProcessCollector, generate_latest
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from juneau import __version__
from juneau.control.api.admission.disconnections import is_running
from juneau.control.api.conversion.recorded_addresses import subnet_of, vpc_of
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.graph.routers import active_pod
from juneau.control.api.resources import (
    AllocationPool,
    Key,
    NetworkInterface,
    RouteTable,
    Service,
    Subnet,
    Vpc,
)
from juneau.control.api.resources.network_interface import NAMESPACE_ALLOWED
from juneau.control.controllers.manager import Manager, Result

_BUCKETS: Final = (0.001, 0.01, 0.025, 0.1, 0.25, 1, 2.5, 10, 60)
_REUSE_FACTOR: Final = 20
"""The rendered metrics are cached for this multiple of the time that rendering took. This bounds the CPU
cost, because anyone may scrape.
"""


class ControllerMetrics:
    def __init__(self) -> None:
        registry = CollectorRegistry()
        self._registry = registry
        self._manager: Manager | None = None
        self._text = b""
        self._valid_until = -inf
        name = "juneau_controller_reconcile"
        self._result_counter = Counter(name, "Reconciles, by result.", ("kind", "result"), registry=registry)
        self._duration_histogram = Histogram(
            f"{name}_duration_seconds", "How long they took.", ("kind",), buckets=_BUCKETS, registry=registry
        )
        ProcessCollector(registry=registry)
        registry.register(self)

    def lead(self, manager: Manager) -> None:
        """Begin to report the manager's metrics. Call it when this replica has become the leader."""
        self._manager = manager
        manager.on_reconciled = self._observe

        # Create each error counter with the value 0. Prometheus' `increase` would miss the first error if the
        # series began with it.
        for kind in manager.controllers:
            self._result_counter.labels(kind, "error")

    def add(self, collector: Collector) -> None:
        self._registry.register(collector)

    def text(self) -> bytes:
        """Return the metrics in Prometheus' text format. The text is cached briefly, so that frequent scrapes
        cannot take up the CPU.
        """
        began = time.monotonic()
        if began >= self._valid_until:
            self._text = generate_latest(self._registry)
            self._valid_until = began + _REUSE_FACTOR * (time.monotonic() - began)
        return self._text

    def _observe(self, kind: str, result: Result, seconds: float) -> None:
        self._result_counter.labels(kind, result).inc()
        self._duration_histogram.labels(kind).observe(seconds)

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the current gauges. A replica that does not lead has no cache, so it reports only its version
        and that it does not lead.
        """
        version = GaugeMetricFamily("juneau_controller_build_info", "Always 1.", labels=["version"])
        version.add_metric([__version__], 1)
        yield version
        manager = self._manager
        yield GaugeMetricFamily("juneau_controller_leader", "1 if this replica leads.", manager is not None)
        if manager is None:
            return
        help_text = "Objects that wait or are being reconciled."
        yield GaugeMetricFamily("juneau_controller_workqueue_depth", help_text, manager.depth)
        help_text = "For how long changes in the cluster have not reached the leader; 0 while they do."
        yield GaugeMetricFamily("juneau_controller_view_age_seconds", help_text, manager.informer.age_s)
        yield from _address_gauges(manager.informer.objects)
        yield _routes_without_router_gauge(manager.informer.objects)
        yield _disconnected_pods_gauge(manager.informer.objects)


def _address_gauges(objects: Objects) -> Iterator[GaugeMetricFamily]:
    """Yield the numbers of used and free addresses. The label `subnet` is empty for an endpoint pool.

    The numbers come from the AllocationPools, because those in the status of a Subnet may lag.
    """
    labels = ["vpc", "subnet"]
    used = GaugeMetricFamily(
        "juneau_addresses_used", "Allocated in a Subnet or endpoint pool.", labels=labels
    )
    free = GaugeMetricFamily("juneau_addresses_free", "Left in a Subnet or endpoint pool.", labels=labels)
    for pool in objects.all(AllocationPool):
        subnet = subnet_of(objects, pool)
        vpc = vpc_of(objects, pool)
        if subnet:
            label_values = [subnet.spec.vpc, subnet.name]
        elif vpc:
            label_values = [vpc.name, ""]
        else:
            continue  # a pool of ids, or one whose Subnet or Vpc is gone
        used.add_metric(label_values, pool.status.allocated)
        free.add_metric(label_values, max(pool.status.capacity - pool.status.allocated, 0))
    yield from (used, free)


def _disconnected_pods_gauge(objects: Objects) -> GaugeMetricFamily:
    """Return a gauge that counts, for each Vpc, the running Pods whose namespace may no longer use it."""
    counts = {vpc.name: 0 for vpc in objects.all(Vpc)}
    for interface in objects.all(NetworkInterface):
        allowed = interface.status.condition(NAMESPACE_ALLOWED)
        if allowed is None or allowed.status != "False" or not is_running(objects, interface):
            continue
        subnet = objects.get(Subnet, interface.spec.subnet)
        if subnet is not None and subnet.spec.vpc in counts:
            counts[subnet.spec.vpc] += 1

    gauge = GaugeMetricFamily(
        "juneau_controller_disconnected_pods",
        "Running Pods without a network, because their namespace may not use their Subnet.",
        labels=["vpc"],
    )
    for vpc_name, count in counts.items():
        gauge.add_metric([vpc_name], count)
    return gauge


def _routes_without_router_gauge(objects: Objects) -> GaugeMetricFamily:
    """Return a gauge that counts, for each RouteTable with routes to routers, those that drop packets."""

    @cache  # many routes may name one Service
    def has_active_pod(key: Key) -> bool:
        service = objects.get(Service, key.name, key.namespace)
        return service is not None and active_pod(objects, service) is not None

    gauge = GaugeMetricFamily(
        "juneau_controller_routes_without_router",
        "Routes of the type router whose packets are dropped.",
        labels=["vpc", "route_table"],
    )
    for table in objects.all(RouteTable):
        if not any(route.via.type == "router" for route in table.spec.routes):
            continue

        dropping_count = 0
        for route in table.status.routes:
            router = route.via.router
            is_forwarded = route.state == "Active" and router is not None and has_active_pod(router.key)
            if route.via.type == "router" and not is_forwarded:
                dropping_count += 1
        gauge.add_metric([table.spec.vpc, table.name], dropping_count)
    return gauge
