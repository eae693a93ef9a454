"""Writes the domain patterns of each egress rule, from ClusterNetworkPolicies and NATGateways, into a BPF
map.

An address that a DNS answer has opened (a grant), and a flow to it, are valid only while their pattern is in
that map.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from juneau.model.cluster import ClusterView
from juneau.model.name_grants import (
    EVERY_VPC,
    GatewayNames,
    NameRules,
    PolicyNames,
    pattern_check,
    pattern_id,
)
from juneau.node import charged
from juneau.node.features.base import Feature
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane.bpf import abi, abi_name_grants
from juneau.packetplane.maps.map_entries import MapEntry

_Key: TypeAlias = tuple[type[NameRules], str]


class NamePatterns(Feature[_Key]):
    triggers = (PolicyNames, GatewayNames)
    is_preemptible = True

    def keys(self, view: ClusterView, item: NameRules) -> Iterator[_Key]:
        yield type(item), item.name

    def tenant(self, view: ClusterView, key: _Key) -> str:
        kind, name = key
        return charged.tenant(view, view.all(kind).get(name))

    def entries(self, cluster: Lookup, key: _Key) -> Iterator[MapEntry]:
        found = cluster.find(*key)
        if found is None or not (found.vpc == EVERY_VPC or cluster.used_vpc(found.vpc)):
            return
        for rule in found.rules:
            for pattern in rule.patterns:
                at = abi_name_grants.PATTERN_KEY.pack(rule.rule_id, pattern_id(pattern))
                yield MapEntry(abi.NAME_PATTERN_MAP, at, abi.u32(pattern_check(pattern)))
