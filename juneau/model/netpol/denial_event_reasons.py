"""The reasons of the Events that report denied traffic. Nodes write them, and `kubectl juneau` reads them."""

from __future__ import annotations

from typing import Final

from juneau.model.netpol.semantics import Direction


def reason_of(direction: Direction, *, audit: bool) -> str:
    return f"{direction.value.capitalize()}{'WouldBeDenied' if audit else 'Denied'}"


REASONS: Final = frozenset(reason_of(each, audit=audit) for each in Direction for audit in (False, True))
