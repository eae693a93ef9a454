"""What the life cycles of a `VpcService` run: what the VPCs share, and an object in each VPC."""

from __future__ import annotations

import asyncio
import copy
import inspect
import logging
import math
import sys
from collections.abc import Callable, Collection
from contextlib import AsyncExitStack
from contextvars import copy_context
from functools import cached_property
from typing import Any, Final
from weakref import WeakSet

from juneau.model.cluster import Vpc
from juneau.services.awaitables import awaitable_of
from juneau.services.framework import VpcService
from juneau.services.limits import STOP_GRACE_S
from juneau.services.shared_members import shared_members_of
from juneau.sockets.scope import as_start
from juneau.worker import members
from juneau.worker.host import life_cycle
from juneau.worker.host.life_cycle import Program
from juneau.worker.host.programs import NO_SERVER_YET, WorkerWideProgram, keep_servers_open
from juneau.worker.host.resource_cleanup import ScopeCleanup, awaited_by, held_by, refers_to
from juneau.worker.servers import own_tasks, sites, worker_app
from juneau.worker.servers.open_servers import OpenServers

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
        """Prepare to create an instance of a service for each VPC.

        `template` is the instance that was loaded. The others are modelled on it; it serves no VPC itself.
        """
        self.template = template
        # The methods marked `@shared` open resources for all VPCs, such as a pool. While these are open,
        # `shared_values` has them by name, and `shared_scope` owns their sockets and tasks.
        self.shared_members = shared_members_of(type(template))
        self.shared_values: dict[str, object] = {}
        self.shared_scope: OpenServers | None = None
        self.has_app = members.has_app(type(template))
        self.has_shared_part = self.has_app or bool(self.shared_members)
        self.make_site: sites.SiteFactory | None = None  # set while the application runs
        self.sites: WeakSet[sites.Site] = WeakSet()
        self.is_draining = False
        self.start_deadline: float | None = None
        """While the shared members or the application start: the event loop's time of their timeout."""
        self.running: dict[str, VpcService] = {}
        """The object of each VPC that gets `view_changed`, by VPC name."""
        self._assigned_after_init = _assigned_attributes(template)
        self._reported_tasks: set[str] = set()  # names of leftover tasks that were warned of already

    def create(self, vpc: Vpc | None) -> VpcService:
        """Return a new instance of the service for `vpc`, configured like the loaded one (the template).

        With None, the instance serves no VPC, and is used only to open the `@shared` members.
        """
        template = self.template
        args, kwargs = template._juneau_arguments  # what the template's constructor was called with
        service = type(template)(*args, **kwargs)
        # Only the template needs this snapshot of its initial attributes. Here it would keep them alive.
        service._juneau_constructed = {}

        # Copy the attributes that were set on the template later, so that VPCs share no mutable value. With
        # the memo, a reference to the template becomes one to the new instance.
        attributes = copy.deepcopy(self._assigned_after_init, memo={id(template): service})
        vars(service).update(attributes)
        service.name = template.name  # command-line options may have changed these two
        service.offset = template.offset

        # All instances have the same `@shared` resources, and the same access to the host.
        vars(service).update(self.shared_values)
        service._juneau_context = template._juneau_context
        if vpc is not None:
            service.vpc = vpc
            self.refresh(service)
        return service

    def drain(self) -> None:
        self.is_draining = True
        for site in self.sites:
            site.drain()

    def on_worker_stop(self) -> None:
        for site in self.sites:
            site.on_worker_stop()

    def view_changed(self, vpcs: Collection[Vpc]) -> None:
        """Tell the service's running instance in each of `vpcs` that the cluster's state has changed."""
        for name in {vpc.name for vpc in vpcs} & self.running.keys():
            service = self.running[name]
            if self.refresh(service):  # updates `service.vpc`; False if that VPC was deleted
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

    def adopt_app_tasks(self, servers: OpenServers) -> list[asyncio.Task[Any]]:
        """Take the tasks that may work for the application out of an object's scope.

        Return those of them that no request has started. Such a task may also belong to a client that only
        the object has used.
        """
        if self.shared_scope is None or not self.has_app:
            return []

        of_requests = []
        uncertain = []
        for task in own_tasks.of_scope(servers):
            if sites.is_of_request(task):
                if not self._runs_method(task):
                    own_tasks.move(task, self.shared_scope)
                    of_requests.append(task)
            elif not self._is_own(task):
                own_tasks.move(task, self.shared_scope)
                uncertain.append(task)

        # A scheduler runs the jobs of all VPCs in the scope that has last woken it. Cancelling a task that
        # such a job waits for would cancel the job.
        moved = of_requests + uncertain
        while moved := awaited_by(moved, own_tasks.of_scope(servers)):
            for task in moved:
                own_tasks.move(task, self.shared_scope)
            uncertain += moved
        return uncertain

    def report_library_tasks(self, servers: OpenServers, step: str) -> None:
        """Warn of tasks that libraries have left running after the service has stopped in a VPC.

        Each task function is reported only once. `step` begins the message, as in "stop shop in VPC blue".
        """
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
        if self._runs_method(task):
            return True
        outermost = own_tasks.function_name(task).partition(".")[0]
        module = sys.modules.get(type(self.template).__module__)
        return inspect.isfunction(getattr(module, outermost, None)) or hasattr(asyncio, outermost)

    def _runs_method(self, task: asyncio.Task[Any]) -> bool:
        name_parts = own_tasks.function_name(task).split(".")  # such as ["Shop", "refresh"]
        return any(base.__name__ in name_parts for base in type(self.template).__mro__)


