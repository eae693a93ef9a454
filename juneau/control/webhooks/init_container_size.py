"""Lowers the CPU and memory of juneau's init containers, which begin with those of the Pod's first container.

Kubernetes cannot resize an init container, and charges a Pod at least what that requests. So a large one
would keep the Pod's old size after a resize. For the same reason, it must not get a LimitRange's default of
another resource, such as GPUs, which may be more than the Pod asks for.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from juneau.control.api.resources import Pod
from juneau.control.api.resources.quantities import parse_quantity
from juneau.control.store.api_requests import Connection
from juneau.control.store.interface import StoreError

log = logging.getLogger(__name__)

_REQUESTS: Final = {"cpu": "10m", "memory": "16Mi"}
"""The cap on the init container's request for CPU or memory, if it has no limit for that resource. A
LimitRange's minimum may raise the cap.
"""
_LIMITS: Final = {"cpu": "100m", "memory": "32Mi"}
"""The cap on the init container's limit for CPU or memory, unless a LimitRange's minimum is higher. It is
enough to start a shell without delay. It caps the request too, which keeps the Pod's QoS class.
"""


async def lowered(connection: Connection, pod: Pod, given: Pod, deadline: float) -> Pod:
    """Return `pod` with lower CPU and memory for the init containers that juneau has added to `given`. Return
    it unchanged if these have no requests or limits, or if the namespace's LimitRanges cannot be read by
    `deadline`, in the loop's time.
    """
    given_names = {container.name for container in given.spec.init_containers}
    added = [container for container in pod.spec.init_containers if container.name not in given_names]

    # All of them begin with the same amounts.
    resources = (added[0].model_extra or {}).get("resources") if added else None
    if not resources:
        return pod

    try:
        async with asyncio.timeout_at(deadline):
            path = f"/api/v1/namespaces/{pod.namespace}/limitranges"
            found = await connection.request("GET", path, query={"resourceVersion": "0"})
        rules = [rule for each in found["items"] for rule in each["spec"].get("limits") or ()]
        rules = [rule for rule in rules if rule["type"] == "Container"]
        capped = _capped(resources, [rule.get("min", {}) for rule in rules])
        small = {"resources": _without_defaults(capped, pod, rules)}
    except (StoreError, TimeoutError, ValueError) as error:
        log.warning("%s: its init container stays as large as its first: %s", pod, str(error) or "timed out")
        return pod

    containers = [
        each.model_copy(update=small) if each in added else each for each in pod.spec.init_containers
    ]
    return pod.model_copy(update={"spec": pod.spec.model_copy(update={"init_containers": containers})})


def _without_defaults(resources: dict[str, Any], pod: Pod, rules: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the init container's `resources`, completed with the amounts of the Pod's first container for
    each missing resource to which one of the LimitRange `rules` would give a default.

    The LimitRange has admitted those amounts.
    """
    own = (pod.spec.containers[0].model_extra or {}).get("resources") or {}
    defaulted = {
        name for rule in rules for key in ("default", "defaultRequest") for name in rule.get(key, ())
    }
    result = dict(resources)
    for bound in ("requests", "limits"):
        amounts = {name: amount for name, amount in own.get(bound, {}).items() if name in defaulted}
        if amounts:
            result[bound] = amounts | resources.get(bound, {})
    return result


def _capped(resources: dict[str, Any], minimums: list[dict[str, str]]) -> dict[str, Any]:
    """Return `resources` with CPU and memory lowered to their caps, but not below any of `minimums`.

    Request and limit share one cap. That never raises their ratio, which a LimitRange may restrict.
    """
    capped = {bound: dict(amounts) for bound, amounts in resources.items()}
    for name in _LIMITS:
        needed = _LIMITS[name] if name in resources.get("limits", ()) else _REQUESTS[name]
        cap = max([needed, *(each[name] for each in minimums if name in each)], key=parse_quantity)
        for amounts in capped.values():
            if name in amounts:
                amounts[name] = min(amounts[name], cap, key=parse_quantity)
    return capped
