"""The nftables rules for NATGateway egress: filtering and SNAT of packets with the source GATEWAY_SOURCE.

BPF has checked their destination. But kube-proxy may DNAT it afterwards, and the node may have addresses that
Kubernetes does not list. So the rules check again. They are installed before the first gateway exists.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from juneau.node.networking.host_link import EGRESS_SOURCES, GATEWAY_SOURCE, IFNAME, TABLE
from juneau.node.networking.nftables import Chain, Rules

COUNTERS: Final = (
    "gateway_to_node",
    "gateway_rewritten",
    "gateway_never",
    "gateway_invalid",
    "gateway_unasked",
)
NODES: Final = "gateway_nodes"


def rules(never: Iterable[IPv4Network], nodes: Iterable[IPv4Address] = (), *, relays: bool = False) -> Rules:
    """Return the rules, which block egress to the CIDRs in `never` and to the addresses of all `nodes`.

    With `relays`, they also filter the flows of egress addresses, which `egress_address_rules` SNATs.
    """
    to_node = []
    forwarded = []
    for source in (GATEWAY_SOURCE, EGRESS_SOURCES) if relays else (GATEWAY_SOURCE,):
        leaving = f"ip saddr {source} iifname {IFNAME}"
        to_node.append(_drop(leaving, "to_node"))
        forwarded += [
            _drop(f"{leaving} ct status dnat", "rewritten"),
            _drop(f"{leaving} ip daddr @gateway_never", "never"),
            _drop(f"{leaving} ip daddr @{NODES}", "never"),
            _drop(f"{leaving} oifname {IFNAME}", "never"),
            _drop(f"{leaving} ct state invalid,untracked", "invalid"),  # it would not be SNATed
            _drop(f"ip daddr {source} ct state new,invalid,untracked", "unasked"),
        ]

    # The kernel keeps the source port if it is free, so gateways stay out of the node's own range of ports.
    masquerade = f"ip saddr {GATEWAY_SOURCE} iifname {IFNAME} masquerade"
    chains = (
        Chain("gateway_input", "filter hook input priority filter", to_node),
        Chain("gateway_forward", "filter hook forward priority filter", forwarded),
        Chain("gateway_source", "nat hook postrouting priority srcnat - 1", [masquerade]),
    )
    return Rules(TABLE, chains, {NODES: frozenset(nodes)}, {"gateway_never": frozenset(never)}, COUNTERS)


def _drop(match: str, counter: str) -> str:
    return f"{match} counter name gateway_{counter} drop"
