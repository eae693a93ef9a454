"""A node: the packet plane, and the workers that run its services.

This process reads no packet and runs no service. It writes the BPF maps, and sends each change of the cluster
to the processes of services (`workers`).

`sync` reconciles the kernel and the services with a whole view of the cluster. `put`, `remove`, `attach` and
`detach` change one object or one Pod's interface, and cost the same however many others there are. Long
changes hand the lock over between their steps, so short ones overtake them.

Nothing here is process-global: nodes with different TAP names can run side by side.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from juneau.base import python_gc_tuning
from juneau.base.asyncio_helpers import HandoverLock, attempt, postponed, uninterrupted
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.resources import Key
from juneau.model import change_impact
from juneau.model.cluster import ClusterView, Item, Subnet
from juneau.model.index import Index, Named, name_of
from juneau.model.service_declaration import DeclaredPackage
from juneau.model.tenant_trust import Tenancy
from juneau.node.address_table import AddressTable
from juneau.node.features.base import Feature
from juneau.node.features.bpf_map_writer import MapWriter
from juneau.node.networking.host_link import HostLink
from juneau.node.networking.host_network import HostNetwork
from juneau.node.networking.netns import run_inside
from juneau.node.networking.probe_routes import Target
from juneau.node.networking.rule_keeper import RuleKeeper
from juneau.node.workers.workers import Workers
from juneau.packetplane import Nic, PlaneError
from juneau.packetplane.plane import PacketPlane
from juneau.services.metrics import Collectors
from juneau.worker_protocol.pod_identities import PodIdentities

log = logging.getLogger(__name__)

_NIC_BY_IFINDEX: Final = Index(Nic, lambda nic: nic.ifindex)
_T = TypeVar("_T")
_F = TypeVar("_F", bound=Feature[Any])


class Node:
    def __init__(
        self,
        plane: PacketPlane,
        *,
        host: HostLink | None = None,
        host_netns: Path | None = None,
    ) -> None:
        """Create the node, on the event loop that will run it. `close` also closes `plane`.

        `host` is the link to the host network. Without it, Vpc `default` has no connection to the others.
        `host_netns` is the host's network namespace, or None for the current one.
        """
        self.plane = plane
        self.view = ClusterView(synced=False)
        """This node's view of the cluster."""
        self.has_synced = False
        """Whether the first `sync` has completed."""
        self.cut_off: dict[Key, Nic] = {}
        """The disconnected interfaces of revoked Pods, by the key of their NetworkEndpoint."""
        self.find_refusal: Callable[[str, str], Refusal | None] = lambda namespace, subnet: None
        """Returns why a namespace may not use a Subnet, or None if it may. The reconciler sets it."""

        self.addresses = AddressTable(plane, lambda: self.view)
        self.collectors: Collectors = {}
        """The functions that return the metrics of the daemon's parts, by a name for each part."""

        self.keeper = RuleKeeper()
        self.problems = self.keeper.problems
        """The current failures to write rules and routes, by readiness check. `restore` retries."""

        self.identities = PodIdentities(plane.path_of)
        self.workers = Workers(
            plane, self.addresses, lambda: self.view, self.identities, self.keeper, host_netns
        )

        self._lock = HandoverLock()
        self._syncing = asyncio.Lock()
        in_host_netns = partial(_in_host_netns, host_netns) if host else None
        self._writer = MapWriter(
            plane, self.addresses, self.collectors, in_host_netns, self._lock.hand_over, self.keeper
        )
        self._deferred_write_tasks: dict[str, asyncio.Task[None]] = {}
        """The task that writes each tenant's backlog of BPF map entries, by tenant (see
        `charged.tenant`).
        """
        self.events = self._writer.events
        self.features: Sequence[Feature[Any]] = self._writer.features
        self._used_vpcs = change_impact.UsedVpcs(self.view)

        self._host_network = HostNetwork(plane, host, host_netns, self.keeper)
        self.firewall_drops = self._host_network.drops

        plane.on_path_removed = lambda path: self.workers.path_removed(path.ifindex)
        plane.start(asyncio.get_running_loop())

    def feature(self, kind: type[_F]) -> _F:
        return next(feature for feature in self.features if isinstance(feature, kind))

    @property
    def is_idle(self) -> bool:
        """Whether no tenant has a backlog of map entries that other tenants' changes have deferred."""
        return not self._deferred_write_tasks

    # The cluster

    @uninterrupted
    async def sync(self, view: ClusterView, nics: Sequence[Nic]) -> None:
        """Do a full resync: make the BPF maps, the host network and the services match `view`, the model of
        the cluster. `nics` are the interfaces of this node's Pods.

        The node keeps `view` and changes it from now on.
        """
        # Other changes may borrow `_lock` between the steps, so a second lock keeps resyncs apart.
        async with self._syncing, self._lock:
            self.view = view
            self._used_vpcs = change_impact.UsedVpcs(view)
            for nic in list(view.all(Nic).values()):
                view.remove(nic)
            for nic in nics:
                view.put(nic)

            # Errors are raised only at the end: a full map must not stop the services of all VPCs.
            errors: list[PlaneError] = []
            host_nic = self._host_network.nic(view)
            await self._writer.resync(view, [*nics, host_nic] if host_nic else nics, errors)
            for nic in nics:
                self.identities.copy_to_path(nic.ifindex)  # tells services which Pod is behind it
            self._start_deferred_writes()

            with postponed(PlaneError, errors):
                await self._host_network.update(view, is_resync=True)
            # The kubelet still probes a revoked Pod. Without a route, those packets would leave the node.
            probed = [*view.all(Nic).values(), *self.cut_off.values()]
            with postponed(PlaneError, errors):
                await self._host_network.set_probed(probed)

            self.addresses.update_refused()
            await self.workers.sync()

            self.has_synced = True
            python_gc_tuning.collect_recent()
            if errors:
                raise errors[0]

    @uninterrupted
    async def put(self, item: Named) -> None:
        """Add an object of the cluster, or replace the one of the same kind and name.

        Raises PlaneError if a map is full. The same call may then be repeated.
        """
        async with self._lock:
            old = self.view.put(item)
            has_changed = old != item
            versions = [old, item] if has_changed and old is not None else [item]

            try:
                await self._apply_change(versions, is_new=has_changed)
            finally:
                # Worker processes keep a copy of the objects of type `Item`. They get the change even if a
                # map is full, but not if a later change of the object has overtaken it.
                if isinstance(item, Item) and isinstance(old, Item | None) and self._is_current(item):
                    self.workers.put(item, old)
            if isinstance(item, DeclaredPackage):
                await self.workers.follow_packages()

    @uninterrupted
    async def remove(self, item: Named) -> None:
        """Remove an object of the cluster, if it exists."""
        async with self._lock:
            old = self.view.remove(item)
            if old is not None:
                if isinstance(old, Item):  # the kinds of which worker processes keep a copy
                    self.workers.remove(old)
                await self._apply_change([old])
            if isinstance(item, DeclaredPackage):
                await self.workers.follow_packages()

    def set_namespaces(self, names: frozenset[str]) -> None:
        if names != self.view.namespaces:
            self.view.namespaces = names
            self.workers.set_namespaces(names)

    @uninterrupted
    async def set_tenancy(self, tenancy: Tenancy) -> None:
        """Apply a new policy for which external servers tenants may name, and start or stop the services
        whose settings name such a server.
        """
        async with self._lock:
            self.view.tenancy = tenancy
            self.workers.set_tenancy(tenancy)

    @uninterrupted
    async def attach(self, nic: Nic) -> None:
        """Connect a Pod's interface; `put` or `sync` must have added its Subnet. Raises PlaneError.

        Its BPF map entries are written first, so that its first packet finds them.
        """
        async with self._lock:
            old = self.view.put(nic)
            versions = [nic] if old is None or old == nic else [old, nic]
            await self._apply_change(versions)

            # `_apply_change` may release the lock between its steps, so the Pod may be detached by now.
            if self._is_current(nic):
                await asyncio.to_thread(self.plane.put_nic, nic)
                self.identities.copy_to_path(nic.ifindex)
                await self._host_network.probe(nic)  # routes the kubelet's health probes to the Pod

    @uninterrupted
    async def detach(self, ifindex: int) -> None:
        """Disconnect a Pod's interface, if it is connected."""
        async with self._lock:
            self.plane.remove_nic(ifindex)
            self.identities.set(ifindex, None)
            nic = self.view[_NIC_BY_IFINDEX].get(ifindex)
            if nic:
                self.view.remove(nic)
                await self._apply_change([nic])

    @uninterrupted
    async def reserve(self, pod: str, targets: Collection[Target]) -> None:
        """Exclude the addresses and ports that `pod`, a Pod outside of VPCs, uses itself from the probe
        routes into VPCs, so that the node still reaches it there. Raises PlaneError.
        """
        async with self._lock:
            await self._host_network.reserve(pod, targets)

    @uninterrupted
    async def restore(self) -> list[str]:
        """Write the rules and routes that the kernel lacks: see `RuleKeeper.restore`. Raises PlaneError."""
        return await self.keeper.restore(self._lock)

    def _is_current(self, item: Named) -> bool:
        """Return whether the node's view still has this version of the object. It does not if a later change
        has overtaken this one.
        """
        return self.view.all(type(item)).get(name_of(item)) == item

    async def _apply_change(self, versions: Sequence[Named], *, is_new: bool = True) -> None:
        """Apply the change of one object to the BPF maps and the host network.

        `versions` has the object before and after the change, where those exist. `is_new` is False if the
        object has not changed, as in a retry. Raises PlaneError.
        """
        errors: list[PlaneError] = []  # raised at the end, after the steps that can still be done

        # The node has map entries only for the VPCs that its Pods can reach. Find those that enter or leave
        # that set.
        toggled_vpcs = self._used_vpcs.update(versions)
        obsolete = await self._writer.write(self.view, versions, toggled_vpcs, errors, is_new=is_new)
        self._start_deferred_writes()  # the affected entries of other tenants follow in the background

        self.addresses.update_refused(change_impact.subnets(self.view, versions, toggled_vpcs))
        await self._writer.erase(obsolete)

        if any(isinstance(item, Item) and self._host_network.depends_on(item) for item in versions):
            with postponed(PlaneError, errors):
                await self._host_network.update(self.view, changed=versions)

        if errors:
            raise errors[0]

    def _start_deferred_writes(self) -> None:
        for tenant in self._writer.backlog.keys() - self._deferred_write_tasks.keys():
            self._deferred_write_tasks[tenant] = asyncio.create_task(self._write_deferred(tenant))

    async def _write_deferred(self, tenant: str) -> None:
        """Write a tenant's backlog: the BPF map entries that a resync or other tenants' changes have left for
        later. This runs as a background task, until none is left.
        """
        try:
            while tenant in self._writer.backlog:
                async with self._lock:
                    await self._writer.catch_up(tenant)
        except Exception:  # the next `sync` repairs it
            log.exception("write the entries of %s", tenant)
        finally:
            del self._deferred_write_tasks[tenant]

    async def status(self) -> dict[str, Any]:
        """Return what `juneau lab status` shows of the node, ready for JSON."""
        built_in = self.workers.built_in
        services_tap = built_in.tap_name if built_in else ""
        return {
            "pid": os.getpid(),
            "servicesPid": built_in.pid if built_in else 0,
            "tap": services_tap or self.plane.settings.tap_name,
            "vpcs": [{"name": v.name, "vpcID": v.vpc_id} for v in self.view.vpcs.values()],
            "subnets": [_subnet_row(subnet) for subnet in self.view.subnets.values()],
            "services": sorted(await self.workers.status(), key=lambda row: (row["service"], row["subnet"])),
            "workers": self.workers.rows(),
            "clusterServices": [
                {"namespace": s.namespace, "name": s.name, "vpc": s.vpc, "clusterIP": str(s.cluster_ip)}
                for s in self.view.services.values()
            ],
        }

    # Shutdown

    async def close(self, *, keep_kernel_state: bool = False, keep_workers: bool = False) -> None:
        """Stop the processes of services and close the packet plane. Steps that fail are logged.

        `keep_kernel_state` leaves the maps and filters for the next process. `keep_workers` also leaves
        the processes of services running.
        """
        self.keeper.close()
        for task in self._deferred_write_tasks.values():
            task.cancel()
        await asyncio.gather(*self._deferred_write_tasks.values(), return_exceptions=True)

        self.addresses.forget_refused()
        if keep_kernel_state:
            self.plane.keep_bindings()
        if keep_workers:
            await self.workers.release()
        else:
            await self.workers.close(keep_rules=keep_kernel_state)

        await attempt("close the packet plane", self._close_plane(keep_kernel_state))

    async def _close_plane(self, keep_kernel_state: bool) -> None:
        self.plane.stop()
        await asyncio.to_thread(self.plane.close, keep_pins=keep_kernel_state)


async def _in_host_netns(netns: Path | None, work: Callable[[], _T]) -> _T:
    return await asyncio.to_thread(run_inside, netns, work)


def _subnet_row(subnet: Subnet) -> dict[str, Any]:
    shown = {"name": subnet.name, "vpc": subnet.vpc, "vni": subnet.vni}
    return shown | {key: str(getattr(subnet, key) or "") for key in ("cidr", "gateway", "dns")}
