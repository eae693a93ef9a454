"""Counts and logs what the end of a drain cuts: connections, requests and handlers.

When a process closes its services, their open work gets `GRACE_S`, and is then ended in many places: by
ports, by web servers, and by the services' own code. So this module does not watch those places. It notes
what is open when the closing begins, and looks at that again when the time is over.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from juneau.model.cluster import ClusterView
from juneau.model.ids import Protocol, TenantId
from juneau.netstack.aio.asyncio_internals import unfinished_tasks
from juneau.netstack.aio.transport import is_finished
from juneau.netstack.tcp import TcpConnection
from juneau.netstack.types import CloseReason
from juneau.services.draining import CUT_CONNECTIONS, CUT_HANDLERS, CUT_REQUESTS
from juneau.services.limits import GRACE_S
from juneau.services.metrics import Labels
from juneau.worker.host.registry import Registry
from juneau.worker.process import task_list
from juneau.worker.process.stacks import Stacks
from juneau.worker.process.task_list import Origin, Task
from juneau.worker_protocol.task_rows import Kind

log = logging.getLogger(__name__)

MAX_LINES: Final = 100
"""So many requests get a line of the log each. The rest share one."""


@contextmanager
def counted(view: ClusterView, registry: Registry, stacks: Stacks) -> Iterator[None]:
    """Count in `registry.metrics` what is cut while the block closes the services."""
    registry.metrics.is_final = True
    cuts = _Cuts(view, registry, stacks)
    timer = asyncio.get_running_loop().call_later(GRACE_S, cuts.count_once)  # before those that end the work
    of_uvicorn = logging.getLogger("uvicorn.error")
    of_uvicorn.addFilter(_is_not_of_cancellation)
    try:
        yield
    finally:
        of_uvicorn.removeFilter(_is_not_of_cancellation)
        timer.cancel()
        cuts.count_once()


def _is_not_of_cancellation(record: logging.LogRecord) -> bool:
    """uvicorn logs a cancelled request with a traceback, as if the application had failed."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


class _Cuts:
    def __init__(self, view: ClusterView, registry: Registry, stacks: Stacks) -> None:
        self._view = view
        self._metrics = registry.metrics
        self._connections = list(_open_connections(registry, stacks))
        self._tasks = self._running()
        self._has_counted = False

    def _running(self) -> dict[Task, Origin]:
        origins = ((task, task_list.origin_of(task, self._view)) for task in unfinished_tasks())
        return {task: origin for task, origin in origins if origin is not None}

    def count_once(self) -> None:
        if self._has_counted:
            return
        self._has_counted = True

        for conn, labels in self._connections:
            is_open = conn.close_reason is None and not is_finished(conn)
            if is_open or conn.close_reason is CloseReason.ABORTED:
                self._metrics.of(*labels)[CUT_CONNECTIONS] += 1

        # An open connection may have begun a further request meanwhile.
        requests = []
        for task, origin in (self._running() | self._tasks).items():
            if task.done() and not (task.cancelled() or task.cancelling()):
                continue  # it has finished in time
            if origin.kind is Kind.REQUEST:
                self._metrics.of(*origin.labels)[CUT_REQUESTS] += 1
                requests.append((task, origin))
            else:
                self._metrics.of(*origin.labels)[CUT_HANDLERS] += 1

        for task, origin in requests[:MAX_LINES]:
            self._log_request(task, origin)
        if len(requests) > MAX_LINES:
            log.warning("the drain cancels %d further requests", len(requests) - MAX_LINES)

    def _log_request(self, task: Task, origin: Origin) -> None:
        tenant, service = origin.labels
        vpc = self._view.vpc_by_id.get(tenant.vpc_id)
        client = "a Pod"
        if origin.client is not None:
            client = task_list.pod_name(self._view, tenant.vpc_id, origin.client)
        log.warning(
            "%s in VPC %s: the drain cancels a request of %s, which has run for %.0f s",
            *(service, vpc.name if vpc else tenant.vpc_id, client, task_list.age_of(task)),
        )


def _open_connections(registry: Registry, stacks: Stacks) -> Iterator[tuple[TcpConnection, Labels]]:
    """Yield the connections to services that a reset would cut."""
    services = {
        (binding.spec.tenant.vpc_id, int(binding.spec.addr.ip), binding.spec.addr.port): binding.name
        for binding in registry.bindings()
        if binding.spec.addr.proto == Protocol.TCP
    }
    for vpc_id, stack in stacks:
        for conn in stack.stack.tcp.connections():
            service = services.get((vpc_id, *conn.local))
            if service is not None and not is_finished(conn):
                yield conn, Labels(TenantId(vpc_id, getattr(conn.path, "subnet_id", 0)), service)
