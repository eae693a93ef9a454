"""What the life cycles of a `VpcService` run: its `@shared` members, and an object in each VPC."""

from __future__ import annotations

import asyncio
import copy
import inspect
import logging
import sys
from collections.abc import Callable, Collection
from contextlib import AsyncExitStack
from contextvars import copy_context
from functools import cached_property
from typing import Any, Final

from juneau.model.cluster import Vpc
from juneau.services import members
from juneau.services.framework import ServiceContext, VpcService
from juneau.services.hosting import own_tasks
from juneau.services.hosting.open_servers import OpenServers
from juneau.services.limits import STOP_GRACE_S
from juneau.services.runtime import life_cycle
from juneau.services.runtime.leftovers import Leftovers, held_by, refers_to
from juneau.services.runtime.life_cycle import Program
from juneau.services.runtime.programs import NO_SERVER_YET, ForWorker, keep_servers_open
from juneau.services.shared_members import shared_members_of
from juneau.sockets.scope import as_start

log = logging.getLogger(__name__)

_STOP_S: Final = STOP_GRACE_S - own_tasks.END_S
"""The number of seconds that an object's `stop` may take before it is cancelled. It is the time for stopping
a service (`STOP_GRACE_S`), less the wait for the object's cancelled tasks.
"""
_ENDLESS_START_S: Final = 5.0
"""A `start` that has had an open server for this long counts as started: it may never return."""


