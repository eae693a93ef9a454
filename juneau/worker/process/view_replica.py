"""A worker's replica of the node's view, its model of the cluster's objects.

The node daemon sends the whole view and then each change, which the replica applies to the worker's services.
A large change is one that affects more than 8 Subnets. It is applied in steps of 8.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection

from juneau.base.time_slices import checkpoint
from juneau.model import change_impact
from juneau.model.change_impact import SUBNETS_AT_ONCE
from juneau.model.cluster import ClusterView, Item, Vpc
from juneau.worker.host.service_manager import ServiceManager
from juneau.worker.process.stacks import Stacks
from juneau.worker_protocol.messages import Change


class ViewReplica:
    def __init__(self, host: ServiceManager, stacks: Stacks, followed: Callable[[int], None]) -> None:
        """Prepare a copy of the node daemon's model of the cluster, for the services in `host`.

        `followed` is called whenever no work is left, with the total number of changes that the current
        daemon has sent.
        """
        self.view = host.view
        self._host = host
        self._stacks = stacks
        self._on_idle = followed

        self._changes: asyncio.Queue[Change] = asyncio.Queue()
        self._used_vpcs = change_impact.UsedVpcs(self.view)
        self._incoming_view: ClusterView | None = None
        """The view that the daemon is still sending, which replaces `view` once it is complete, or None."""
        self._changes_taken = 0
        self._pending_subnets: dict[frozenset[str], list[str]] = {}
        """The names of the Subnets whose services still have to be updated after a large change. The key is
        the names of those Subnets' VPCs, or empty after a change of the tenancy settings. The entries take
        turns.
        """

        self.on_subnets: Callable[[Collection[str] | None], None] = lambda subnets: None
        """A callback that gets the Subnets whose services are about to be updated, or None for all."""
        self.on_view: Callable[[ClusterView], None] = lambda view: None
        """A callback that gets the view after an object was put or removed, or the whole view was replaced.
        It runs before the services see the change.
        """

    def add(self, change: Change) -> None:
        self._changes.put_nowait(change)

    def restart_count(self) -> None:
        """Drop the waiting changes and count from zero, because a new daemon begins with its whole view."""
        self._changes_taken = 0
        while not self._changes.empty():
            self._changes.get_nowait()

    async def run(self) -> None:
        """Apply the node daemon's changes of the cluster to this process's services, until cancelled.

        A change that affects many Subnets is applied in steps, which alternate with other changes, so that no
        tenant waits for another's change.
        """
        while True:
            # Wait for a change only if there is nothing else to do.
            if not self._pending_subnets or not self._changes.empty():
                change = await self._changes.get()
                self._changes_taken += 1
                await self._apply(change)

            # One step of the oldest large change. Its rest goes to the end of the line.
            if self._pending_subnets:
                vpcs = next(iter(self._pending_subnets))
                subnets = self._pending_subnets.pop(vpcs)
                rest = subnets[SUBNETS_AT_ONCE:]
                if rest:
                    self._pending_subnets[vpcs] = rest
                await self._update_services(subnets[:SUBNETS_AT_ONCE])

            if self._changes.empty() and not self._pending_subnets:
                self._on_idle(self._changes_taken)
            await checkpoint()

    async def _apply(self, change: Change) -> None:
        """Apply one message of the node daemon to the view, this process's model of the cluster, and to the
        services.
        """
        match change:
            # A whole view comes in three parts: its fields, its objects in chunks, and "synced".
            case "view", fields:
                self._incoming_view = ClusterView(**fields._asdict(), synced=False)
            case "items", items:
                assert self._incoming_view is not None  # after `view`
                for item in items:
                    self._incoming_view.put(item)
            case ("synced",):
                assert self._incoming_view is not None
                await self._replace_view(self._incoming_view)
                self._incoming_view = None

            case "put", item:
                old = self.view.put(item)
                versions = [item] if old is None or old == item else [old, item]
                await self._update(versions, is_new=old != item)
            case "remove", item:
                old = self.view.remove(item)
                await self._update([old] if old is not None else [])
            case "namespaces", names:
                self.view.namespaces = names
                self._host.view_changed(set(self.view.vpcs.values()))
            case "tenancy", tenancy:
                self.view.tenancy = tenancy
                self._host.view_changed(set(self.view.vpcs.values()))
                # `run` updates all Subnets in steps. The key is empty because the change is of no single VPC.
                self._pending_subnets[frozenset()] = sorted(self._host.subnets)

    async def _replace_view(self, new: ClusterView) -> None:
        """Switch to a complete new model of the cluster, and make all services and TCP/IP stacks match it."""
        # Deleted objects end first, because the new view may reuse their names and ids.
        for deleted in self.view.deleted_in(new):
            await self._apply(("remove", deleted))

        new.synced = True
        self.view = new
        self.on_view(new)
        self._used_vpcs = change_impact.UsedVpcs(new)
        await self._update_services(None)  # in all Subnets
        self._stacks.keep(new.vpc_by_id.keys())

    async def _update(self, versions: list[Item], *, is_new: bool = True) -> None:
        """Notify, start and stop services after the change of one object.

        `versions` has the object before and after the change, where those exist. `is_new` is False if the
        daemon has sent an unchanged object again.
        """
        self.on_view(self.view)
        if is_new:
            vpcs = change_impact.vpcs(self.view, versions)
            if vpcs:
                self._host.view_changed(vpcs)

        # The affected Subnets include those of VPCs that the node begins or ceases to use with this change.
        subnets = change_impact.subnets(self.view, versions, self._used_vpcs.update(versions))
        subnet_by_name = self.view.subnets
        vpc_names = frozenset(subnet_by_name[name].vpc for name in subnets if name in subnet_by_name)

        # Many Subnets are left to `run`, which updates them in steps. Those of a deleted VPC cannot wait,
        # because its stack is closed below.
        if len(subnets) > SUBNETS_AT_ONCE and vpc_names <= self.view.vpcs.keys():
            waiting = self._pending_subnets.get(vpc_names, [])
            self._pending_subnets[vpc_names] = list(dict.fromkeys([*waiting, *subnets]))  # each Subnet once
        elif subnets:
            await self._update_services(subnets)

        if any(isinstance(item, Vpc) for item in versions):
            self._stacks.keep(self.view.vpc_by_id.keys())

    async def _update_services(self, subnets: Collection[str] | None) -> None:
        self.on_subnets(subnets)
        await self._host.update(self.view, subnets)
