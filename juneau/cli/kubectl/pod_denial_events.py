"""What `kubectl juneau describe pod` says about denied traffic: the Events of the Pod's node."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.cli.kubectl import pod_checks
from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.findings_report import Fact
from juneau.control.api.resources import Pod
from juneau.model.cluster import DEFAULT_SUBNET
from juneau.model.netpol.denial_event_reasons import REASONS

_MAX_LISTED_EVENTS: Final = 5


def denial_facts(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    """Yield the last five Events about traffic of the Pod that network policies have denied. They are report
    lines and not problems, because a denial may be intended.
    """
    if pod.subnet == DEFAULT_SUBNET:
        return
    events = [event for event in pod_checks.warning_events(cluster, pod) if event.get("reason") in REASONS]
    for event in events[-_MAX_LISTED_EVENTS:]:
        time_in_whole_seconds = event["eventTime"][: len("2000-01-01T00:00:00")]
        yield "event", f"{time_in_whole_seconds}Z {event['message']}"