def _assigned_attributes(template: VpcService) -> dict[str, object]:
    """Return deep copies of the attributes that were set on `template` after its constructor returned.

    Each VPC's instance of the service gets these. One that cannot be copied is left out, with a warning.
    """
    constructed = template._juneau_constructed  # the attributes as the constructor left them
    assigned = {}
    for name, value in vars(template).items():
        is_cached = isinstance(inspect.getattr_static(type(template), name, None), cached_property)
        is_from_constructor = name in constructed and constructed[name] is value
        if name.startswith("_juneau_") or is_cached or is_from_constructor:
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


class SharedMembers(WorkerWideProgram):
    """Keeps the `@shared` members open, and the application running."""

    stop_timeout_s = _STOP_S

    def __init__(self, objects: VpcObjects, on_deadline: Callable[[], None], cleanup: ScopeCleanup) -> None:
        """`on_deadline` is called after each change of `objects.start_deadline`."""
        super().__init__(objects.template, cleanup)
        self._on_deadline = on_deadline
        self._objects = objects

    async def run(self, started: Callable[[], None]) -> None:
        """Open the service's `@shared` resources, such as a pool, and close them when told to stop.

        `started` is called once all are open.
        """
        objects = self._objects
        with self.servers.entered():  # sockets and tasks created in this block belong to `servers`
            # An extra instance of the service opens the members in turn. Each result becomes its attribute,
            # so that later members can use earlier ones.
            owner = objects.create(None)
            async with AsyncExitStack() as opened:
                await self._open(owner, opened)

                # Publish the resources, for the instances that the VPCs will get.
                objects.shared_values = {name: vars(owner)[name] for name in objects.shared_members}
                objects.shared_scope = self.servers
                await self._run_until_stop(started)

                if objects.has_app:
                    self.step = f"stop the application of {owner.name}"
                else:
                    self.step = f"close the shared members of {owner.name}"
                try:
                    await opened.aclose()
                except Exception:  # noqa: BLE001 - the worker goes on
                    life_cycle.log.exception("%s", self.step)

    async def _open(self, owner: VpcService, opened: AsyncExitStack) -> None:
        objects = self._objects
        objects.start_deadline = self.servers.loop.time() + (self.start_timeout_s or math.inf)
        self._on_deadline()
        try:
            for name, member in objects.shared_members.items():
                self.step = f"open {owner.name}.{name}"
                with as_start():
                    vars(owner)[name] = await opened.enter_async_context(member.open(owner))

            if objects.has_app:
                self.step = f"start the application of {owner.name}"
                with as_start():
                    objects.make_site = await opened.enter_async_context(worker_app.running(type(owner)))
        finally:
            objects.start_deadline = None
            self._on_deadline()

    async def release(self, *, has_failed: bool) -> None:
        self._objects.shared_values = {}
        self._objects.shared_scope = None
        self._objects.make_site = None
        if self._objects.has_app and not has_failed:
            # The worker stops, and cancels all tasks after its last service. Another class may have the same
            # application, and then this lifespan's task still waits for its shutdown: see `lifespans`.
            return
        await self.cleanup.free_all(has_failed=has_failed)

    def why_slow(self) -> str:
        return f"it has not yielded after {life_cycle.SLOW_S:.0f} s"


