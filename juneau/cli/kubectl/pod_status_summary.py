"""Summarizes the status of a Pod."""

from __future__ import annotations

from typing import Any, Final

from juneau.control.api.discovery.table_row_formatter import values_at_path
from juneau.control.api.resources import Pod

_REASON_PATHS: Final = (
    '.conditions[?(@.type=="PodScheduled")].reason',
    ".initContainerStatuses[*].state.waiting.reason",
    ".containerStatuses[*].state.waiting.reason",
    ".containerStatuses[*].state.terminated.reason",
)


def summarize_pod_state(pod: Pod) -> str:
    """Return the Pod's state in a few words, such as "ready", "terminating" or "ImagePullBackOff"."""
    if pod.is_deleted and not pod.has_ended:
        return "terminating"
    if pod.is_ready:
        return "ready"

    # The most specific reason is that of the scheduler or of a container, such as "ImagePullBackOff".
    status = pod.status.model_dump(by_alias=True)
    for path in _REASON_PATHS:
        for reason in values_at_path(status, path):
            if reason:
                return str(reason)
    if pod.status.phase == "Running":
        return _why_not_ready(pod, status)
    return pod.status.phase


def containers_and_sidecars(pod: Pod) -> list[dict[str, Any]]:
    """Return the Pod's containers and native sidecars, as dictionaries with the API's field names."""
    spec = pod.spec.model_dump(by_alias=True)
    sidecars = [
        container for container in spec["initContainers"] if container.get("restartPolicy") == "Always"
    ]
    return [*spec["containers"], *sidecars]


def _why_not_ready(pod: Pod, status: dict[str, Any]) -> str:
    """Return why a running Pod is not ready. `status` is its status, with the API's field names."""
    statuses = [*(status.get("containerStatuses") or ()), *(status.get("initContainerStatuses") or ())]
    status_by_name = {container_status["name"]: container_status for container_status in statuses}
    for container in containers_and_sidecars(pod):
        name = container["name"]
        container_status = status_by_name.get(name, {})
        if container_status.get("started") is False and container.get("startupProbe"):
            return f"container {name} has not passed its startup probe"
        if container_status.get("ready") is False and container.get("readinessProbe"):
            return f"container {name} does not pass its readiness probe"

    # No probe is at fault, so use what the kubelet says.
    for condition in pod.status.conditions:
        if condition.type == "Ready":
            return condition.message or condition.reason or "not ready"
    return "not ready"
