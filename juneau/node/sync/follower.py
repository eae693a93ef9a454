"""Makes a node follow the objects in a store.

After each change of an object, the node is compared with the object as it is now, not with the change. So the
node may miss changes, for example while its process is restarted.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final

from juneau.control.api import pod_probes
from juneau.control.api import resources as res
from juneau.control.api.admission.tenancy import services_concerned
from juneau.control.api.resources import Key, NetworkEndpoint, Resource
from juneau.control.api.selectors import label_of
from juneau.control.store.informer import Informer, OnChange
from juneau.control.store.interface import NotFound, Store, StoreError
from juneau.model import probes
from juneau.model.cluster import CLUSTER_DOMAIN, DEFAULT_SUBNET, DEFAULT_VPC
from juneau.model.ids import Mac
from juneau.model.tenancy import TRUSTING, Tenancy
from juneau.node.base.tasks import postponed
from juneau.node.features.base import is_outdated
from juneau.node.features.table import KINDS
from juneau.node.node import Node
from juneau.node.sync import scope, views
from juneau.node.sync.programming import TimedQueue
from juneau.packetplane import Nic, PlaneError
from juneau.services.metrics import Family

log = logging.getLogger(__name__)

_REPAIR_S: Final = 30.0
"""How often maps and filters in the kernel are compared with what they should be."""
_RESTORE_S: Final = 0.5
"""How often the node looks whether another program has removed its rules or routes."""
_NAMESPACES: Final = Key("Namespace", "")
"""Stands for all namespaces: the node only needs their names."""


class Follower:
    def __init__(
        self,
        store: Store,
        node: Node,
        name: str,
        service_cidr: IPv4Network | None = None,
        *,
        only_used: bool = False,
        domain: str = CLUSTER_DOMAIN,
        tenancy: Tenancy = TRUSTING,
    ) -> None:
        """`name`: of the node. It decides which interfaces are here. Others: as in ClusterView."""
        self._store, self._node, self._name = store, node, name
        self._service_cidr, self._only_used, self._domain = service_cidr, only_used, domain
        self.tenancy = tenancy
        selectors = scope.selectors(name) if only_used else None
        self._informer = Informer(store, (*views.KINDS, NetworkEndpoint), self._on_change, selectors)
        self._scope = scope.Scope(self._informer.objects, name, carries_default=service_cidr is not None)
        self._wanted: set[str] = set()
        """The VPCs to watch."""
        self._applied: set[str] = set()
        """Those of them whose Pods are in the view."""
        self._waiting: dict[Key, None] = {}
        """Objects that need others."""
        self._wanted_changed = asyncio.Event()
        self._queue = TimedQueue(self._informer.objects)
        node.registry.metrics.collectors["follower"] = self._families
        self._nics: dict[Key, Nic] = {}
        self._reserving: set[Key] = set()
        """Ordinary Pods that use ports from the range of probe ports."""
        self._restorations, self._restore_problem = 0, ""
        self._synced = asyncio.Event()
        self.on_change: OnChange = lambda old, new: None
        """Called with each change of an object, before the node follows it."""

    @property
    def informer(self) -> Informer:
        """The copy of the store's objects."""
        return self._informer

    async def run(self) -> None:
        """Follow until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._informer.run())
            await self._informer.wait_synced()
            while self._only_used and (needed := self._scope.vpcs()) - self._applied:
                self._wanted |= needed
                self._applied = await self._select()
            await self._sync()
            group.create_task(self._follow_scope())
            group.create_task(self._work())
            group.create_task(self._repair())
            group.create_task(self._keep_restoring())

    async def wait_synced(self) -> None:
        """Wait until all Pods are connected that have an interface."""
        await self._synced.wait()

    def progress(self) -> dict[str, Any]:
        """Return how far the node has followed the store, ready for JSON."""
        seen = {kind.__name__: version for kind, version in self._informer.seen.items()}
        is_idle = self._synced.is_set() and self._queue.is_idle and not self._waiting
        return {"idle": is_idle, "seen": seen, "view_age_s": self._informer.age_s}

    def _families(self) -> Iterator[Family]:
        text = "For how long changes in the cluster have not reached the node; 0 while they do."
        yield Family.single("view_age_seconds", text, self._informer.age_s)
        text = "How often another program has removed rules or routes, which the node then restored."
        yield Family.single("restorations_total", text, self._restorations)
        yield from self._queue.families()

    def _on_change(self, old: Resource | None, new: Resource | None) -> None:
        self.on_change(old, new)
        self._scope.on_change(old, new)
        changed = new or old
        if _rights(old, self.tenancy) != _rights(new, self.tenancy):
            self._judge_again(filter(None, (old, new)))
        match changed:
            case res.NetworkInterface():
                self._queue.add(_pod_of(changed))
            case res.Subnet() if old is None:
                self._queue.add(changed.key)
                for interface in self._informer.objects.referring(res.NetworkInterface, changed):
                    self._queue.add(_pod_of(interface))  # the store reports each kind on its own
                for pod in self._informer.objects.referring(res.Pod, changed):
                    self._queue.add(pod.key)
            case res.Namespace():
                self._queue.add(_NAMESPACES)
                self._queue.add(changed.key)
            case Resource():
                self._queue.add(changed.key)

    def _judge_again(self, versions: Iterable[Resource]) -> None:
        """Backends come first, so that a Service never has one for a moment that it may not have."""
        objects = self._informer.objects
        for changed in versions:
            own = [changed] if isinstance(changed, res.Service) else []
            for service in (*own, *services_concerned(objects, changed, self.tenancy)):
                for each in (*objects.referring(res.EndpointSlice, service), service):
                    self._queue.add(each.key)

    async def _sync(self) -> None:
        """Compare everything once, before single objects are followed."""
        self._queue = TimedQueue(self._informer.objects)  # everything that waited so far is in the view
        self._node.view = views.view(
            self._informer.objects,
            self._name,
            self._service_cidr,
            only_used=self._only_used,
            domain=self._domain,
            tenancy=self.tenancy,
        )
        for endpoint in self._informer.objects.all(NetworkEndpoint):
            if endpoint.spec.node_name == self._name:
                self._queue.add(endpoint.key)  # to tell the store, or to try again
                with suppress(_NotYet):
                    if nic := self._nic(endpoint):
                        self._nics[endpoint.key] = nic
        for pod in self._informer.objects.all(res.Pod):
            await self._reserve(pod.key, pod)
        await self._compare("connect the interfaces of Pods")
        self._synced.set()

    async def _repair(self) -> None:
        while True:
            await asyncio.sleep(_REPAIR_S)
            if self._only_used:
                self._review_scope()
            await self._restore()  # the comparison needs the link
            await self._compare("repair maps and filters")

    async def _keep_restoring(self) -> None:
        while True:
            await asyncio.sleep(_RESTORE_S)
            await self._restore()

    async def _restore(self) -> None:
        try:
            restored, self._restore_problem = await self._node.restore(), ""
        except Exception as error:  # that program may still be at work: try again
            if str(error) != self._restore_problem:
                is_defect = not isinstance(error, PlaneError)
                log.error("restore what another program has removed: %s", error, exc_info=is_defect)
            self._restore_problem = str(error)
            return
        if restored:
            self._restorations += 1
            log.warning("restored what another program has removed: %s", "; ".join(restored))

    def _review_scope(self) -> None:
        """VPCs are not dropped sooner, because their next Pod often comes soon after the last one."""
        needed = self._scope.vpcs()
        if self._waiting or not self._queue.is_idle:  # the view has earlier versions, which may need others
            needed |= self._wanted
        if needed != self._wanted:
            self._wanted = needed
            self._wanted_changed.set()

    async def _follow_scope(self) -> None:
        """Watch the wanted VPCs. Objects that need no new one are applied meanwhile."""
        while True:
            await self._wanted_changed.wait()
            self._wanted_changed.clear()
            listed = await self._select()
            await self._queue.drained([Key("Vpc", name) for name in listed - self._applied])
            self._applied, waiting, self._waiting = listed, self._waiting, {}
            for key in waiting:
                self._queue.add(key)

    async def _select(self) -> set[str]:
        """Return the VPCs whose objects the informer has now."""
        vpcs = set(self._wanted)
        self._applied &= vpcs
        self._queue.ignore_past()
        await self._informer.select(frozenset(map(label_of, vpcs)))
        return vpcs

    def _must_wait(self, resource: Resource | None) -> bool:
        """Ask for the VPCs that `resource` needs. Return whether some are still missing."""
        needed = set(self._scope.needs(resource) if self._only_used else ())
        if not needed <= self._wanted:
            self._wanted |= needed
            self._wanted_changed.set()
        return not needed <= self._applied

    async def _compare(self, what: str) -> None:
        """Of interfaces with one address, the newest has it: that of a Pod that has ended may still exist."""
        nics = sorted(self._nics.values(), key=lambda nic: nic.ifindex)
        by_address = {(nic.tenant.subnet_id, nic.ip): nic for nic in nics}
        try:
            await self._node.sync(self._node.view, list(_without_conflicts(by_address.values())))
        except PlaneError as error:
            log.error("%s: %s", what, error)

    async def _work(self) -> None:
        while True:
            key = await self._queue.take()
            try:
                await self._follow(key)
            except _NotYet as error:
                log.debug("%s: %s", key, error)
                self._queue.failed(key)
            except (PlaneError, StoreError, OSError) as error:
                log.warning("%s: %s", key, error)
                self._queue.errors += 1
                self._queue.failed(key)
            except Exception:  # a defect that concerns one object must not stop the others
                log.exception("%s", key)
                self._queue.errors += 1
                self._queue.failed(key)
            else:
                self._queue.done(key)

    async def _follow(self, key: Key) -> None:
        objects = self._informer.objects
        resource = objects.at(key) if key != _NAMESPACES else None
        if key.kind == res.Pod.__name__:
            await self._reserve(key, resource)
        if key == _NAMESPACES:
            self._node.set_namespaces(views.namespaces(objects))
        elif self._must_wait(resource):
            self._waiting[key] = None
        elif key.kind == NetworkEndpoint.__name__:
            await self._connect(key, resource)
        else:
            await self._follow_kinds(key, resource)

    async def _follow_kinds(self, key: Key, resource: Resource | None) -> None:
        """Make the objects of the view again that stand for a resource."""
        objects, view = self._informer.objects, self._node.view
        name = (key.namespace, key.name) if key.namespace else key.name
        sources = {key.kind: resource}
        if key.kind == res.Pod.__name__:
            sources["NetworkInterface"] = next(iter(objects.referring(res.NetworkInterface, key)), None)
        failed: list[PlaneError] = []
        for kind in (kind for kind in KINDS if kind.resource.__name__ in sources):
            source = sources[kind.resource.__name__]
            if source is not None and kind.condition and is_outdated(source, kind.condition):
                continue  # the earlier version stays until the controller decides about this one
            with postponed(PlaneError, failed):
                if source is not None and (wanted := kind.make(source, objects, view)):
                    await self._node.put(wanted)
                elif known := view.all(kind.item).get(name):
                    await self._node.remove(known)
        if failed:
            raise failed[0]

    async def _reserve(self, key: Key, pod: Resource | None) -> None:
        targets = _own_ports(pod) if isinstance(pod, res.Pod) and pod.spec.node_name == self._name else set()
        if targets or key in self._reserving:
            self._reserving.add(key)
            await self._node.reserve(str(key), targets)
            if not targets:
                self._reserving.remove(key)

    async def _connect(self, key: Key, endpoint: Any) -> None:
        """Connect or disconnect the interface of a Pod, and tell the store."""
        wanted = self._nic(endpoint) if endpoint is not None else None
        old = self._nics.get(key)
        if old is not None and old != wanted:
            del self._nics[key]
            await self._node.detach(old.ifindex)
        if wanted is not None:
            self._nics[key] = wanted
            try:
                await self._node.attach(wanted)
            except PlaneError as error:
                if not endpoint.status.is_true("Ready"):  # a Pod that runs stays connected
                    await self._report(endpoint, status="False", reason="NotConnected", message=str(error))
                raise
            await self._report(endpoint, status="True", reason="Connected")

    async def _report(self, endpoint: NetworkEndpoint, **ready: Any) -> None:
        state = res.Condition(type="Ready", **ready)
        status = endpoint.status.with_conditions([state], generation=endpoint.metadata.generation)
        if status != endpoint.status:
            with suppress(NotFound):
                await self._store.update_status(endpoint.model_copy(update={"status": status}))

    def _nic(self, endpoint: NetworkEndpoint) -> Nic | None:
        """Return the interface; None if it is on another node, or no longer exists."""
        spec = endpoint.spec
        if spec.node_name != self._name:
            return None
        try:
            ifindex = socket.if_nametoindex(spec.host_interface)
        except OSError:
            return None
        view = self._node.view
        subnet = view.subnets.get(spec.subnet)
        if subnet is None or subnet.vpc not in view.vpcs:
            raise _NotYet(f"Subnet {spec.subnet} is not known yet")
        try:
            ip, mac = IPv4Address(spec.address), Mac(spec.mac_address)
        except ValueError as error:
            raise _NotYet(f"{endpoint}: {error}") from error
        pod = self._informer.objects.get(res.Pod, spec.pod_ref.name, endpoint.namespace)
        if pod is None or pod.metadata.uid != spec.pod_ref.uid:
            raise _NotYet(f"Pod {endpoint.namespace}/{spec.pod_ref.name} is not known yet")
        tenant = view.tenant(subnet)
        ports = probes.read(pod.metadata.annotation(probes.ANNOTATION), probes.ports_of(tenant.vpc_id))
        return Nic(ifindex, spec.host_interface, tenant, ip, mac, probes=tuple(sorted(ports.items())))


def _rights(resource: Resource | None, tenancy: Tenancy) -> object:
    """Return the part of an object that the rules for tenants read; None: nothing."""
    match resource:
        case res.Namespace():
            return resource.metadata.labels
        case res.Vpc() | res.Subnet():
            return resource.spec.allowed_namespaces or tenancy.strict or None
        case res.Service() if resource.vpc != DEFAULT_VPC:
            return resource.vpc
    return None


def _without_conflicts(nics: Iterable[Nic]) -> Iterator[Nic]:
    """Leave out interfaces with an address and a probe port that an earlier one has: see model/probes.py."""
    taken: set[tuple[IPv4Address, int]] = set()
    for nic in nics:
        probed = {(nic.ip, port) for port, _ in nic.probes}
        if taken.isdisjoint(probed):
            taken |= probed
            yield nic


def _own_ports(pod: res.Pod) -> set[tuple[IPv4Address, int]]:
    """Return the address of an ordinary Pod with each port that it names, if that could be a probe port."""
    has_ended = pod.status.phase in ("Succeeded", "Failed")
    if pod.subnet != DEFAULT_SUBNET or pod.spec.host_network or has_ended:
        return set()
    containers = *pod.spec.init_containers, *pod.spec.containers
    ports = {port.container_port for each in containers for port in each.ports if port.protocol == "TCP"}
    ports |= {port for _, port in pod_probes.calls(pod.to_json().get("spec", {}))}
    try:
        return {(IPv4Address(pod.status.pod_ip), port) for port in ports if port in probes.ALL}
    except ValueError:  # it has no address yet, or one of IPv6
        return set()


def _pod_of(interface: res.NetworkInterface) -> Key:
    return Key("Pod", interface.spec.pod_ref.name, interface.namespace)


class _NotYet(Exception):
    """Something else must come first."""
