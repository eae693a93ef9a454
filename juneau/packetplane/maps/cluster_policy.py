"""Packs the rule table of ClusterNetworkPolicies into entries of the BPF maps. All functions are pure."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from ipaddress import IPv4Address

from juneau.model.netpol.cluster_policy import UNCERTAIN, port_number
from juneau.model.netpol.cluster_rule_table import PodRules, RuleTable
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf import abi_cluster_policy as layout
from juneau.packetplane.maps.map_entries import MapEntry


def of_table(table: RuleTable) -> Iterator[MapEntry]:
    for slot, rule in table.rules.items():
        name_rule = rule.domain_names.rule_id if rule.domain_names else 0
        value = layout.RULE.pack(name_rule, rule.id, layout.ACTIONS[rule.action])
        yield MapEntry(abi.CLUSTER_RULE_MAP, layout.RULE_KEY.pack(table.generation, slot), value)
    for kind, prefixes in ((layout.NETWORKS, table.networks), (layout.PORTS, table.ports)):
        # The longest prefixes are written first and deleted last. So a lookup in an incomplete table either
        # is right or finds nothing.
        for first, length in sorted(prefixes.listed, key=lambda prefix: -prefix[1]):
            key = layout.PREFIX_KEY.pack(
                layout.PREFIX_BITS + length, kind, table.generation, first.to_bytes(4)
            )
            yield MapEntry(abi.CLUSTER_PREFIX_MAP, key, _bits(prefixes.rules_containing(first, length)))


def of_address(
    table: RuleTable, subnet_id: int, address: IPv4Address, rules: PodRules, rank: int = 0
) -> Iterator[MapEntry]:
    """Yield the entries that say which rules match the Pod at `address`.

    There is one for each port of the Pod that a rule refers to by name. Another has the rules that may match,
    if some depend on labels that are not known. The entry for the address itself comes last. It lists the
    others, so that BPF notices a missing one. `rank` is the entries' precedence over others with the same
    key.
    """
    others = {port: PodRules(as_peer=each) for port, each in (rules.by_port or {}).items()}
    if rules.is_uncertain:
        others[UNCERTAIN, 0] = rules.including_uncertain
    for (protocol, port), value in (*others.items(), ((0, 0), rules)):
        named = array("I", [port_number(*each) for each in value.by_port or ()]).tobytes()
        key = layout.POD_KEY.pack(table.generation, subnet_id, address.packed, port.to_bytes(2), protocol)
        yield MapEntry(abi.CLUSTER_POD_MAP, key, layout.POD_VALUE.pack(_pod(table, value), named), rank)


def of_current(table: RuleTable, *, audit: bool) -> MapEntry:
    """Return the entry that makes BPF enforce the rules of `table`. It holds the table's generation, a hash
    of its policies that is part of the keys of the table's other entries.

    With `audit`, denied packets are only counted, and not dropped.
    """
    fallbacks = _bits(table.named_port_denials), _pod(table, table.missing)
    return MapEntry(
        abi.CLUSTER_POLICY_MAP, abi.u32(0), layout.POLICIES.pack(table.generation, audit, *fallbacks)
    )


def _pod(table: RuleTable, rules: PodRules) -> bytes:
    names = array("H", table.domain_name_slots(rules)).tobytes()
    return layout.POD.pack(
        _bits(rules.as_subject), _bits(rules.as_peer), names, rules.by_port is None, rules.is_uncertain
    )


def _bits(rules: int) -> bytes:
    return rules.to_bytes(layout.RULES.size, "little")
