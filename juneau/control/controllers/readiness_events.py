"""Records an Event when an object becomes ready, or stops being ready.

An Event only repeats the object's conditions, so one that cannot be written is dropped.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final
from uuid import uuid4

from juneau.control.api.cluster_settings import SERVICES_CONFIGURED
from juneau.control.api.conversion.recorded_addresses import ADDRESS_KEPT
from juneau.control.api.ipam.pods_outside_pod_cidrs import PODS_IN_RANGE
from juneau.control.api.resources import (
    USER_KINDS,
    Condition,
    NetworkInterface,
    Resource,
    Service,
    Status,
)
from juneau.control.api.resources.core import CALLER_ADDRESSES, NODE_PORTS
from juneau.control.api.resources.network_interface import NAMESPACE_ALLOWED
from juneau.control.api.resources.vpc import ADDRESSES_AVAILABLE, CALLER_RANGE
from juneau.control.store.api_requests import Connection
from juneau.control.store.kubernetes_event_writer import write_event

_PAUSE_S: Final = 1.0
"""The seconds between two rounds of writing. Of an object that changes faster, only the last state is
reported.
"""
_MAX_PENDING: Final = 1000
"""The most objects with unwritten Events. Above it, the oldest are dropped."""


class ConditionEventRecorder:
    def __init__(self, connection: Connection, identity: str) -> None:
        self._connection = connection
        self._identity = identity
        self._waiting: dict[str, tuple[Resource, Condition | None, Condition]] = {}
        """The objects with unwritten Events, by uid. Each value has the object, the condition that it had
        before the unreported changes (None if it had none), and the condition to report now.
        """

    def on_change(self, old: Resource | None, new: Resource | None) -> None:
        """Note an update of an object. `run` writes an Event if the status or reason of its Ready condition
        has changed, or of a warning condition that takes its place, such as a False AddressesAvailable.
        Creations and deletions are ignored, and so are kinds that users do not write, except
        NetworkInterface.

        A Pod that gets its address at once has no Event. In a burst, those would be a sixth of all writes,
        and would displace other tenants' warnings.
        """
        if old is None or new is None or type(new) not in (*USER_KINDS, NetworkInterface):
            return
        before = _condition_to_report(old)
        after = _condition_to_report(new)
        if after is None or not _has_changed(before, after):
            return

        # If an Event still waits for this object, one Event covers both changes.
        uid = new.metadata.uid
        if uid in self._waiting:
            _, before, _ = self._waiting.pop(uid)
        if isinstance(new, NetworkInterface) and before is None and after.status == "True":
            return  # its Pod got an address at once

        self._waiting[uid] = new, before, after
        if len(self._waiting) > _MAX_PENDING:
            oldest_uid = next(iter(self._waiting))
            del self._waiting[oldest_uid]

    async def run(self) -> None:
        """Write the Events until cancelled."""
        while True:
            await asyncio.sleep(_PAUSE_S)
            waiting = self._waiting
            self._waiting = {}
            for resource, before, after in waiting.values():
                if _has_changed(before, after):  # it may have changed back since
                    await write_event(self._connection, resource, after, self._identity, uuid4().hex[:16])


def _has_changed(before: Condition | None, after: Condition) -> bool:
    """Return whether a condition is new, or has another status or reason. The message does not count."""
    return before is None or (before.status, before.reason) != (after.status, after.reason)


def _condition_to_report(resource: Resource) -> Condition | None:
    """Return the condition that an Event reports for an object, or None if it has none. That is Ready, unless
    a condition that warns takes its place, such as a False NamespaceAllowed or AddressesAvailable.
    """
    if isinstance(resource, Service):
        return _service_condition_to_report(resource)
    status = getattr(resource, "status", None)
    if not isinstance(status, Status):
        return None

    warning = status.condition(NAMESPACE_ALLOWED) or status.condition(PODS_IN_RANGE)
    if warning and warning.status == "False":
        return warning

    # These problems matter only once the object is ready. The last three exist only while they are False.
    if status.is_true("Ready"):
        availability = status.condition(ADDRESSES_AVAILABLE)
        if availability and availability.status == "False":
            return availability
        for type_ in (CALLER_RANGE, SERVICES_CONFIGURED, ADDRESS_KEPT):
            minor_problem = status.condition(type_)
            if minor_problem:
                return minor_problem
    return status.condition("Ready")


def _service_condition_to_report(service: Service) -> Condition | None:
    """Return the most important of juneau's conditions of a Service, as a Ready condition, or None."""
    reported = service.problem or service.condition(CALLER_ADDRESSES) or service.condition(NODE_PORTS)
    if reported is None:
        return None
    status: Any = "True" if reported.status == "True" else "False"
    return Condition(
        type="Ready", status=status, reason=reported.reason or "NotReady", message=reported.message
    )
