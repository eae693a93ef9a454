"""What `audit` takes from Events: nodes on which juneau's CNI plugin fails, and the Pods deleted for that."""

from __future__ import annotations

from typing import Any, Final

from juneau.cli.kubectl.cluster_client import DAEMON, Cluster, Forbidden
from juneau.cli.kubectl.findings_report import UNSEEN, Fact, Finding
from juneau.control.api.mutation.address_check import POD_DELETED
from juneau.control.api.resources import GROUP
from juneau.node import CNI_BIN_DIR_WRONG, CNI_REMOVED, CNI_UNUSED

_MAX_NAMED_PODS: Final = 10


def check_cni_events(cluster: Cluster) -> tuple[list[Fact], list[Finding]]:
    """Return warnings about past failures of juneau's CNI plugin, and a finding for each node that has
    reported such a failure and whose daemon is still not ready.
    """
    try:
        node_events = _read_events(cluster, f"reportingComponent={GROUP}/node,involvedObject.kind=Node")
        pod_events = _read_events(cluster, f"reason={POD_DELETED}")
    except Forbidden as error:
        return [(UNSEEN, f"Events about the CNI plugin: {error}")], []

    latest_by_node = {
        event["involvedObject"]["name"]: event
        for event in node_events
        if event.get("reason") in (CNI_BIN_DIR_WRONG, CNI_REMOVED, CNI_UNUSED)
    }
    daemons = [pod for pod in cluster.system_pods(DAEMON) if not pod.is_deleted]
    unready_nodes = {pod.spec.node_name for pod in daemons if not pod.is_ready}

    facts: list[Fact] = []
    findings = []
    for node, event in sorted(latest_by_node.items()):
        text = f"node {node} has reported: {event['message']}"
        if node in unready_nodes:
            findings.append(Finding(text))
        elif event["reason"] == CNI_REMOVED:
            # The daemon is ready now, but whatever has removed juneau's CNI configuration may do so again.
            facts.append(("warning", text))

    deletions = [event["message"] for event in pod_events if event.get("reason") == POD_DELETED]
    facts += [("warning", message) for message in deletions[-_MAX_NAMED_PODS:]]
    if len(deletions) > _MAX_NAMED_PODS:
        command = f"kubectl get events -A --field-selector=reason={POD_DELETED}"
        facts.append(("warning", f"{len(deletions)} Pods were deleted in all (see {command})"))
    return facts, findings


def _read_events(cluster: Cluster, selector: str) -> list[dict[str, Any]]:
    """Return the selected Events that have a message, the oldest first."""
    events = cluster.items("events", "--all-namespaces", f"--field-selector={selector}")
    events.sort(key=lambda event: event.get("eventTime") or "")
    return [event for event in events if event.get("message")]
