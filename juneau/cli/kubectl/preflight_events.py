"""The warning of `audit` about an upgrade that has stopped because a node cannot pull `initImage`.

Helm deletes the Pods of a failed preflight, so only their Events remain.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.cli.kubectl.cluster_client import SYSTEM, Cluster, Forbidden
from juneau.cli.kubectl.findings_report import UNSEEN, Fact

_CONTAINER: Final = "spec.initContainers{init-image}"
"""The container of the chart's preflight.yaml, as the kubelet names it in an Event."""


def init_image_warnings(cluster: Cluster) -> Iterator[Fact]:
    """Yield one warning if Events show that a node could not run `initImage` before a recent upgrade.

    It is not a finding, because the running installation is not affected, and the image may be corrected by
    now.
    """
    try:
        events = cluster.items("events", f"--namespace={SYSTEM}", "--field-selector=type=Warning")
    except Forbidden as error:
        yield UNSEEN, f"Events of the last upgrade: {error}"
        return

    failures = [event for event in events if event.get("involvedObject", {}).get("fieldPath") == _CONTAINER]
    if failures:
        # The longest names the image and the cause; others say only `Error: ErrImagePull`.
        message = max((event.get("message", "") for event in failures), key=len)
        yield "warning", f"before a recent upgrade, a node could not run the chart's initImage: {message}"
