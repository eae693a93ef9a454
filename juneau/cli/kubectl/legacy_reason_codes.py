"""Recovers reason codes from the messages of the 0.1.0 releases, which wrote no codes.

Nodes of those releases still run during an upgrade, and the statuses that they wrote stay stored until the
next change. The patterns here describe the old messages, so they do not change when a message is reworded.
"""

from __future__ import annotations

import re
from typing import Final

from juneau.control.api.resources import BY_KIND, Key
from juneau.model.dns_answer_source import DnsOrigin, OriginKind

_AWAITED_OBJECT: Final = re.compile(r"\b([A-Z]\w+) (\S+) (?:is not ready|has no number yet)")
_ORIGIN_PATTERNS: Final = {
    OriginKind.NOT_SYNCED: "none: this node has not read all objects",
    OriginKind.VPC_ENDPOINT: "VpcEndpoint ",
    OriginKind.CLUSTER_ZONE: "the cluster's",
    OriginKind.REVERSE_ZONE: "private reverse zone",
    OriginKind.PRIVATE_ZONE: r"DNSZone ([^\s,]+)",
    OriginKind.TOO_MANY_QUERIES: "refused: too many queries",
    OriginKind.NO_UPSTREAM: ".* has no upstream server",
}


def parse_awaited_key(message: str) -> Key | None:
    """Return the key of the object that a dropping route waits for, or None if its status `message` names
    none. That is the last `KIND NAME` that precedes "is not ready" or "has no number yet" in a message that
    ends with ": see its conditions".
    """
    if not message.endswith(": see its conditions"):
        return None
    awaited_objects = _AWAITED_OBJECT.findall(message)
    if not awaited_objects:
        return None
    kind, name = awaited_objects[-1]
    return Key(kind, name) if kind in BY_KIND else None


def parse_dns_origins(source: str) -> list[DnsOrigin]:
    """Parse `source`, the text in which a node says where a DNS answer came from, such as "DNSZone shop".
    Return the origin of the queried name and, if that is an alias, then the origin of its target.
    """
    return [_parse_dns_origin(text) for text in re.split(r"; for \S+: ", source, maxsplit=1)]


def _parse_dns_origin(text: str) -> DnsOrigin:
    """Return the origin that `text` describes. Any text that matches no known pattern is taken for an
    upstream server. Only the pattern for a DNSZone has a group, which is the zone's name.
    """
    for kind, pattern in _ORIGIN_PATTERNS.items():
        match = re.match(pattern, text)
        if match:
            return DnsOrigin(kind, text, *match.groups())
    return DnsOrigin(OriginKind.UPSTREAM, text)
