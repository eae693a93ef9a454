"""Decides which node owns each WireGuard key, and each address inside the encrypted overlay.

WireGuard gives an address to exactly one key. But the Node object of a dead machine may still name an address
that a live one now has. So each claim has a number, its turn, and the highest turn wins. A live node raises
its turn until it wins.

A daemon writes its claim into an annotation of its Node, as `PUBLIC_KEY TURN HELD_EGRESS_ADDRESSES…`, and so
also claims the Node's InternalIP. Daemons watch Nodes anyway, so this needs no new kind and no controller.
The one rule covers a reused InternalIP, a renamed node, and a dead holder of an egress address. The Node's
condition `Ready` would not do, because it changes only after most of a minute.

Admission lets only a node's own daemon set the annotation, also while encryption is off. It cannot check an
annotation that is older than its policy. So a daemon corrects the annotation of its Node, and `audit` names a
key on a Node without a daemon.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.base.backoff import Backoff

_KEY: Final = "[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]="
"""32 bytes in base64. `wg` refuses any other last character, and then configures no peer at all."""
_ANNOTATION: Final = re.compile(rf"({_KEY}) ([0-9]{{1,18}})((?: [0-9.]+)*)")
_RAISES: Final = Backoff(1.0, 30.0)


class Claim(NamedTuple):
    turn: int
    key: str
    """The public key."""
    address: IPv4Address
    """The node's InternalIP."""
    held: frozenset[IPv4Address] = frozenset()
    """The egress addresses that the node holds."""

    @property
    def annotation(self) -> str:
        return " ".join(map(str, (self.key, self.turn, *sorted(self.held))))

    @property
    def names(self) -> set[str | IPv4Address]:
        """All that only one node can own."""
        return {self.key, self.address, *self.held}


class Peer(NamedTuple):
    endpoint: IPv4Address
    addresses: frozenset[IPv4Address]
    """WireGuard's allowed IPs."""


def parse(annotation: str, internal_ip: str) -> Claim | None:
    """Return the claim of a Node, or None if it has no valid one."""
    found = _ANNOTATION.fullmatch(annotation)
    if not found:
        return None
    try:
        held = frozenset(map(IPv4Address, found[3].split()))
        return Claim(int(found[2]), found[1], IPv4Address(internal_ip), held)
    except ValueError:
        return None


def in_force(claims: Mapping[str, Claim], egress: Collection[IPv4Address], now: float) -> dict[str, Claim]:
    """Return the claims that count, each with only those held addresses that are in `egress`.

    A turn must not exceed `now`, the Unix time. With a fixed limit, the highest turn could never be beaten.
    """
    return {
        node: claim._replace(held=frozenset(each for each in claim.held if each in egress))
        for node, claim in claims.items()
        if claim.turn <= now
    }


def peers_of(own: Claim, others: Iterable[Claim]) -> dict[str, Peer]:
    """Return a node's peers by their keys. What the node itself has is never given to a peer."""
    peers = {}
    taken = own.names
    for claim in sorted(others, reverse=True):
        if claim.key not in taken and claim.address not in taken:
            peers[claim.key] = Peer(claim.address, (claim.held - taken) | {claim.address})
            taken |= claim.names
    return peers


def contested(claims: Mapping[str, Claim]) -> dict[str | IPv4Address, list[str]]:
    """Return each key and address that several Nodes claim, with their names, the highest turn first."""
    claimants = defaultdict(list)
    for node in sorted(claims, key=claims.__getitem__, reverse=True):
        for name in claims[node].names:
            claimants[name].append(node)
    return {name: nodes for name, nodes in claimants.items() if len(nodes) > 1}


class TurnChooser:
    """Raises a node's turn, with a backoff: two live holders of an address would do so for ever, and each new
    turn is sent to all nodes.
    """

    def __init__(self) -> None:
        self.retry_at: float | None = None
        """When `choose` will raise the turn that it has just left too low, or None if it has not."""
        self._turn = 0
        self._names: set[str | IPv4Address] = set()
        self._raised_at = 0.0
        self._delay_s = 0.0

    def choose(self, own: Claim, others: Iterable[Claim], now: float) -> Claim:
        """Return `own` with the turn to publish. `now` is a monotonic time."""
        self._turn = max(self._turn, own.turn)  # the cache may lack the latest write
        self.retry_at = None

        # A failover must not wait because of an earlier contest.
        if own.names != self._names or now > self._raised_at + 3 * _RAISES.longest_s:
            self._names = own.names
            self._delay_s = 0.0

        rival_turn = max((claim.turn for claim in others if claim.names & self._names), default=-1)
        if rival_turn >= self._turn:
            if now < self._raised_at + self._delay_s:
                self.retry_at = self._raised_at + self._delay_s
            else:
                self._turn = rival_turn + 1
                self._raised_at = now
                self._delay_s = _RAISES.after(self._delay_s)
        return own._replace(turn=self._turn)
