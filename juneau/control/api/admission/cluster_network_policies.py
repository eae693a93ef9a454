"""The validation that the CRD of ClusterNetworkPolicy does on a cluster, for a lab and `juneau validate`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sized
from ipaddress import ip_network
from typing import Final

from juneau.control.api.admission.network_policy_limits import check_selector
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.resources.cluster_network_policy import (
    ClusterEgressPeer,
    ClusterEgressRule,
    ClusterIngressRule,
    ClusterNetworkPolicy,
    ClusterPods,
    ClusterPort,
    ClusterProtocol,
)
from juneau.control.api.resources.meta import StrictModel
from juneau.model.netpol.cluster_policy import Action, Tier

_MAX_ITEMS: Final = 25
_LABEL: Final = "[a-zA-Z0-9]([-a-zA-Z0-9_]{0,61}[a-zA-Z0-9])?"
_DOMAIN_NAME: Final = re.compile(rf"(\*\.)?{_LABEL}(\.{_LABEL})+\.?")


def validate_cluster_network_policy(new: ClusterNetworkPolicy) -> Iterator[Refusal]:
    """Refuse what the CRD of ClusterNetworkPolicy refuses on a cluster."""
    spec = new.spec
    if spec.tier not in tuple(Tier):
        yield Refusal(f"spec.tier: {spec.tier!r} is unknown", "write Admin or Baseline")
    if not 0 <= spec.priority <= 1000:
        yield Refusal(f"spec.priority: {spec.priority} is not between 0 and 1000")
    yield from _check_peer("spec.subject", spec.subject)
    for direction, peers_field in (("ingress", "from"), ("egress", "to")):
        rules = getattr(spec, direction)
        if rules:  # a direction may have no rules
            yield from _check_length(f"spec.{direction}", rules)
        for number, rule in enumerate(rules):
            yield from _check_rule(f"spec.{direction}.{number}", peers_field, rule)


def _check_rule(
    field: str, peers_field: str, rule: ClusterIngressRule | ClusterEgressRule
) -> Iterator[Refusal]:
    """Validate the rule at the JSON path `field`. `peers_field` is "from" or "to"."""
    if rule.action not in tuple(Action):
        yield Refusal(f"{field}.action: {rule.action!r} is unknown", "write Accept, Deny or Pass")
    if len(rule.name) > 100:
        yield Refusal(f"{field}.name: has more than 100 characters")
    yield from _check_length(f"{field}.{peers_field}", rule.peers)
    yield from _check_length(f"{field}.protocols", rule.protocols)
    for index, peer in enumerate(rule.peers):
        yield from _check_peer(f"{field}.{peers_field}.{index}", peer)
    for index, protocol in enumerate(rule.protocols or ()):
        yield from _check_protocol(f"{field}.protocols.{index}", protocol)
    has_named_ports = any(entry.destination_named_port for entry in rule.protocols or ())
    if has_named_ports and not all(entry.namespaces or entry.pods for entry in rule.peers):
        yield Refusal(f"{field}: only Pods have a destinationNamedPort", "make two rules of it")


def _check_peer(field: str, peer: ClusterPods) -> Iterator[Refusal]:
    """Validate the subject or peer at the JSON path `field`."""
    yield from _check_exactly_one_field(field, peer)
    if peer.namespaces:
        yield from check_selector(f"{field}.namespaces", peer.namespaces)
    if peer.pods and peer.pods.pod_selector:
        yield from check_selector(f"{field}.pods.namespaceSelector", peer.pods.namespace_selector)
        yield from check_selector(f"{field}.pods.podSelector", peer.pods.pod_selector)
    elif peer.pods:
        yield Refusal(f"{field}.pods: needs a podSelector", "{} selects all Pods")
    if isinstance(peer, ClusterEgressPeer):
        yield from _check_non_pod_peer(field, peer)


def _check_non_pod_peer(field: str, peer: ClusterEgressPeer) -> Iterator[Refusal]:
    """Validate the `nodes`, `networks` and `domainNames` of the egress peer at the JSON path `field`."""
    if peer.nodes:
        yield from check_selector(f"{field}.nodes", peer.nodes)
    yield from _check_length(f"{field}.networks", peer.networks)
    yield from _check_length(f"{field}.domainNames", peer.domain_names)
    for text in peer.networks or ():
        if not _is_cidr(text):
            yield Refusal(
                f"{field}.networks: {text!r} is not a CIDR", "write 10.80.0.0/24, without host bits"
            )
    for text in peer.domain_names or ():
        if not _DOMAIN_NAME.fullmatch(text):
            yield Refusal(
                f"{field}.domainNames: {text!r} is not a name", "write example.com or *.example.com"
            )


def _is_cidr(text: str) -> bool:
    """Return whether `text` is a CIDR without host bits. `ip_network` alone would also accept a
    bare address.
    """
    try:
        return text.endswith(f"/{ip_network(text).prefixlen}")
    except ValueError:
        return False


def _check_protocol(field: str, protocol: ClusterProtocol) -> Iterator[Refusal]:
    """Validate the entry of a rule's `protocols` at the JSON path `field`."""
    yield from _check_exactly_one_field(field, protocol)
    for name in ("tcp", "udp", "sctp"):
        transport = getattr(protocol, name)
        if transport:
            # A missing destinationPort is checked like an empty one, which is refused.
            port = transport.destination_port or ClusterPort()
            yield from _check_port(f"{field}.{name}.destinationPort", port)


def _check_port(field: str, port: ClusterPort) -> Iterator[Refusal]:
    yield from _check_exactly_one_field(field, port)
    if port.number is not None and not 1 <= port.number <= 65535:
        yield Refusal(f"{field}.number: {port.number} is not between 1 and 65535")
    if port.range and not 1 <= port.range.start < port.range.end <= 65535:
        yield Refusal(f"{field}.range: needs 1 <= start < end <= 65535")


def _check_exactly_one_field(field: str, model: StrictModel) -> Iterator[Refusal]:
    """Refuse the object at the JSON path `field` unless exactly one of its fields is set."""
    if sum(value is not None for _, value in model) != 1:
        names = ", ".join(str(model_field.alias) for model_field in type(model).model_fields.values())
        yield Refusal(f"{field}: needs exactly one of {names}")


def _check_length(field: str, items: Sized | None) -> Iterator[Refusal]:
    if items is not None and not 1 <= len(items) <= _MAX_ITEMS:
        yield Refusal(f"{field}: has {len(items)} items", f"give it 1 to {_MAX_ITEMS}")
