"""The reasons of the Events that report denied traffic. Nodes write them, and `kubectl juneau` reads them."""

from __future__ import annotations

from typing import Final

from juneau.model.netpol.semantics import Direction


def denial_reason(direction: Direction, *, audit: bool) -> str:
    """Return the Event's reason, such as `IngressDenied`, or `IngressWouldBeDenied` in audit mode."""
    outcome = "WouldBeDenied" if audit else "Denied"
    return direction.value.capitalize() + outcome


REASONS: Final = frozenset(
    denial_reason(direction, audit=audit) for direction in Direction for audit in (False, True)
)
