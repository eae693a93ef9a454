"""What the controllers have reported about an object, followed to the object that has the cause."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from juneau.cli.kubectl import system_pods
from juneau.cli.kubectl.cluster_client import Cluster, Forbidden
from juneau.cli.kubectl.report import Finding
from juneau.control.api import resources as res
from juneau.control.api.resources import Resource
from juneau.control.api.resources.network_interface import NAMESPACE_ALLOWED

_OTHER: Final = re.compile(r"\b([A-Z]\w+) (\S+) (?:is not ready|has no number yet)")
"""In a message whose advice is `_SEE`."""
_SEE: Final = "see its conditions"
_MOST_STEPS: Final = 5


def not_ready(cluster: Cluster, resource: Resource, what: str = "") -> Iterator[Finding]:
    """Yield why an object is not ready. `what`: how that shows."""
    what, ready = what or f"{resource} is not ready", _ready(resource)
    if ready is None or is_outdated(resource):  # an older report may not be true any more
        yield from system_pods.waits_for_controller(cluster, f"the latest change of {resource} has no effect")
    elif ready.reason == "ReconcileFailed":  # its message is that of any error
        yield Finding(f"{what}: {ready.message}", system_pods.CONTROLLER_LOG)
    elif ready.status != "True":
        yield from_message(cluster, what, ready.message or ready.reason)


def is_outdated(resource: Resource) -> bool:
    """Kubernetes counts a deletion as a change, but controllers may not report about it."""
    ready = _ready(resource)
    is_older = ready is not None and ready.observed_generation < resource.metadata.generation
    return is_older and not resource.is_deleted


def from_message(cluster: Cluster, what: str, message: str) -> Finding:
    """`message`: as controllers write it: `cause: what to do`."""
    cause, _, advice = message.partition(": ")
    return followed(cluster, Finding(f"{what}: {cause}", advice))


def of_service(cluster: Cluster, service: res.Service, problem: res.CoreCondition) -> Finding:
    # Its message is `what happens: cause: what to do`.
    text = problem.message.replace(": ", ", because ", problem.reason == "AddressNotAllowed")
    return from_message(cluster, str(service), text)


def not_allowed(cluster: Cluster, interface: res.NetworkInterface, what: str) -> Iterator[Finding]:
    """Yield a finding if a running Pod is in a Subnet that its namespace may not use any more."""
    if (allowed := interface.status.condition(NAMESPACE_ALLOWED)) and allowed.status == "False":
        yield from_message(cluster, what, allowed.message)


def followed(cluster: Cluster, finding: Finding) -> Finding:
    """If a finding only refers to the conditions of another object, add what they say."""
    for _ in range(_MOST_STEPS):
        named = _OTHER.findall(finding.cause) if finding.advice == _SEE else []
        kind, name = named[-1] if named else ("", "")
        try:
            other = cluster.get(res.BY_KIND[kind], name) if kind in res.BY_KIND else None
        except Forbidden:
            return finding._replace(advice=f"ask an administrator about {kind} {name}")
        ready = _ready(other) if other and not is_outdated(other) else None
        if ready is None or ready.status == "True":
            break
        cause, _, advice = (ready.message or ready.reason).partition(": ")
        finding = Finding(f"{finding.cause}: {cause}", advice)
    return finding


def _ready(resource: Resource) -> res.Condition | None:
    status = getattr(resource, "status", None)
    return status.condition("Ready") if isinstance(status, res.Status) else None
