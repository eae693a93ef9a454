"""The nftables egress rules for workers: their ordinary sockets reach only destinations outside the node.

Their sockets are in the node's network namespace. nftables rejects packets of their users to the node itself,
to Pods of VPCs, and to the cloud's metadata service, which serves the node's credentials. The exception
is port 53 of the cluster DNS, which may be on the node.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from juneau.model import addressing
from juneau.node.networking import host_link, nftables
from juneau.node.workers import kernel_object_names
from juneau.supervision.config import FIRST_UID, UIDS

_DNS_SET: Final = "cluster_dns"
_INTERFACES: Final = ("lo", host_link.IFNAME, '"jv*"', '"jc*"')
"""The interfaces that lead to the node itself and to the Pods of VPCs."""
_METADATA: Final = (
    f"ip daddr {{ {', '.join(map(str, addressing.METADATA))} }}",
    "ip6 daddr { fd00:ec2::/32, fd20:ce::254 }",
)
"""The nftables matches for the clouds' metadata services, which serve the node's credentials. Workers may
reach only port 53 there, because some are DNS servers too.
"""


def rules(
    tap_name: str,
    tunnel_port: int,
    cluster_ips: IPv4Network | None = None,
    cluster_dns: Collection[IPv4Address] | None = None,
) -> nftables.Rules:
    """Return the egress rules for the workers of the packet plane whose TAP is `tap_name`.

    The rules also reject multicast, and UDP to `tunnel_port`, the port of the tunnels between nodes.

    `cluster_ips` is the Service CIDR of a lab, which workers may reach. It needs an exception, because in a
    lab these addresses are behind the packet plane's link, which is otherwise blocked.

    `cluster_dns` has the addresses of the cluster DNS, or is None while they are unknown. Then those of an
    earlier daemon stay, because its workers may still serve.

    Each rule names the workers' groups, so that packets without a socket, such as a kernel's RST, pass.
    """
    worker = f"meta skgid {FIRST_UID}-{FIRST_UID + UIDS - 1}"
    dns = "meta l4proto { tcp, udp } th dport 53 accept"
    allowed = [
        # NodeLocal DNSCache puts the address on the node, and turns conntrack off for it.
        f"oifname lo ip daddr @{_DNS_SET} {dns}",
        # kube-proxy may choose a backend with hostNetwork on this node.
        f"oifname lo meta l4proto {{ tcp, udp }} ct original ip daddr @{_DNS_SET}"
        " ct original proto-dst 53 accept",
    ]
    if cluster_ips:
        allowed.append(f"oifname {host_link.IFNAME} ip daddr {cluster_ips} accept")

    refused = [
        "ip daddr 224.0.0.0/4 reject",  # multicast would loop back to the node; `seccomp` prevents broadcast
        "ip6 daddr ff00::/8 reject",
        f"udp dport {tunnel_port} reject",
        *(f"oifname {name} reject" for name in _INTERFACES),
        *(f"{range_} {dns}" for range_ in _METADATA),
        *(f"{range_} reject" for range_ in _METADATA),
    ]
    # kube-proxy may DNAT a packet to another interface than the output hook sees.
    dropped = [f"oifname {name} drop" for name in _INTERFACES]
    chains = [
        nftables.Chain(hook, f"filter hook {hook} priority filter", [f"{worker} {rule}" for rule in each])
        for hook, each in (("output", allowed + refused), ("postrouting", allowed + dropped))
    ]

    if cluster_dns is None:
        return nftables.Rules(_table(tap_name), chains, declared={f"set {_DNS_SET}": "typeof ip daddr"})
    return nftables.Rules(_table(tap_name), chains, sets={_DNS_SET: cluster_dns})


def unprotect(tap_name: str) -> None:
    """Remove the workers' egress rules, if they exist. Raises PlaneError."""
    _table(tap_name).remove()


def _table(tap_name: str) -> nftables.Table:
    return nftables.Table("inet", f"juneau_{kernel_object_names.prefix(tap_name)}")
