"""The nftables table and the ip rule that SNAT relayed flows to their egress address, or drop them.

They are the same on all nodes, so an address can move to a node whose daemon does not run. Everything here
blocks and works in the current network namespace: that of the node.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address
from typing import Final

from juneau.node.networking import ip_rules
from juneau.node.networking.host_link import EGRESS_SOURCES, IFNAME, failing
from juneau.node.networking.nftables import Chain, Rules, Table
from juneau.packetplane.bpf import abi

TABLE: Final = Table("ip", "juneau_egress")
COUNTERS: Final = ("egress_mismatch", "egress_foreign", "egress_no_flow")
_WITHOUT_TABLE: Final = ip_rules.Blackhole(EGRESS_SOURCES, abi.EGRESS_MARK)


def rules(sources: Mapping[IPv4Address, IPv4Address]) -> Rules:
    """Return the rules for at least one egress address. `sources` has the link-local source of each."""
    arriving = f"ip saddr {EGRESS_SOURCES} iifname {IFNAME}"
    unmark = f"{arriving} meta mark set 0"
    snat = [f"ip saddr {source} iifname {IFNAME} snat to {address}" for address, source in sources.items()]

    # Another program's SNAT may have come first, or conntrack may remember an earlier address of the source.
    relayed = f"ct direction original ct original ip saddr {EGRESS_SOURCES}"
    checks = [
        f"{relayed} ip saddr . ct original ip saddr @sources accept",
        f"{relayed} counter name egress_mismatch drop",
    ]

    # If an interface has no other address, the kernel picks this one for masquerading, and for the sockets of
    # the HTTP proxy and of workers. Root may still use it, as keepalived does.
    foreign = "ip saddr @addresses ct direction original oifname != lo"
    checks.append(f"{foreign} ct status snat counter name egress_foreign drop")
    checks.append(f"{foreign} meta skuid != 0 counter name egress_foreign drop")

    # After a failover, the node's own TCP would reset a server that sends before the Pod does.
    addresses = ", ".join(map(str, sorted(sources)))
    to_snat_port = f"ip daddr {{ {addresses} }} tcp dport >= 1024"  # SNAT uses no privileged port
    no_flow = f"{to_snat_port} tcp flags & syn == 0 ct state new,invalid counter name egress_no_flow drop"

    chains = (
        Chain("unmark", "filter hook prerouting priority raw - 10", [unmark]),
        Chain(
            "source",
            "nat hook postrouting priority srcnat - 2",
            [f"ip saddr != {EGRESS_SOURCES} accept", *snat],
        ),
        Chain("check_source", "filter hook postrouting priority srcnat + 10", checks),
        Chain("input", "filter hook input priority filter", [no_flow]),
    )
    return Rules(
        TABLE,
        chains,
        {"addresses": frozenset(sources)},
        counters=COUNTERS,
        pairs={"sources": sources.items()},
    )


def write(sources: Mapping[IPv4Address, IPv4Address]) -> None:
    """Write the table for these addresses, and the ip rule. Raises PlaneError."""
    with failing("add the ip rule for egress addresses"):
        _WITHOUT_TABLE.set(is_wanted=True)

    if sources:
        rules(sources).write()
    else:
        TABLE.remove()


def are_there(sources: Mapping[IPv4Address, IPv4Address]) -> bool:
    with failing("check the rules for egress addresses"):
        return _WITHOUT_TABLE.is_there() and rules(sources).are_there()


def remove() -> None:
    """Remove the table and the ip rule. BPF must relay nothing any more. Raises PlaneError."""
    with failing("remove the rules for egress addresses"):
        if TABLE.has_rules():
            TABLE.remove()
        _WITHOUT_TABLE.set(is_wanted=False)