class ObjectInVpc(Program):
    """Each attempt is a new object. It has started when its `start` has returned and a port is open."""

    def __init__(self, objects: VpcObjects, vpc: Vpc, cleanup: ScopeCleanup) -> None:
        """Prepare to run the service in `vpc`, with an instance that `objects` creates for each attempt.

        `cleanup` cleans up the tasks and sockets that an instance leaves behind.
        """
        self._name = f"{objects.template.name} in VPC {vpc.name}"
        self.servers = cleanup.servers
        self.step = f"start {self._name}"
        self.start_timeout_s = members.start_timeout_of(objects.template)
        self._objects = objects
        self._vpc = vpc
        self.cleanup = cleanup

        # The instance of the current attempt, and how far it has got.
        self._service: VpcService | None = None
        self._is_in_start = True
        self._is_ending = False
        self._has_stopped_cleanly = False

    async def run(self, started: Callable[[], None]) -> None:
        """Create an instance of the service for this VPC, and run its `start`, `serve` and `stop`.

        `started` is called once clients can be served.
        """
        self.step = f"start {self._name}"  # names the current phase in error messages
        self._is_in_start = True
        self._is_ending = False
        self._has_stopped_cleanly = False
        with self.servers.entered():  # sockets and tasks created in this block belong to this VPC
            service = await self._start(started)

            # `stop` may rely on all that `start` does, so it is called only if `start` has succeeded.
            self.step = f"serve {self._name}"
            self._is_in_start = False
            try:
                await self._serve(service, started)
            finally:
                self._is_ending = True  # keeps `interrupt` from cancelling `stop`
                await self._stop(service)

    def interrupt(self, attempt: asyncio.Task[None]) -> None:
        if not self._is_ending:  # or an object that has just failed would lose its `stop`
            attempt.cancel()

    async def _start(self, started: Callable[[], None]) -> VpcService:
        """Create this VPC's instance of the service, run its `start` method, and return the instance."""
        servers = self.servers
        # A `start` that runs a server may never return. So once it has opened a port, report the service as
        # started after a delay, even if `start` is still running.
        servers.opened = lambda: servers.loop.call_later(_ENDLESS_START_S, started)
        with as_start():
            service = self._objects.create(self._vpc)
            self._service = service  # set first, so that `release` finds it if `start` fails
            assert servers.router is not None
            service._juneau_find_client = servers.router.client_at
            await awaitable_of(service.start(), "`start`")

        # Handlers see the context variables that `start` has set.
        servers.handler_context = copy_context()
        return service

    async def _serve(self, service: VpcService, started: Callable[[], None]) -> None:
        """Open the service's declared ports, run its `serve`, and keep its servers open until cancelled."""
        servers = self.servers
        # Register the instance for `view_changed`, unless it has lost its VPC while `start` ran.
        if not servers.is_closed and self._objects.refresh(service):
            self._objects.running[self._vpc.name] = service

        listeners = list(service.listeners())
        if self._objects.make_site is not None:
            site = self._objects.make_site(service)
            servers.shutdowns.pending[site] = site.stop
            self._objects.sites.add(site)
            if self._objects.is_draining:
                site.drain()
            listeners = site.listeners(listeners)

        # Call `started` once a port is open: a declared one now, or else the first that `serve` opens.
        servers.opened = started
        await asyncio.gather(*map(servers.add, listeners))
        if servers.listeners:
            started()

        await awaitable_of(service.serve(service.vpc), "`serve`")
        await keep_servers_open(servers)

    async def _stop(self, service: VpcService) -> None:
        """End the servers and handlers of this VPC's instance of the service, and then call its `stop`."""
        # The entry may be gone already, or belong to a newer instance.
        if self._objects.running.get(self._vpc.name) is service:
            del self._objects.running[self._vpc.name]

        # No handler may run after `stop` has closed what it uses.
        try:
            if self.servers.is_closed:
                # The service is leaving the VPC: run its web shutdown hooks, and let open requests finish.
                await self.servers.shutdowns.run()
                await self.servers.binder.wait_unbound()
            else:
                # The service has failed and will be restarted: close its ports and reset its connections.
                await self.servers.reset()
        finally:
            # Call `stop` even if the waits above are cancelled. That happens when `start` has entered an
            # anyio task group that has failed since: it cancels every wait until `stop` exits it.
            await self._call_stop(service)

    async def _call_stop(self, service: VpcService) -> None:
        """Call the service's `stop` with a time limit, and log any failure.

        It runs in the task that ran `start`, so that it can exit a task group that `start` has entered.
        """
        task = asyncio.current_task()
        assert task is not None
        # Reset the task's count of cancellations to 0. An earlier one would confuse timeouts inside `stop`.
        while task.uncancel():
            pass

        try:
            async with asyncio.timeout(_STOP_S) as limit:
                await awaitable_of(service.stop(), "`stop`")
        except Exception:  # noqa: BLE001 - other VPCs go on
            if limit.expired():
                log.error("stop %s: cancelled after %g s", self._name, _STOP_S)
            else:
                life_cycle.log.exception("stop %s", self._name)
        else:
            self._has_stopped_cleanly = True

    async def release(self, *, has_failed: bool) -> None:
        """Free the tasks and connections that this VPC's instance of the service has left behind."""
        # If `start` never returned, the shutdown hooks of its web applications have not run yet.
        await self.servers.shutdowns.run()

        # Tasks of `@shared` resources and of the application must survive, because other VPCs use them. Warn
        # of other libraries' tasks only if `stop` had its chance to end them.
        self._objects.adopt_shared_tasks(self.servers)
        uncertain_tasks = self._objects.adopt_app_tasks(self.servers)
        if self._has_stopped_cleanly:
            self._objects.report_library_tasks(self.servers, f"stop {self._name}")

        # A connection that only the ended instance refers to counts as unused, and is closed.
        self.cleanup.discard(self._service)
        self._service = None
        if self._objects.has_app:
            await self.cleanup.free_beside_app(uncertain_tasks, has_failed=has_failed)
        else:
            await self.cleanup.free_all(has_failed=has_failed)

    def why_slow(self) -> str:
        return super().why_slow() if self._is_in_start else NO_SERVER_YET
