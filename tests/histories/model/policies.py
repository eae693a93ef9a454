"""What NetworkPolicies and ClusterNetworkPolicies allow (docs/reference/network-policy.md)."""

from types import SimpleNamespace
from typing import NamedTuple

from tests.histories.model.addresses import ANYWHERE, inside
from tests.histories.model.config import Grade, Pod
from tests.histories.model.names import granting_names

KUBE_DNS = SimpleNamespace(namespace="kube-system", labels={"k8s-app": "kube-dns"}, is_ordinary=False)
"""What selectors see of a Subnet's DNS service."""
_PEERS = {"ingress": "from", "egress": "to"}
_ALL_PEERS = [{"ipBlock": {"cidr": ANYWHERE}}]
_FINAL_ACTIONS = {"Accept": Grade.MUST, "Deny": Grade.NEVER, "Uncertain": Grade.MAY}


class Peer(NamedTuple):
    """The other end of a flow, as rules see it. `port` is the server's, in both directions."""

    address: str
    port: int
    protocol: str
    pod: Pod | None = None
    before_dnat: tuple | None = None
    """The address and port that an `ipBlock` sees instead."""


def allows(config, pod, direction, peer):
    if pod.is_ordinary:
        return Grade.MUST

    action = tier_action(config, "Admin", pod, direction, peer)
    if action in _FINAL_ACTIONS:
        return _FINAL_ACTIONS[action]

    isolating = [spec for spec in _policies_of(config, pod) if direction.title() in spec["policyTypes"]]
    if isolating:
        rules = [rule for spec in isolating for rule in spec.get(direction, ())]
        return max((_rule_allows(rule, pod, direction, peer) for rule in rules), default=Grade.NEVER)

    return _FINAL_ACTIONS.get(tier_action(config, "Baseline", pod, direction, peer), Grade.MUST)


def allows_dns(config, pod):
    server = pod.address.rpartition(".")[0] + ".2"
    return allows(config, pod, "egress", Peer(server, 53, "udp", KUBE_DNS))


def admits_foreign_client(config, backend, client):
    """Apply a backend's Admin rules, as the client's node does, because the backend's node sees no Pod."""
    if tier_action(config, "Admin", backend, "ingress", client) == "Deny":
        return Grade.NEVER

    if backend.is_ordinary:  # nodes do not know its labels, so a Deny for other labels fails closed
        for policy in config.all("ClusterNetworkPolicy"):
            has_denial = any(rule["action"] == "Deny" for rule in policy.spec.get("ingress", ()))
            if policy.spec["tier"] == "Admin" and has_denial:
                return Grade.MAY
    return Grade.MUST


def is_selected(config, pod):
    return bool(_policies_of(config, pod) or _cluster_policies_of(config, pod))


def tier_action(config, tier, pod, direction, peer):
    """Return the action of the tier's first rule that matches, or "Uncertain" if that only may match."""
    for spec in _cluster_policies_of(config, pod):
        if spec["tier"] != tier:
            continue
        for rule in spec.get(direction, ()):
            match = max(_cluster_peer_matches(each, pod, peer) for each in rule[_PEERS[direction]])
            if match == Grade.NEVER:
                continue
            if match == Grade.MUST or rule["action"] == "Deny":  # a Deny fails closed
                return rule["action"]
            return "Uncertain"
    return "Pass"


def _policies_of(config, pod):
    near = [each.spec for each in config.all("NetworkPolicy") if each.namespace == pod.namespace]
    return [spec for spec in near if _has_labels(spec["podSelector"], pod.labels)]


def _cluster_policies_of(config, pod):
    ordered = sorted(config.all("ClusterNetworkPolicy"), key=lambda each: (each.spec["priority"], each.name))
    return [each.spec for each in ordered if _selects(each.spec["subject"]["pods"], pod)]


def _cluster_peer_matches(written, pod, peer):
    if "networks" in written:
        return Grade.MUST if inside(peer.address, *written["networks"]) else Grade.NEVER
    if "domainNames" in written:  # it depends on an earlier lookup
        return Grade.MAY if granting_names(pod.vpc, written["domainNames"], peer.address) else Grade.NEVER
    if peer.pod is None:
        return Grade.NEVER

    selectors = written["pods"]
    if peer.pod.is_ordinary and selectors["podSelector"]:  # nodes do not know its labels
        return Grade.MAY if _selects(selectors | {"podSelector": {}}, peer.pod) else Grade.NEVER
    return Grade.MUST if _selects(selectors, peer.pod) else Grade.NEVER


def _rule_allows(rule, pod, direction, peer):
    block_address, block_port = peer.before_dnat or (peer.address, peer.port)
    has_port = _has_port(rule, peer.port, peer.protocol)
    has_block_port = _has_port(rule, block_port, peer.protocol)

    for written in rule.get(_PEERS[direction], _ALL_PEERS):
        if block := written.get("ipBlock"):
            is_excepted = inside(block_address, *block.get("except", ()))
            matches = has_block_port and inside(block_address, block["cidr"]) and not is_excepted
        else:
            is_selectable = peer.pod is not None and not peer.pod.is_ordinary
            matches = has_port and is_selectable and _selects(written, peer.pod, pod.namespace)
        if matches:
            return Grade.MUST
    return Grade.NEVER


def _has_port(rule, port, protocol):
    return "ports" not in rule or {"protocol": protocol.upper(), "port": port} in rule["ports"]


def _selects(selectors, pod, own_namespace=None):
    if "namespaceSelector" in selectors:
        labels = {"kubernetes.io/metadata.name": pod.namespace}
        has_namespace = _has_labels(selectors["namespaceSelector"], labels)
    else:
        has_namespace = pod.namespace == own_namespace
    return has_namespace and _has_labels(selectors["podSelector"], pod.labels)


def _has_labels(selector, labels):
    return selector.get("matchLabels", {}).items() <= labels.items()
