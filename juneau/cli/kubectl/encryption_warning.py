"""The warning of `audit` about nodes whose CNI plugin encrypts Pod traffic, but not our VXLAN overlay."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from juneau.cli.kubectl.cluster_client import Cluster, Forbidden
from juneau.cli.kubectl.findings_report import UNSEEN, Fact
from juneau.control.api.resources import DEFAULT_NAMESPACE
from juneau.node import VXLAN_NOT_ENCRYPTED

_MAX_NAMED_NODES: Final = 5
"""The most nodes that one warning names."""


def unencrypted_overlay_warnings(cluster: Cluster, required_on: Collection[str] = ()) -> Iterator[Fact]:
    """Yield a warning for the nodes whose daemons report in an Event that the overlay is not encrypted.

    This does not count as a problem, because the network between the nodes may itself be encrypted.
    The nodes in `required_on` encrypt by now, although their Events have not expired.
    """
    selector = f"--field-selector=reason={VXLAN_NOT_ENCRYPTED},involvedObject.kind=Node"
    try:
        events = cluster.items("events", f"--namespace={DEFAULT_NAMESPACE}", selector)
    except Forbidden as error:
        yield UNSEEN, f"encryption between nodes: {error}"
        return

    nodes_by_message: dict[str, set[str]] = {}
    for event in events:
        if event.get("reason") == VXLAN_NOT_ENCRYPTED and event["involvedObject"]["name"] not in required_on:
            nodes_by_message.setdefault(event["message"], set()).add(event["involvedObject"]["name"])
    for message, names in sorted(nodes_by_message.items()):
        more = f" and {len(names) - _MAX_NAMED_NODES} more nodes" if len(names) > _MAX_NAMED_NODES else ""
        yield "warning", f"on {', '.join(sorted(names)[:_MAX_NAMED_NODES])}{more}, {message}"
