"""Compiles NetworkPolicies with `model.netpol.rule_set_compiler`, and writes the result into the BPF maps."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address
from itertools import chain
from typing import Final, NamedTuple, TypeAlias

from juneau.base.interruptible_work import Steps
from juneau.base.time_slices import run_paced
from juneau.control.api import resources as res
from juneau.control.api.conversion.network_policies import have_same_spec, make_policy_pod, policy_of
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources.network_policy import NetworkPolicySpec
from juneau.model import cluster as model
from juneau.model.cluster import DEFAULT_VPC, ClusterView, EndpointSlice, Service, Subnet, VpcEndpoint
from juneau.model.index import Groups, Named
from juneau.model.netpol.cluster_policy import NamespaceLabels
from juneau.model.netpol.compiled_policy_parts import Layer, PolicyChanges, PolicyPart
from juneau.model.netpol.peer_classes import peer_key_of, split_peer_key
from juneau.model.netpol.rule_set_compiler import RuleSets
from juneau.model.netpol.semantics import Direction, Policy, PolicyPod, make_dns_server_pod
from juneau.node.features.base import Feature, FeatureContext, Kind
from juneau.node.features.causes import Cause
from juneau.node.features.causes import explain_policy_verdict as words
from juneau.node.features.causes.traced_packet import Step, TracedPacket
from juneau.node.features.cross_vpc_policy_peers import ExportedBackends, ReachableVpcs
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import Nic, PlaneError
from juneau.packetplane.maps import policy
from juneau.packetplane.maps.map_entries import MapEntry
from juneau.services.metrics import Family


@dataclass(frozen=True, slots=True)
class Peer:
    """A Pod with an address in a Subnet, on any node."""

    namespace: str
    name: str
    subnet: str
    member: PolicyPod


class _Attaching(NamedTuple):
    """A key of the feature `Policies` for a local Pod's interface that was just added or changed.

    It has no map entries. Its only effect is that `Policies.after_write` raises PlaneError if that Pod's
    NetworkPolicy rules exceed their quota, so that attaching the Pod fails.
    """

    ifindex: int


_Key: TypeAlias = PolicyPart | _Attaching
_PEERS: Final = Groups(Peer, lambda peer: peer.subnet, member=lambda peer: peer.member.address)
_NICS: Final = Groups(Nic, lambda nic: peer_key_of(nic.tenant.subnet_id, nic.ip))
_DEFAULT_DENY: Final = policy_of(
    res.NetworkPolicy.model_construct(
        metadata=res.ObjectMeta.model_construct(name="", namespace=""),
        spec=NetworkPolicySpec(policy_types=("Ingress", "Egress")),
    )
)
"""The NetworkPolicy that denies all traffic of local Pods whose labels the node has never seen. It applies
only while the cluster has at least one NetworkPolicy.
"""


def _peer(interface: res.NetworkInterface, objects: Objects, _: ClusterView) -> Peer | None:
    namespace = interface.namespace
    name = interface.spec.pod_ref.name
    status = interface.status
    if not status.address:
        return None
    pod = objects.get(res.Pod, name, namespace)
    labels = pod.metadata.labels if pod else status.pod_labels
    ports = pod.named_ports if pod else status.named_ports
    member = make_policy_pod(namespace, IPv4Address(status.address), labels, ports, name)
    return Peer(namespace, name, interface.spec.subnet, member)


class Policies(Feature[_Key]):
    kinds = (
        Kind(res.Namespace, NamespaceLabels, lambda found, *_: NamespaceLabels(found.name, found.labels)),
        Kind(res.NetworkPolicy, Policy, lambda found, *_: policy_of(found), is_same=have_same_spec),
        Kind(res.NetworkInterface, Peer, _peer),
    )
    triggers = (
        *(NamespaceLabels, Policy, Nic, Peer, Subnet, Service, EndpointSlice, VpcEndpoint),
        *(model.Vpc, model.RouteTable, model.TransitTable, model.Attachment),
    )
    is_preemptible = True

    def __init__(self, parts: FeatureContext) -> None:
        super().__init__(parts)
        self._reach = ReachableVpcs()
        self.rule_sets = RuleSets(self._reach.track)
        self._backends = ExportedBackends(self.rule_sets.count_backend)
        self.collectors["policies"] = self._families

    async def apply_change(self, view: ClusterView, versions: Sequence[Named]) -> list[_Key]:
        self._reach.view = view
        return await run_paced(self._change(view, versions))

    async def apply_all(self, view: ClusterView) -> list[_Key]:
        self._reach.view = view
        return await run_paced(self._review(view))

    def entries(self, cluster: Lookup, key: _Key) -> Iterable[MapEntry]:
        if isinstance(key, _Attaching):
            return ()
        vpc_id = 0
        if key.remote and key.layer is Layer.CLASS:
            vpc = cluster.vpc(key.vpc)
            if vpc is None:
                return ()
            vpc_id = vpc.vpc_id
        return policy.entries_of(self.rule_sets, key, vpc_id, audit=self.plane.settings.audit_policies)

    def tenant(self, view: ClusterView, key: _Key) -> str:
        """Return whose map quota a key's entries use: the name of its Vpc, or "VPC/remote" for the entries
        about peers in other Vpcs.

        Return "", which is exempt from tenants' quotas, for the entries that mark a Pod as isolated, and for
        a key without entries.
        """
        if isinstance(key, _Attaching) or key.layer is Layer.GUARD:
            return ""
        return f"{key.vpc}/remote" if key.remote else key.vpc

    def subject(self, view: ClusterView, key: _Key) -> res.Key | None:
        return res.Key("Vpc", key.vpc) if isinstance(key, PolicyPart) and key.vpc in view.vpcs else None

    async def after_write(self, view: ClusterView, keys: Collection[_Key], *, is_all: bool) -> None:
        if is_all:
            return
        for key in keys:
            if isinstance(key, _Attaching):
                for direction in Direction:
                    problem = self.rule_sets.problem(key.ifindex, direction)
                    if problem:
                        raise PlaneError(f"write the {direction} rules of the Pod: {problem}")

    def path(self, packet: TracedPacket) -> Iterable[Step]:
        return words.path(self.rule_sets, packet, audit=self.plane.settings.audit_policies)

    def cause(self, packet: TracedPacket) -> Cause | None:
        return None if self.plane.settings.audit_policies else words.cause(self.rule_sets, packet)

    def _families(self) -> Iterator[Family]:
        text = "Pods of this node that NetworkPolicies isolate."
        isolated = {(each.value,): self.rule_sets.count_isolated(each) for each in Direction}
        yield Family("isolated_pods", text, ("direction",), isolated)
        text = "1: what NetworkPolicies deny is dropped. 0: it is only counted."
        yield Family.single("policies_enforced", text, int(not self.plane.settings.audit_policies))

    def _change(self, view: ClusterView, versions: Sequence[Named]) -> Steps[list[_Key]]:
        for vpc in self._reach.invalidate(versions):
            self.rule_sets.reach_changed(vpc)
        for item in versions:
            if isinstance(item, Service | EndpointSlice | VpcEndpoint):
                yield from self._backends.learn(view, item)
            else:
                yield from _learn(self.rule_sets, view, item)
        changes = yield from self._settle(view)
        nic = versions[-1]
        if not isinstance(nic, Nic):
            return list(changes.parts())
        for part in self.rule_sets.parts_needed_by(nic.ifindex):  # also those that did not fit before
            changes.add(part)
            yield
        return [*changes.parts(), _Attaching(nic.ifindex)]

    def _review(self, view: ClusterView) -> Steps[list[_Key]]:
        """Resync `self.rule_sets`, the compiler's state, with all namespaces, policies and Pods of the view,
        and return the keys of this feature. Unchanged rules are not compiled again.
        """
        rule_sets = self.rule_sets
        keys = list[_Key]()
        for name in rule_sets.namespaces.keys() - view.all(NamespaceLabels).keys():
            rule_sets.set_namespace(name, None)
        for namespace, name in rule_sets.policies.keys() - view.all(Policy).keys():
            rule_sets.set_policy(namespace, name, None)
            yield
        _learn_default_deny(rule_sets, view)
        for ifindex in set(rule_sets.interfaces) - {nic.ifindex for nic in view.all(Nic).values()}:
            rule_sets.set_local_pod(ifindex, "", None)
        for peer_key in list(rule_sets.vpc_at):
            if _member(view, *split_peer_key(peer_key)) is None:
                rule_sets.set_peer(peer_key, "", None)
            yield
        # `_learn` also updates the Peers of each Subnet.
        kinds: tuple[type[Named], ...] = NamespaceLabels, Policy, Nic, Subnet
        for item in chain.from_iterable(view.all(kind).values() for kind in kinds):
            yield from _learn(rule_sets, view, item)
            yield
        yield from self._backends.learn_all(view)
        self._reach.forget()
        rule_sets.review()
        yield from self._settle(view)
        for part in rule_sets.parts():
            keys.append(part)
            yield
        return keys

    def _settle(self, view: ClusterView) -> Steps[PolicyChanges]:
        changes = yield from self.rule_sets.settle()
        for found, problem in changes.problems.items():
            if found is not _DEFAULT_DENY:
                key = res.Key("NetworkPolicy", found.name, found.namespace)
                self.events.warn(
                    key, "PolicyQuotaExceeded", f"node {view.node}: {problem}" if view.node else problem
                )
        return changes


def _learn(rule_sets: RuleSets, view: ClusterView, item: Named) -> Steps[None]:
    """Give the compiler `rule_sets` the view's current version of `item`, or remove `item` from it if the
    view no longer has it.
    """
    match item:
        case NamespaceLabels():
            found = view.all(NamespaceLabels).get(item.name)
            rule_sets.set_namespace(item.name, found.labels if found else None)
        case Policy():
            name = item.namespace, item.name
            rule_sets.set_policy(*name, view.all(Policy).get(name))
            _learn_default_deny(rule_sets, view)
        case Nic() if _is_there(view, item):
            _update_local_pod(rule_sets, view, item)
        case Nic():
            rule_sets.set_local_pod(item.ifindex, "", None)
        case Peer():
            subnet = view.subnet(item.subnet)
            if subnet:
                _update_peer(rule_sets, view, subnet.vni, item.member.address)
        case Subnet():
            for address in filter(None, (item.dns, *view[_PEERS].get(item.name, ()))):
                _update_peer(rule_sets, view, item.vni, address)
                yield


def _learn_default_deny(rule_sets: RuleSets, view: ClusterView) -> None:
    rule_sets.set_policy("", "", _DEFAULT_DENY if view.all(Policy) else None)


def _update_peer(rule_sets: RuleSets, view: ClusterView, subnet_id: int, address: IPv4Address) -> None:
    peer_key = peer_key_of(subnet_id, address)
    rule_sets.set_peer(peer_key, _vpc_of(view, subnet_id), _member(view, subnet_id, address))
    for nic in view[_NICS].get(peer_key, {}).values():
        _update_local_pod(rule_sets, view, nic)


def _update_local_pod(rule_sets: RuleSets, view: ClusterView, nic: Nic) -> None:
    """Tell the compiler `rule_sets` which Pod is behind a local interface.

    If the Pod's objects are deleted, it keeps its last known labels. If its labels were never known, all its
    traffic is denied while the cluster has any NetworkPolicy.
    """
    pod = _member(view, nic.tenant.subnet_id, nic.ip)
    if pod is None or pod.labels is None:
        pod = rule_sets.local_pod(nic.ifindex) or PolicyPod(_DEFAULT_DENY.namespace, nic.ip)
    rule_sets.set_local_pod(nic.ifindex, _vpc_of(view, nic.tenant.subnet_id), pod)


def _vpc_of(view: ClusterView, subnet_id: int) -> str:
    subnet = view.subnet_by_vni.get(subnet_id)
    return subnet.vpc if subnet else ""


def _member(view: ClusterView, subnet_id: int, address: IPv4Address) -> PolicyPod | None:
    """Return the Pod at an address of a Subnet, or None if none is known. The Subnet's DNS address counts as
    a Pod of the cluster DNS.

    In Vpc `default` the result is always None, so ordinary Pods match no selector: only a lab knows their
    labels.
    """
    subnet = view.subnet_by_vni.get(subnet_id)
    if subnet is None or subnet.vpc == DEFAULT_VPC:
        return None
    if address == subnet.dns:
        return make_dns_server_pod(address)
    peer = view[_PEERS].get(subnet.name, {}).get(address)
    return peer.member if peer else None


def _is_there(view: ClusterView, nic: Nic) -> bool:
    found = view.all(Nic).get(nic.name)
    return found is not None and found.ifindex == nic.ifindex
