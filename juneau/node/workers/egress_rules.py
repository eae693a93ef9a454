"""The nftables egress rules for workers: their ordinary sockets reach only destinations outside the node.

They reject packets to the node itself, to Pods of VPCs, and to the cloud's metadata service, which serves the
node's credentials. The exception is port 53 of the cluster DNS, which may be on the node.

A lab's workers use the node's network namespace, where `rules` recognises them by their group. On a cluster,
a worker is a Pod. `inside_pod` rejects the fixed destinations there, before any CNI plugin can redirect or
masquerade a packet. `for_pods` rejects the others on the node, after kube-proxy has chosen a backend.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from typing import Final

from juneau.model import addressing
from juneau.node.networking import host_link, nftables
from juneau.node.workers import kernel_object_names
from juneau.supervision.config import FIRST_UID, UIDS

_DNS_SET: Final = "cluster_dns"
_INTERFACES: Final = ("lo", host_link.IFNAME, '"jv*"', '"jc*"')
"""The interfaces that lead to the node itself and to the Pods of VPCs."""
_DNS: Final = "meta l4proto { tcp, udp } th dport 53"
_ICMPV6: Final = "meta l4proto 58"
"""The image has no /etc/protocols, which nft would need for the name."""
_IPV4_METADATA: Final = f"ip daddr {{ {', '.join(map(str, addressing.METADATA))} }}"
_METADATA: Final = (_IPV4_METADATA, "ip6 daddr { fd00:ec2::/32, fd20:ce::254 }")
"""The nftables matches for the clouds' metadata services, which serve the node's credentials. Workers may
reach only port 53 there, because some are DNS servers too.
"""
_TO_CLUSTER_DNS: Final = (
    # NodeLocal DNSCache puts the address on the node, and turns conntrack off for it.
    f"ip daddr @{_DNS_SET} {_DNS} accept",
    # kube-proxy may choose a backend with hostNetwork on this node.
    f"meta l4proto {{ tcp, udp }} ct original ip daddr @{_DNS_SET} ct original proto-dst 53 accept",
)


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
    allowed = [f"oifname lo {rule}" for rule in _TO_CLUSTER_DNS]
    if cluster_ips:
        allowed.append(f"oifname {host_link.IFNAME} ip daddr {cluster_ips} accept")

    refused = [*(f"oifname {name} reject" for name in _INTERFACES), *_to_fixed_destinations(tunnel_port)]
    # kube-proxy may DNAT a packet to another interface than the output hook sees.
    dropped = [f"oifname {name} drop" for name in _INTERFACES]
    chains = [
        nftables.Chain(hook, f"filter hook {hook} priority filter", [f"{worker} {rule}" for rule in each])
        for hook, each in (("output", allowed + refused), ("postrouting", allowed + dropped))
    ]

    if cluster_dns is None:
        return nftables.Rules(_table(tap_name), chains, declared={f"set {_DNS_SET}": "typeof ip daddr"})
    return nftables.Rules(_table(tap_name), chains, sets={_DNS_SET: cluster_dns})


def _to_fixed_destinations(tunnel_port: int) -> list[str]:
    return [
        "ip daddr 224.0.0.0/4 reject",  # multicast would loop back to the node; `seccomp` prevents broadcast
        "ip6 daddr ff00::/8 reject",
        f"udp dport {tunnel_port} reject",
        *(f"{range_} {_DNS} accept" for range_ in _METADATA),
        *(f"{range_} reject" for range_ in _METADATA),
    ]


def inside_pod(
    package: str, tunnel_port: int, identity_services: Collection[tuple[IPv4Address, int]]
) -> nftables.Rules:
    """Return the rules for the network namespace of a package's Pod. They apply to all of its containers."""
    allowed = [
        f"{_ICMPV6} accept",  # neighbour discovery uses multicast
        "tcp flags & (syn | ack) != syn accept",  # the kubelet may probe from a link-local address
        *(f"ip daddr {address} tcp dport {port} accept" for address, port in identity_services),
    ]
    chain = nftables.Chain(
        "output", "filter hook output priority filter", allowed + _to_fixed_destinations(tunnel_port)
    )
    return nftables.Rules(nftables.Table("inet", f"juneau_{package}"), [chain])


def for_pods(
    tap_name: str,
    pods: Collection[IPv4Address | IPv6Address],
    cluster_dns: Collection[IPv4Address],
    api_server: IPv4Address | None,
) -> nftables.Rules:
    """Return the node's rules for the workers' Pods, whose addresses are `pods`. `api_server` is the
    ClusterIP of the API server, which stays reachable even if it runs on this node.
    """
    others = ["ip saddr != @pods accept", "ip6 saddr != @pods6 accept", "ct state established,related accept"]
    to_node = [
        f"{_ICMPV6} accept",
        *_TO_CLUSTER_DNS,
        "ct original ip daddr @api_server accept",
        f"{_DNS} reject",
        # The rules inside the Pod pass only what its package was granted, and that may run on the node.
        f"{_IPV4_METADATA} accept",
        f"ct original {_IPV4_METADATA} accept",
        "reject",
    ]
    to_vpcs = [f"oifname {host_link.IFNAME} reject"]
    chains = [
        # IPVS takes the packets for Services at this hook, with a priority below 100.
        nftables.Chain("input", "filter hook input priority 150", others + to_node),
        nftables.Chain("forward", "filter hook forward priority filter", others + to_vpcs),
    ]
    sets = {
        "pods": [each for each in pods if isinstance(each, IPv4Address)],
        _DNS_SET: cluster_dns,
        "api_server": [api_server] if api_server else [],
    }
    ipv6_sets = {"pods6": [each for each in pods if isinstance(each, IPv6Address)]}
    return nftables.Rules(table_for_pods(tap_name), chains, sets, ipv6_sets=ipv6_sets)


def unprotect(tap_name: str) -> None:
    """Remove the workers' egress rules, if they exist. Raises PlaneError."""
    _table(tap_name).remove()
    table_for_pods(tap_name).remove()


def _table(tap_name: str) -> nftables.Table:
    return nftables.Table("inet", f"juneau_{kernel_object_names.prefix(tap_name)}")


def table_for_pods(tap_name: str) -> nftables.Table:
    return nftables.Table("inet", f"{_table(tap_name).name}_pods")
