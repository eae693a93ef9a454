"""Decides whether a node has juneau. One without it would start a Subnet's Pod in the cluster network.

A label cannot tell, because a node pool may give it to a machine on which juneau has never run. So the daemon
writes a proof into its Node, which holds for no other Node and no other boot (decision 0098).
"""

from __future__ import annotations

from typing import Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import ANNOTATION, Node, Pod
from juneau.control.api.resources.core import NODE_READY

DAEMON: Final = "juneau-node"
_WEBHOOK: Final = "juneau-webhook"
_KNOWS_PROOFS: Final = f"{ANNOTATION}node-proofs"
"""A label of juneau's own Pods, which those of releases before 0.7.0 lack."""


def has_juneau(objects: Objects, node: Node) -> bool:
    """Return whether juneau's daemon has become ready on the node, so that Pods of Subnets may
    start there.
    """
    if node.has_proof:
        return True

    # Daemons of releases before 0.7.0 write no proof into their Node. Until an upgrade has replaced such a
    # daemon, the Node's label is the only evidence.
    if node.metadata.labels.get(NODE_READY) != "true":
        return False
    return any(_predates_proofs(pod) and pod.status.phase == "Running" for pod in daemons_on(objects, node))


def daemons_on(objects: Objects, node: Node) -> list[Pod]:
    return [pod for pod in objects.pods_on(node.name) if pod.component == DAEMON]


def nodes_with_earlier_daemon(objects: Objects) -> list[str]:
    """Return the names of the nodes that have a daemon of a release before 0.7.0, in sorted order."""
    running = (pod for pod in objects.pods_of_component(DAEMON) if pod.status.phase == "Running")
    return sorted({pod.spec.node_name for pod in running if _predates_proofs(pod)})


def has_earlier_webhook(objects: Objects) -> bool:
    """Return whether a webhook of a release before 0.7.0 may get reviews, as in an upgrade or a rollback."""
    for pod in objects.pods_of_component(_WEBHOOK):
        # On a node that is down, a deleted Pod stays for as long as its Node.
        is_gone = pod.has_ended or (pod.is_deleted and not pod.is_ready)
        if _predates_proofs(pod) and not is_gone:
            return True
    return False


def _predates_proofs(pod: Pod) -> bool:
    """Return whether one of juneau's own Pods is of a release before 0.7.0, which lacks this label."""
    return _KNOWS_PROOFS not in pod.metadata.labels
