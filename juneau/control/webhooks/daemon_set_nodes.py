"""Warns of a DaemonSet in a Subnet that includes nodes without juneau.

Kubernetes chooses a DaemonSet's nodes by its template, and so ignores the affinity that juneau adds to Pods.
"""

from __future__ import annotations

import json
from collections.abc import Hashable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from juneau.control.api.admission import Refusal
from juneau.control.api.graph import node_proofs
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation.node_placement import node_terms
from juneau.control.api.mutation.pod_subnet_and_dns import with_subnet
from juneau.control.api.resources import Node, Pod, PodSpec
from juneau.control.api.resources.core import NODE_READY, Taint
from juneau.control.store import paths
from juneau.control.store.api_requests import Connection
from juneau.control.store.interface import StoreError
from juneau.control.webhooks.fairness import Scheduler
from juneau.model.netpol.semantics import Requirement

_CONDITION_TAINTS: Final = "node.kubernetes.io/"
"""The prefix of the taints for a node's conditions. They pass, and DaemonSets tolerate most of them."""


async def warnings(
    objects: Objects, pod: Pod, connection: Connection | None, scheduler: Scheduler, tenant: Hashable
) -> list[Refusal]:
    """Return the warnings about the nodes of a DaemonSet. `pod` stands for its Pods."""
    if with_subnet(objects, pod).is_in_cluster_network:
        return []

    if _selects_ready_label(pod.spec):
        cause = f"it selects the label {NODE_READY}, so its Pod is deleted when a Node registers again"
        return [Refusal(cause, await _remedy(objects, connection))]

    for node in await scheduler.run(tenant, partial(_nodes_without_daemon, objects)):
        # One step for each node, because the tenant chooses the size of the affinity.
        if await scheduler.run(tenant, partial(includes, pod.spec, node)):
            cause = "it includes a node without juneau, where its Pod cannot join its Subnet"
            return [Refusal(cause, await _remedy(objects, connection))]
    return []


def includes(spec: PodSpec, node: Node) -> bool:
    """Return whether a DaemonSet with this template gets a Pod for `node`, while that is healthy."""
    if spec.node_name not in ("", node.name):
        return False
    if not spec.node_labels.items() <= node.metadata.labels.items():
        return False

    terms = node_terms(spec)
    if terms is not None and not any(_matches(term, node) for term in terms):
        return False

    tolerations = (spec.model_extra or {}).get("tolerations") or []
    for taint in node.spec.taints:
        repels = taint.effect != "PreferNoSchedule" and not taint.key.startswith(_CONDITION_TAINTS)
        if repels and not any(_tolerates(toleration, taint) for toleration in tolerations):
            return False
    return True


def _selects_ready_label(spec: PodSpec) -> bool:
    keys = set(spec.node_labels)
    for term in node_terms(spec) or ():
        keys.update(rule["key"] for rule in term.get("matchExpressions") or ())
    return NODE_READY in keys


def _nodes_without_daemon(objects: Objects) -> list[Node]:
    """Return the nodes without juneau, but not those whose daemon is only starting."""
    unproven = (node for node in objects.all(Node) if not node.has_proof)
    return [node for node in unproven if not node_proofs.daemons_on(objects, node)]


def _matches(term: Mapping[str, Any], node: Node) -> bool:
    results = [_holds(rule, node.metadata.labels) for rule in term.get("matchExpressions") or ()]
    results += [_holds(rule, {"metadata.name": node.name}) for rule in term.get("matchFields") or ()]
    return bool(results) and all(results)


def _holds(rule: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    key = rule["key"]
    operator = rule["operator"]
    values = tuple(rule.get("values") or ())
    if operator not in ("Gt", "Lt"):
        return Requirement(key, operator, values).holds(labels)

    try:
        excess = int(labels[key]) - int(values[0])
    except (LookupError, ValueError):
        return False
    return excess > 0 if operator == "Gt" else excess < 0


def _tolerates(toleration: Mapping[str, str], taint: Taint) -> bool:
    if toleration.get("key", "") not in ("", taint.key):
        return False
    if toleration.get("effect", "") not in ("", taint.effect):
        return False
    return toleration.get("operator") == "Exists" or toleration.get("value", "") == taint.value


async def _remedy(objects: Objects, connection: Connection | None) -> str:
    selector = None
    daemons = objects.pods_of_component(node_proofs.DAEMON)
    if daemons and connection is not None:
        # Cached Pods have no nodeSelector.
        with suppress(StoreError):
            daemon = await connection.request("GET", paths.item(Pod, daemons[-1].name, daemons[-1].namespace))
            selector = daemon["spec"].get("nodeSelector")

    shown = f", {json.dumps(selector)}" if selector else ""
    return f"give it the nodeSelector of juneau's node daemon{shown}, and no toleration that the daemon lacks"
