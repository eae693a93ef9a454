"""The names that a node answers itself, and the order in which it looks for one."""

from __future__ import annotations

import random
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.model.cluster import ClusterView, Vpc
from juneau.model.dns_answer_source import OriginKind
from juneau.services.built_in.dns.cluster_zone import Node, Zone, answer_from, soa_of
from juneau.services.built_in.dns.message import Answer, Rcode, Record, Type
from juneau.services.built_in.dns.private_reverse_zones import answer_reverse
from juneau.services.built_in.dns.private_zones import NamedEndpoint, PrivateNames

MAX_CHAIN: Final = 10
"""The most aliases (CNAME records) that are followed for one query. A longer chain gets SERVFAIL."""
_ARPA: Final = b"\4arpa\0"
_CLUSTER_ZONE: Final = OriginKind.CLUSTER_ZONE
"""The most frequent kind of origin, as a constant, because reading a member of an enum is slow on Python
3.11.
"""


class Alias(NamedTuple):
    """CNAME records from the requested name to `target`, a name that is not local."""

    records: tuple[Record, ...]
    target: bytes


class LocalNames:
    """Answers the names that need no upstream server, from one `ClusterView`, the node's copy of the
    cluster's objects. In all methods, `server` is the resolver's address in the client's Subnet.
    """

    def __init__(self, view: ClusterView, *, domain: str, ttl: int, serial: int, rng: random.Random) -> None:
        self.view = view
        self.zone = Zone(view, domain=domain, ttl=ttl, serial=serial, rng=rng)
        self.private = PrivateNames(view, serial=serial, rng=rng)

    def find(
        self, name: bytes, qtype: int, vpc: Vpc, server: IPv4Address | None
    ) -> tuple[OriginKind, Answer] | None:
        """Return the local answer for a name, with the kind of source that gave it. The order is: exact names
        of VpcEndpoints, the cluster zone, reverse zones, wildcards of VpcEndpoints, private zones.

        Return None if the name is not local. Until the node has loaded the cluster's objects, every name gets
        SERVFAIL.
        """
        if not self.view.synced:
            return OriginKind.NOT_SYNCED, Answer(Rcode.SERVFAIL)
        answer = self.private.of_endpoint(name, qtype, vpc)
        if answer:
            return OriginKind.VPC_ENDPOINT, answer
        if self.zone.contains(name):
            return _CLUSTER_ZONE, self.zone.answer(name, qtype, vpc, server)
        if name.endswith(_ARPA):
            answer = answer_reverse(self.zone, name, qtype, vpc)
            if answer:
                return OriginKind.REVERSE_ZONE, answer
        # After the cluster's zone, so that `*.local` matches neither Services nor a Pod's search list.
        answer = self.private.of_wildcard(name, qtype, vpc)
        if answer is not None:
            return OriginKind.VPC_ENDPOINT, answer
        answer = self.private.of_zone(name, qtype, vpc)
        if answer:
            return OriginKind.PRIVATE_ZONE, answer
        return None

    def of_aliased_service(
        self, name: bytes, qtype: int, address: IPv4Address | None, chain: tuple[Record, ...]
    ) -> Answer:
        """Return the answer for a name of the setting `aliases`. `address` is that of its service, or None if
        the service does not run in the client's Subnet. `chain` has the CNAME records that led to the name.
        """
        if address is None:
            # With the real address, the client would bypass the service that the operator has chosen.
            return Answer(Rcode.SERVFAIL)
        ttl = self.zone.ttl
        node: Node = {Type.A: [Record(name, Type.A, ttl, address.packed)]}
        answer = answer_from(node, name, qtype, soa_of(name, self.zone.serial, ttl))
        return answer._replace(answers=chain + answer.answers)

    def endpoint_of(self, name: bytes, vpc: Vpc) -> NamedEndpoint | None:
        """Return the VpcEndpoint that has the name, even if it is not accepted, or None. A wildcard counts
        only outside the cluster zone, and if no private zone has a more specific match.
        """
        return self.private.endpoint_of(name, vpc, with_wildcards=not self.zone.contains(name))

    def follow(self, name: bytes, qtype: int, vpc: Vpc, server: IPv4Address | None) -> Answer | Alias | None:
        """Return the local answer for a name, and follow aliases as long as their targets are local.

        Return an `Alias` if the chain leads to a name that is not local, and None if `name` itself is not.
        """
        chain: tuple[Record, ...] = ()
        while (found := self.find(name, qtype, vpc, server)) is not None:
            answer = found[1]
            if answer.answers and len(chain) == MAX_CHAIN:
                return Answer(Rcode.SERVFAIL)
            if chain:
                answer = answer._replace(answers=chain + answer.answers)
            if not found[1].answers or answer.answers[-1].rtype != Type.CNAME or qtype == Type.CNAME:
                return answer
            chain = answer.answers
            name = answer.answers[-1].data
            if any(record.owner == name for record in chain):
                return answer  # a loop of aliases: return each once
        return Alias(chain, name) if chain else None
