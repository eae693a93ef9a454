"""Tells users with Events when an object becomes ready, or is no longer ready.

An Event says nothing that the object's conditions do not say. So one that cannot be written is left out.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final
from uuid import uuid4

from juneau.control.api.ipam.pod_cidrs import PODS_IN_RANGE
from juneau.control.api.resources import (
    DEFAULT_NAMESPACE,
    GROUP,
    USER_KINDS,
    Condition,
    NetworkInterface,
    Resource,
    Service,
    Status,
)
from juneau.control.api.resources.core import NODE_PORTS
from juneau.control.api.resources.network_interface import NAMESPACE_ALLOWED
from juneau.control.store.connection import Connection, timestamp
from juneau.control.store.interface import AlreadyExists, StoreError

log = logging.getLogger(__name__)

_PAUSE_S: Final = 1.0
"""While an object changes faster, only its last state is reported."""
_MAX_PENDING: Final = 1000
"""Objects whose Events are not written yet. If there are more, the oldest are left out."""
_NOTE: Final = 1024
"""Characters that the API server allows."""


class ConditionEventRecorder:
    def __init__(self, connection: Connection, identity: str) -> None:
        self._connection, self._identity = connection, identity
        self._waiting: dict[str, tuple[Resource, Condition | None, Condition]] = {}
        """Uid → the object, its last reported state, and the present one."""

    def on_change(self, old: Resource | None, new: Resource | None) -> None:
        """Call it for each change."""
        if old is None or new is None or type(new) not in (*USER_KINDS, NetworkInterface):
            return
        before, after = _ready(old), _ready(new)
        if after is None or (before and (before.status, before.reason) == (after.status, after.reason)):
            return
        _, first, _ = self._waiting.pop(new.metadata.uid, (new, before, after))
        self._waiting[new.metadata.uid] = new, first, after
        if len(self._waiting) > _MAX_PENDING:
            del self._waiting[next(iter(self._waiting))]

    async def run(self) -> None:
        """Write the Events until cancelled."""
        while True:
            await asyncio.sleep(_PAUSE_S)
            waiting, self._waiting = self._waiting, {}
            for resource, before, after in waiting.values():
                if before is None or (before.status, before.reason) != (after.status, after.reason):
                    await write_event(self._connection, resource, after, self._identity, uuid4().hex[:16])


async def write_event(
    connection: Connection,
    resource: Resource,
    state: Condition,
    instance: str,
    suffix: str,
    reporter: str = f"{GROUP}/controller",
) -> None:
    """`suffix`: of the Event's name. Of several Events with one name, only the first is stored."""
    namespace = resource.namespace or DEFAULT_NAMESPACE
    regarding = {
        "apiVersion": resource.api_version,
        "kind": resource.kind,
        "name": resource.name,
        "uid": resource.metadata.uid,
    }
    if isinstance(resource, NetworkInterface):  # people look at the Pod
        pod = resource.spec.pod_ref
        regarding = {"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid}
    event = {
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": {"name": f"{resource.name[:200]}.{suffix}", "namespace": namespace},
        "eventTime": timestamp(),
        "type": "Normal" if state.status == "True" else "Warning",
        "reason": state.reason[:128],
        "action": "Reconcile",
        "note": (state.message or f"{resource} is ready")[:_NOTE],
        "regarding": regarding | ({"namespace": resource.namespace} if resource.namespace else {}),
        "reportingController": reporter,
        "reportingInstance": instance[:128],
    }
    try:
        await connection.request("POST", f"/apis/events.k8s.io/v1/namespaces/{namespace}/events", event)
    except AlreadyExists:
        pass
    except StoreError as error:
        log.info("event of %s: %s", resource, error)


def _ready(resource: Resource) -> Condition | None:
    if isinstance(resource, Service) and (found := resource.problem or resource.condition(NODE_PORTS)):
        state: Any = "True" if found.status == "True" else "False"
        return Condition(type="Ready", status=state, reason=found.reason or "NotReady", message=found.message)
    status = getattr(resource, "status", None)
    if not isinstance(status, Status):
        return None
    warning = status.condition(NAMESPACE_ALLOWED) or status.condition(PODS_IN_RANGE)
    return warning if warning and warning.status == "False" else status.condition("Ready")
