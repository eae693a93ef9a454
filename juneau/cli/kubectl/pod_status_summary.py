"""Summarizes the status of a Pod."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from juneau.control.api.discovery.table_row_formatter import values_at_path
from juneau.control.api.resources import Pod

_REASONS: Final = (
    '.conditions[?(@.type=="PodScheduled")].reason',
    ".initContainerStatuses[*].state.waiting.reason",
    ".containerStatuses[*].state.waiting.reason",
    ".containerStatuses[*].state.terminated.reason",
)


def state(pod: Pod) -> str:
    """Return the Pod's state in a few words, such as "ready", "terminating" or "ImagePullBackOff"."""
    if pod.is_deleted and not pod.has_ended:
        return "terminating"
    if pod.is_ready:
        return "ready"
    status = pod.status.model_dump(by_alias=True)
    reasons = (str(reason) for path in _REASONS for reason in values_at_path(status, path) if reason)
    others = _not_ready(pod, status) if pod.status.phase == "Running" else iter(())
    return next(reasons, "") or next(others, pod.status.phase)


def containers(pod: Pod) -> list[dict[str, Any]]:
    """Return the Pod's containers and native sidecars, as dictionaries with the API's field names."""
    spec = pod.spec.model_dump(by_alias=True)
    return [*spec["containers"], *(c for c in spec["initContainers"] if c.get("restartPolicy") == "Always")]


def _not_ready(pod: Pod, status: dict[str, Any]) -> Iterator[str]:
    found = {
        each["name"]: each
        for each in (*_list(status, "containerStatuses"), *_list(status, "initContainerStatuses"))
    }
    for container in containers(pod):
        name = container["name"]
        seen = found.get(name, {})
        if seen.get("started") is False and container.get("startupProbe"):
            yield f"container {name} has not passed its startup probe"
        elif seen.get("ready") is False and container.get("readinessProbe"):
            yield f"container {name} does not pass its readiness probe"
    ready = next((each for each in pod.status.conditions if each.type == "Ready"), None)
    if ready is None:
        yield "not ready"
    else:
        yield ready.message or ready.reason or "not ready"


def _list(status: dict[str, Any], field: str) -> list[dict[str, Any]]:
    return list(status.get(field) or ())
