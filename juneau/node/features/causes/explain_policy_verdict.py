"""Which NetworkPolicies and ClusterNetworkPolicies allow or deny a packet."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from juneau.control.api.resources import Key
from juneau.model.caller_addresses import is_of_pod
from juneau.model.ids import Protocol
from juneau.model.netpol.cluster_policy import Action, ClusterPolicy, ClusterRule, Tier
from juneau.model.netpol.cluster_rule_table import PodRules, RuleTable, cached_rule_table
from juneau.model.netpol.peer_classes import peer_key_of
from juneau.model.netpol.rule_set_compiler import RuleSets
from juneau.model.netpol.semantics import Direction, Policy, PolicyFlow, PolicyPod
from juneau.model.netpol.suggested_rule import ALSO_ADMITS, format_ingress_rule
from juneau.node.features.causes import WRONG_MAPS, Cause, Reason
from juneau.node.features.causes.destination_pods import receivers_of
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket

_LISTED: Final = 5


class _Verdict(NamedTuple):
    direction: Direction
    pod: PolicyPod
    call: PolicyFlow
    is_allowed: bool
    problem: str = ""
    """A text that says which policy quota is exceeded, so that the Pod's traffic is denied, or "" if none is.
    """
    rule: ClusterRule | None = None
    """The rule of a ClusterNetworkPolicy that has decided, or None if none has."""


def listed(policies: Sequence[Policy]) -> str:
    """Format the policies' names for a message, such as "NetworkPolicy a, b". After five names, it only says
    how many more there are. All must be in one namespace.
    """
    more = f" and {len(policies) - _LISTED} more" if len(policies) > _LISTED else ""
    return f"NetworkPolicy {', '.join(policy.name for policy in policies[:_LISTED])}{more}"


def path(rule_sets: RuleSets, packet: TracedPacket, *, audit: bool) -> Iterator[Step]:
    examples = {(each.direction, each.is_allowed): each for each in _verdicts(rule_sets, packet)}
    for direction, pod, call, is_allowed, _, rule in examples.values():  # a Service has many backends
        stage = Stage.SENDER if direction is Direction.EGRESS else Stage.RECEIVER
        start = f"{direction} of {_key(pod)}"
        if rule and is_allowed:
            yield Step(stage, f"{start}: accepted by {rule.title}")
        elif is_allowed:
            allowing = rule_sets.allowing_policies(pod, direction, call)
            if allowing:
                yield Step(stage, f"{start}: allowed by {listed(allowing)}")
        elif audit and pod.name:
            denying = rule.title if rule else listed(rule_sets.isolating_policies(pod, direction))
            yield Step(stage, f"{start}: {denying} would deny it, but this node only audits")


def cause(rule_sets: RuleSets, packet: TracedPacket) -> Cause | None:
    denied = next((each for each in _verdicts(rule_sets, packet) if not each.is_allowed), None)
    if denied is None:
        return None
    if denied.rule and denied.pod.name:
        return _denied_by_rule(rule_sets, packet, denied, denied.rule)
    return _isolated(rule_sets, packet, denied)


def _denied_by_rule(rule_sets: RuleSets, packet: TracedPacket, denied: _Verdict, rule: ClusterRule) -> Cause:
    table = _table(packet)
    side = f"{denied.direction} of {_key(denied.pod)}"
    advice = "the cluster's operator can put an Accept or Pass rule before it"
    if rule.direction is not denied.direction:
        side = f"ingress of the backend {packet.predicted.backend}"
    elif table.tier_of(rule) is Tier.BASELINE:
        advice = "allow it in a NetworkPolicy, which takes precedence over the Baseline tier"
    elif (
        packet.route
        and packet.route.via == "natGateway"
        and table.domain_name_slots(_rules(rule_sets, table, denied.pod))
    ):
        advice += "; domainNames match an address only after the Vpc's DNS has answered with it"
    reason = Reason.ISOLATED if denied.direction is Direction.INGRESS else Reason.OTHER
    return Cause(f"{side} is denied by {rule.title}", advice, reason)


def _isolated(rule_sets: RuleSets, packet: TracedPacket, denied: _Verdict) -> Cause:
    direction, pod, call, _, problem, _ = denied
    if not pod.name:
        text = f"this node lacks the labels of the Pod at {pod.address}, so it denies all its traffic"
        return Cause(text, "juneau get networkinterfaces -A: the Pod needs one")
    isolating = rule_sets.isolating_policies(pod, direction)
    if problem and (call.peer is None or rule_sets.allowing_policies(pod, direction, call)):
        text = f"{_key(pod)} is isolated for {direction}, and enforcement fails closed: {problem}"
        return Cause(text, "use fewer ports, exceptions or selectors")
    if not isolating or rule_sets.allowing_policies(pod, direction, call):
        return WRONG_MAPS
    text = f"{_key(pod)} is isolated for {direction} by {listed(isolating)}, and no rule allows this packet"
    reason = Reason.ISOLATED if direction is Direction.INGRESS else Reason.OTHER
    return Cause(text, _how_to_allow(packet, direction, call, isolating), reason)


def _how_to_allow(
    packet: TracedPacket, direction: Direction, call: PolicyFlow, isolating: Sequence[Policy]
) -> str:
    """Return the advice for a packet that no rule of the `isolating` policies allows."""
    large = next((policy for policy in isolating if policy.body.problem), None)
    if large:
        return f"look at NetworkPolicy {large.name}: {large.body.problem}"
    if call.peer is not None and call.peer.labels is None:
        return f"wait until juneau's controller has copied the labels of {_key(call.peer)}"
    caller_range = packet.view.vpcs[packet.pod.vpc].caller_range
    if direction is Direction.INGRESS and caller_range and call.address in caller_range:
        rule = format_ingress_rule(
            caller_range, [{"port": call.port, "protocol": Protocol(call.protocol).name}]
        )
        return f"add the ingress rule {rule}: that is the caller range of Vpc {packet.pod.vpc}"
    target = receivers_of(packet).service or packet.routed_pod
    is_snat = direction is Direction.INGRESS and call.address == _snat_address(packet)
    subnet = packet.view.subnet_at(target.vpc, call.address) if is_snat and target else None
    if subnet:
        rule = format_ingress_rule(
            subnet.cidr, [{"port": call.port, "protocol": Protocol(call.protocol).name}]
        )
        why = "the client is SNATed into natSourceSubnet, and matches no selector"
        return f"add the ingress rule {rule} ({ALSO_ADMITS}): {why}"
    peer = f"{'to' if direction is Direction.EGRESS else 'from'} {call.address}"
    wanted = f"{peer} with port {call.port}" if call.port else f"{peer} without ports"
    return f"add an {direction} rule that allows packets {wanted}"


def _verdicts(rule_sets: RuleSets, packet: TracedPacket) -> Iterator[_Verdict]:
    """Yield the policy verdicts (allow or deny) that this node's BPF programs give the packet. If this node
    does not drop it, also yield the ingress verdicts for receiving Pods on other nodes, computed from the
    policies.
    """
    for verdict in packet.predicted.verdicts:
        pod = rule_sets.local_pod(verdict.ifindex)
        if pod:
            peer = rule_sets.example_pod(verdict.ifindex, verdict.peer_class)
            call = PolicyFlow(verdict.peer, peer, verdict.proto, verdict.port, verdict.class_port)
            problem = rule_sets.problem(verdict.ifindex, verdict.direction, remote=True)
            rule = _table(packet).by_id.get(verdict.cluster_rule)
            yield _Verdict(verdict.direction, pod, call, verdict.allowed, problem, rule)
    if not packet.predicted.counter.is_drop:
        yield from _elsewhere(rule_sets, packet)


def _elsewhere(rule_sets: RuleSets, packet: TracedPacket) -> Iterator[_Verdict]:
    view = packet.view
    sender = packet.pod
    probe = packet.probe
    of_node = (each for each in packet.predicted.caller_addresses if not is_of_pod(each))
    source = next(of_node, None) or _snat_address(packet) or probe.src
    caller = rule_sets.peer(peer_key_of(packet.subnet.vni, sender.ip)) if source == sender.ip else None
    for receiver, port in receivers_of(packet).pods:
        subnet = view.subnet(receiver.subnet) if view.is_elsewhere(receiver) else None
        pod = rule_sets.peer(peer_key_of(subnet.vni, receiver.ip)) if subnet else None
        if pod is not None:
            yield from _ingress(
                rule_sets, _table(packet), pod, PolicyFlow(source, caller, probe.proto, port, port)
            )


def _ingress(rule_sets: RuleSets, table: RuleTable, pod: PolicyPod, call: PolicyFlow) -> Iterator[_Verdict]:
    ends = _rules(rule_sets, table, pod), _rules(rule_sets, table, call.peer)
    matching = table.matching_rules(*ends, call.address, call.protocol, call.port)
    rule = table.deciding_rule(matching, Direction.INGRESS, Tier.ADMIN)
    if rule is None and rule_sets.isolating_policies(pod, Direction.INGRESS):
        yield _Verdict(
            Direction.INGRESS, pod, call, bool(rule_sets.allowing_policies(pod, Direction.INGRESS, call))
        )
        return
    if rule is None:
        rule = table.deciding_rule(matching, Direction.INGRESS, Tier.BASELINE)
    if rule:
        yield _Verdict(Direction.INGRESS, pod, call, rule.action is Action.ACCEPT, rule=rule)


def _table(packet: TracedPacket) -> RuleTable:
    return cached_rule_table(*packet.view.all(ClusterPolicy).values())


def _rules(rule_sets: RuleSets, table: RuleTable, pod: PolicyPod | None) -> PodRules:
    return table.rules_of_pod(rule_sets.labels_of(pod.namespace), pod) if pod else PodRules()


def _snat_address(packet: TracedPacket) -> IPv4Address | None:
    """Return this node's SNAT address in the Vpc of the target Service or routed Pod. Return None if the
    target is neither, the sender is in that Vpc, or the node has no such address.
    """
    target = receivers_of(packet).service or packet.routed_pod
    if target is None or target.vpc == packet.pod.vpc:
        return None
    nat = packet.view.nat_source_by_vpc.get(target.vpc)
    return nat.address if nat else None


def _key(pod: PolicyPod) -> Key:
    return Key("Pod", pod.name, pod.namespace)