class VpcObjects:
    """Creates the objects of one service, and knows what they share."""

    def __init__(self, template: VpcService) -> None:
        """`template` is the object that was loaded. It describes the service, and serves no VPC."""
        self.template = template
        self.shared_members = shared_members_of(type(template))
        self.shared_values: dict[str, object] = {}
        self.shared_scope: OpenServers | None = None
        self.running: dict[str, VpcService] = {}
        """The object of each VPC that gets `view_changed`, by VPC name."""
        self._assigned = _assigned_attributes(template)
        self._reported_tasks: set[str] = set()

    def create(self, vpc: Vpc | None) -> VpcService:
        """Return a new object for `vpc`. The one for None opens the shared members."""
        template = self.template
        args, kwargs = template._juneau_arguments
        service = type(template)(*args, **kwargs)
        service._juneau_constructed = {}  # it would keep the first values alive

        # Copies, because a mutable value must not become state that VPCs share.
        # Where a value refers to the template, its copy refers to the new object.
        attributes = copy.deepcopy(self._assigned, memo={id(template): service})
        vars(service).update(attributes)
        service.name = template.name  # a command's options may have changed these two
        service.offset = template.offset

        vars(service).update(self.shared_values)
        members.set_context(service, template._juneau_context)
        if vpc is not None:
            service.vpc = vpc
            self.refresh(service)
        return service

    def view_changed(self, vpcs: Collection[Vpc]) -> None:
        for name in {vpc.name for vpc in vpcs} & self.running.keys():
            service = self.running[name]
            if self.refresh(service):
                try:
                    service.view_changed({service.vpc})
                except Exception:
                    log.exception("service %s in VPC %s: view_changed failed", service.name, name)

    def refresh(self, service: VpcService) -> bool:
        """Set `service.vpc` to the current version of that VPC. Return False, and change nothing, if the VPC
        was deleted.
        """
        current = self.template.view.vpcs.get(service.vpc.name)
        if current is None or not current.is_same(service.vpc):
            return False
        service.vpc = current
        return True

    def adopt_shared_tasks(self, servers: OpenServers) -> None:
        """Take the tasks of shared members out of an object's scope, so that they outlive the object.

        A library may start its tasks only at its first use, and so in the handler of some VPC.
        """
        if self.shared_scope is not None:
            for task in held_by(self.shared_values.values(), self._library_tasks(servers)):
                own_tasks.move(task, self.shared_scope)

    def report_library_tasks(self, servers: OpenServers, step: str) -> None:
        """Warn, once for each kind, of the tasks of libraries that end with an object."""
        names = set(map(own_tasks.function_name, self._library_tasks(servers)))
        for name in sorted(names - self._reported_tasks):
            log.warning(
                "%s has left the task %s running, which is cancelled (close its owner in `stop`; if other"
                " VPCs use that, open it in a `@shared` method)",
                *(step, name),
            )
        self._reported_tasks |= names

    def _library_tasks(self, servers: OpenServers) -> list[asyncio.Task[Any]]:
        return [task for task in own_tasks.of_scope(servers) if not self._is_own(task)]

    def _is_own(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task runs a method of the service, or a function of its module or of asyncio."""
        service_class = type(self.template)
        path = own_tasks.function_name(task).split(".")
        if any(base.__name__ in path for base in service_class.__mro__):
            return True
        outermost = getattr(sys.modules.get(service_class.__module__), path[0], None)
        return inspect.isfunction(outermost) or hasattr(asyncio, path[0])


def _assigned_attributes(template: VpcService) -> dict[str, object]:
    """Return the attributes that were assigned to an instance after its constructor, and can be copied."""
    constructed = template._juneau_constructed
    assigned = {}
    for name, value in vars(template).items():
        is_ours = name.startswith("_juneau_") or isinstance(value, ServiceContext)
        is_cached = isinstance(inspect.getattr_static(type(template), name, None), cached_property)
        is_from_constructor = name in constructed and constructed[name] is value
        if is_ours or is_cached or is_from_constructor:
            continue

        try:
            _check_copy(value, template)
            # The memo keeps the template itself from being copied.
            assigned[name] = copy.deepcopy(value, memo={id(template): template})
        except Exception as error:  # noqa: BLE001 - whatever its `__deepcopy__` raises
            log.warning(
                "service %s: no VPC gets the instance's attribute %s, which cannot be copied: %s (pass it to"
                " the constructor, or open it in a `@shared` method)",
                *(template.name, name, error),
            )
    return assigned


def _check_copy(value: object, template: VpcService) -> None:
    """Raise ValueError if a copy would still use the template, as a wrapper of one of its methods does."""
    other = object()
    if refers_to(copy.deepcopy(value, {id(template): other}), template):
        raise ValueError("it refers to that instance, whose state all VPCs would share")


class SharedMembers(ForWorker):
    """Keeps the `@shared` members open."""

    stop_timeout_s = _STOP_S

    def __init__(self, objects: VpcObjects, leftovers: Leftovers) -> None:
        super().__init__(objects.template, leftovers)
        self._objects = objects

    async def run(self, started: Callable[[], None]) -> None:
        objects = self._objects
        with self.servers.entered():
            # An object of no VPC opens the members in turn, so that each can use the earlier ones.
            owner = objects.create(None)
            async with AsyncExitStack() as opened:
                for name, member in objects.shared_members.items():
                    self.step = f"open {owner.name}.{name}"
                    with as_start():
                        vars(owner)[name] = await opened.enter_async_context(member.open(owner))

                objects.shared_values = {name: vars(owner)[name] for name in objects.shared_members}
                objects.shared_scope = self.servers
                await self._run_until_stop(started)

                self.step = f"close the shared members of {owner.name}"
                try:
                    await opened.aclose()
                except Exception:  # noqa: BLE001 - the worker goes on
                    life_cycle.log.exception("%s", self.step)

    async def release(self, *, has_failed: bool) -> None:
        self._objects.shared_values = {}
        self._objects.shared_scope = None
        await self.leftovers.free_all(has_failed=has_failed)

    def why_slow(self) -> str:
        return f"it has not yielded after {life_cycle.SLOW_S:.0f} s"


class ObjectInVpc(Program):
    """Each attempt is a new object. It has started when its `start` has returned and a port is open."""

    def __init__(self, objects: VpcObjects, vpc: Vpc, leftovers: Leftovers) -> None:
        self._name = f"{objects.template.name} in VPC {vpc.name}"
        self.servers = leftovers.servers
        self.step = f"start {self._name}"
        self.start_timeout_s = members.start_timeout_of(objects.template)
        self._objects = objects
        self._vpc = vpc
        self.leftovers = leftovers
        self._service: VpcService | None = None
        self._is_in_start = True
        self._is_ending = False
        self._has_stopped_cleanly = False

    async def run(self, started: Callable[[], None]) -> None:
        self.step = f"start {self._name}"
        self._is_in_start = True
        self._is_ending = False
        self._has_stopped_cleanly = False
        with self.servers.entered():
            service = await self._start(started)

            # `stop` may rely on all that `start` does, so it runs only from here on.
            self.step = f"serve {self._name}"
            self._is_in_start = False
            try:
                await self._serve(service, started)
            finally:
                self._is_ending = True
                await self._stop(service)

    def interrupt(self, attempt: asyncio.Task[None]) -> None:
        if not self._is_ending:  # or an object that has just failed would lose its `stop`
            attempt.cancel()

    async def _start(self, started: Callable[[], None]) -> VpcService:
        servers = self.servers
        servers.opened = lambda: servers.loop.call_later(_ENDLESS_START_S, started)
        with as_start():
            service = self._objects.create(self._vpc)
            self._service = service
            await service.start()

        servers.handler_context = copy_context()
        return service

    async def _serve(self, service: VpcService, started: Callable[[], None]) -> None:
        servers = self.servers
        if not servers.is_closed and self._objects.refresh(service):
            self._objects.running[self._vpc.name] = service

        # It has started once a port is open: a declared one now, or else the first server of `serve`.
        servers.opened = started
        await asyncio.gather(*map(servers.add, service.listeners()))
        if servers.listeners:
            started()

        await service.serve(service.vpc)
        await keep_servers_open(servers)

    async def _stop(self, service: VpcService) -> None:
        if self._objects.running.get(self._vpc.name) is service:
            del self._objects.running[self._vpc.name]

        # No handler may run after `stop` has closed what it uses.
        try:
            if self.servers.is_closed:
                await self.servers.shutdowns.run()
                await self.servers.binder.wait_unbound()
            else:
                await self.servers.reset()
        finally:  # a failed task group of anyio cancels each wait, until `stop` has left that group
            await self._call_stop(service)

    async def _call_stop(self, service: VpcService) -> None:
        """Run `stop` in the task of `start`, so that it can leave a task group that `start` has entered."""
        task = asyncio.current_task()
        assert task is not None
        while task.uncancel():  # a past cancellation would confuse the timeouts that `stop` uses
            pass

        try:
            async with asyncio.timeout(_STOP_S) as limit:
                await service.stop()
        except Exception:  # noqa: BLE001 - other VPCs go on
            if limit.expired():
                log.error("stop %s: cancelled after %g s", self._name, _STOP_S)
            else:
                life_cycle.log.exception("stop %s", self._name)
        else:
            self._has_stopped_cleanly = True

    async def release(self, *, has_failed: bool) -> None:
        await self.servers.shutdowns.run()  # of the web servers of a `start` that has not returned
        self._objects.adopt_shared_tasks(self.servers)
        if self._has_stopped_cleanly:
            self._objects.report_library_tasks(self.servers, f"stop {self._name}")

        self.leftovers.discard(self._service)
        self._service = None
        await self.leftovers.free_all(has_failed=has_failed)

    def why_slow(self) -> str:
        return super().why_slow() if self._is_in_start else NO_SERVER_YET
