"""The settings of Cilium that break juneau, which `audit` finds in Cilium's ConfigMap.

The ConfigMap has the agent's options. Users set the values of Cilium's chart, so the advice names both.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from juneau.cli.kubectl.cluster_client import Cluster, Forbidden
from juneau.cli.kubectl.findings_report import UNSEEN, Fact, Finding
from juneau.control.api.resources import Namespace

_CONFIG_MAP: Final = "cilium-config"


class _Conflict(NamedTuple):
    cause: str
    chart_value: str
    option: str


_EXCLUSIVE_CNI: Final = _Conflict(
    "Cilium removes other CNI configurations, so Pods of Vpcs can start in the cluster network",
    chart_value="cni.exclusive=false",
    option='cni-exclusive: "false"',
)
_SOCKET_BALANCING: Final = _Conflict(
    "Cilium's socket load balancer translates ClusterIPs inside Pods of Vpcs, so spec.apiServer fails",
    chart_value="socketLB.hostNamespaceOnly=true",
    option='bpf-lb-sock-hostns-only: "true"',
)
_BPF_HOST_ROUTING: Final = _Conflict(
    "Cilium's BPF host routing bypasses juneau's nftables rules, so ordinary Pods can send into Subnets"
    " through the overlay's port, and their connections to served ClusterIPs time out",
    chart_value="bpf.hostLegacyRouting=true",
    option='enable-host-legacy-routing: "true"',
)


def find(cluster: Cluster) -> tuple[list[Fact], list[Finding]]:
    """Return what was checked, and a finding for each setting to change. Without Cilium, both are empty."""
    selector = f"--field-selector=metadata.name={_CONFIG_MAP}"
    try:
        config_maps = cluster.items("configmaps", "--all-namespaces", selector)
    except Forbidden as error:
        return [(UNSEEN, f"Cilium's settings, if the cluster has Cilium: {error}")], []

    facts: list[Fact] = []
    findings = []
    for config_map in config_maps:
        namespace_name = config_map["metadata"]["namespace"]
        namespace = cluster.get(Namespace, namespace_name)
        if namespace and namespace.is_confined:
            continue  # a tenant may give its own ConfigMap this name

        place = f"ConfigMap {namespace_name}/{_CONFIG_MAP}"
        facts.append(("cilium", f"checked the settings in {place}"))
        for cause, chart_value, option in _conflicts(config_map.get("data") or {}):
            advice = f"set {chart_value} in Cilium's chart ({option} in {place}), and restart its agents"
            findings.append(Finding(cause, advice))
    return facts, findings


def _conflicts(options: Mapping[str, str]) -> Iterator[_Conflict]:
    """Decide as the agent of Cilium 1.19 does, with its defaults for missing options."""

    def is_on(name: str, default: str = "false") -> bool:
        return options.get(name, default).strip().lower() in ("true", "t", "1")

    if is_on("cni-exclusive"):
        yield _EXCLUSIVE_CNI

    # Older versions of Cilium say "strict".
    replaces_kube_proxy = is_on("kube-proxy-replacement") or options.get("kube-proxy-replacement") == "strict"
    balances_sockets = replaces_kube_proxy or is_on("bpf-lb-sock")
    if balances_sockets and not is_on("bpf-lb-sock-hostns-only"):
        yield _SOCKET_BALANCING

    # No option turns BPF host routing on. Cilium uses it unless kube-proxy or masquerading needs netfilter.
    masquerades = any(
        is_on(f"enable-{family}", default="true") and is_on(f"enable-{family}-masquerade", default="true")
        for family in ("ipv4", "ipv6")
    )
    masquerades_with_iptables = masquerades and not is_on("enable-bpf-masquerade")
    if replaces_kube_proxy and not masquerades_with_iptables and not is_on("enable-host-legacy-routing"):
        yield _BPF_HOST_ROUTING
