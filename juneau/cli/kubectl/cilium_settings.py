"""The settings of Cilium that break juneau, which `audit` finds in Cilium's ConfigMap.

The ConfigMap has the agent's options. Users set the values of Cilium's chart, so the advice names both.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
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
    "Cilium's BPF host routing bypasses juneau's nftables rules, so ordinary Pods' connections to served"
    " ClusterIPs time out. Unless node.encryption is required, they can also send into Subnets through the"
    " overlay's port",
    chart_value="bpf.hostLegacyRouting=true",
    option='enable-host-legacy-routing: "true"',
)


def check_cilium(cluster: Cluster) -> tuple[list[Fact], list[Finding]]:
    """Check Cilium's ConfigMap. Return report lines that say what was checked, and a finding for each setting
    to change. Without Cilium, both lists are empty.
    """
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

        config_map_title = f"ConfigMap {namespace_name}/{_CONFIG_MAP}"
        facts.append(("cilium", f"checked the settings in {config_map_title}"))
        options = config_map.get("data") or {}
        for conflict in _find_conflicts(options):
            findings.append(Finding(conflict.cause, _conflict_advice(conflict, options, config_map_title)))
    return facts, findings


def _conflict_advice(conflict: _Conflict, options: Mapping[str, str], config_map_title: str) -> str:
    """Return advice on changing the setting that causes `conflict`. `options` are Cilium's current ones."""
    change = f"set {conflict.chart_value} in Cilium's chart ({conflict.option} in {config_map_title})"
    advice = f"{change}, and restart its agents"
    # Only turning BPF host routing off needs more advice, because other features of Cilium depend on it.
    if conflict is not _BPF_HOST_ROUTING:
        return advice

    # The warning comes first, because the value alone would take the cluster network down.
    if features := " and ".join(_features_needing_bpf_host_routing(options)):
        advice = f"first turn off {features}, or Cilium's agents will not start. Then {advice}"
    return (
        f"{advice}. If you cannot, juneau's node.encryption=required closes the overlay's port, but ordinary"
        " Pods still reach neither served ClusterIPs nor load balancers of Vpcs"
    )


def _features_needing_bpf_host_routing(options: Mapping[str, str]) -> Iterator[str]:
    """Yield the features in use with which Cilium's agent refuses legacy host routing."""
    is_on = partial(_is_on, options)
    if is_on("enable-ipv4-big-tcp") or is_on("enable-ipv6-big-tcp"):
        yield "BIG TCP"
    if is_on("enable-bandwidth-manager") and is_on("enable-bbr") and not is_on("enable-bbr-hostns-only"):
        yield "BBR for Pods"
    if options.get("datapath-mode") in ("netkit", "netkit-l2"):
        yield "netkit (from Cilium 1.20 on)"


def _is_on(options: Mapping[str, str], name: str, default: str = "false") -> bool:
    return options.get(name, default).strip().lower() in ("true", "t", "1")


def _find_conflicts(options: Mapping[str, str]) -> Iterator[_Conflict]:
    """Yield each feature that Cilium's `options` turn on and that breaks juneau.

    It decides as the agent of Cilium 1.19 does, with that agent's defaults for missing options.
    """
    is_on = partial(_is_on, options)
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
