"""Writes ClusterNetworkPolicies into the BPF maps (decision 0060).

A change of a policy writes all entries under a new generation, switches to it, and then deletes the old one.
A change of a Pod writes only that Pod's entries.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, NamedTuple

from juneau.control.api import resources as res
from juneau.control.api.conversion.cluster_network_policies import cluster_policy_of, domain_name_rules_of
from juneau.model.cluster import (
    DEFAULT_SUBNET,
    DEFAULT_VPC,
    ClusterView,
    EndpointSlice,
    NatSource,
    Service,
    SliceAddress,
    Subnet,
)
from juneau.model.ids import DEFAULT_VPC_ID
from juneau.model.index import Index, Named, name_of
from juneau.model.name_grants import PolicyNames
from juneau.model.netpol.cluster_policy import POD_NAME_RULES, ClusterPolicy, NamespaceLabels
from juneau.model.netpol.cluster_rule_table import Labels, PodRules, RuleTable, cached_rule_table
from juneau.model.netpol.rule_set_compiler import RuleSets
from juneau.model.netpol.semantics import make_dns_server_pod
from juneau.model.policy import is_api_server, subnet_of
from juneau.node import charged
from juneau.node.features.base import Feature, FeatureContext, Kind
from juneau.node.features.network_policies import Peer, Policies
from juneau.node.features.tracked_lookup import Lookup
from juneau.packetplane import Nic
from juneau.packetplane.bpf.abi_policy import Isolation
from juneau.packetplane.maps import cluster_policy, policy
from juneau.packetplane.maps.map_entries import MapEntry


@dataclass(frozen=True, slots=True)
class NodeLabels:
    name: str
    labels: dict[str, str]


class _Key(NamedTuple):
    kind: type[Any]
    """The kind of the object whose addresses the key covers. RuleTable stands for the rules themselves, and
    ClusterPolicy for the entry that switches to a generation.
    """
    name: Any = None
    generation: int = 0
    """The generation of the rule table that the entries belong to, or 0 if they belong to none. A Nic's key
    with 0 owns the entry that turns on policy checks for the Pod.
    """


_WITH_ADDRESSES: Final[tuple[type[Named], ...]] = (Subnet, NatSource, Peer, EndpointSlice, Nic)
_PEER_AT: Final = Index(Peer, lambda peer: (peer.subnet, peer.member.address))


class ClusterNetworkPolicies(Feature[_Key]):
    kinds = (
        Kind(res.Node, NodeLabels, lambda found, *_: NodeLabels(found.name, found.metadata.labels)),
        Kind(res.ClusterNetworkPolicy, PolicyNames, lambda found, *_: domain_name_rules_of(found)),
        Kind(res.ClusterNetworkPolicy, ClusterPolicy, lambda found, *_: cluster_policy_of(found)),
    )
    triggers = (ClusterPolicy, *_WITH_ADDRESSES)
    is_preemptible = True

    def __init__(self, context: FeatureContext) -> None:
        super().__init__(context)
        self.table = RuleTable()

    def rule_name(self, rule_id: int) -> str:
        """Return the title of the rule that a verdict or denial names, or "" if it no longer exists."""
        rule = self.table.by_id.get(rule_id)
        return rule.title if rule else ""

    def keys(self, view: ClusterView, item: Named) -> Iterator[_Key]:
        if self.table.rules:
            yield _Key(type(item), name_of(item), self.table.generation)
            if isinstance(item, Nic):
                yield _Key(Nic, item.name)

    async def all_keys(self, view: ClusterView) -> list[_Key]:
        if not self.table.rules:
            return []
        items = (item for kind in _WITH_ADDRESSES for item in view.all(kind).values())
        addresses = (key for item in items for key in self.keys(view, item))
        return [_Key(RuleTable, None, self.table.generation), *addresses, _Key(ClusterPolicy)]

    async def apply_change(self, view: ClusterView, versions: Sequence[Named]) -> Iterable[_Key]:
        if not isinstance(versions[0], ClusterPolicy):
            return await super().apply_change(view, versions)
        old = await self.all_keys(view)
        return [*await self.apply_all(view), *old]

    async def apply_all(self, view: ClusterView) -> list[_Key]:
        policies = view.all(ClusterPolicy).values()
        self.table = cached_rule_table(*policies)
        for each in policies:
            key = res.Key("ClusterNetworkPolicy", each.name)
            if each.shortfalls:
                self.events.warn(key, "UnsupportedRule", "; ".join(each.shortfalls))
            if each.name in self.table.over_quota:
                text = (
                    "the cluster has too many rules, networks or ports: the rest deny all traffic in Subnets"
                )
                self.events.warn(key, "PolicyQuotaExceeded", text)
        return await self.all_keys(view)

    def tenant(self, view: ClusterView, key: _Key) -> str:
        has_addresses = key.generation and key.kind in _WITH_ADDRESSES
        return charged.tenant(view, view.all(key.kind).get(key.name)) if has_addresses else ""

    def entries(self, cluster: Lookup, key: _Key) -> Iterator[MapEntry]:
        table = self.table
        audit = self.plane.settings.audit_policies
        if not table.rules or key.generation not in (0, table.generation):
            return
        if key.kind is RuleTable:
            yield from cluster_policy.of_table(table)
        elif key.kind is ClusterPolicy:
            yield cluster_policy.of_current(table, audit=audit)
        elif key.generation:
            yield from self._of_addresses(cluster, table, cluster.view.all(key.kind).get(key.name))
        else:
            nic = cluster.view.all(Nic).get(key.name)
            if nic and self._of_nic(cluster, nic).as_subject:
                # With its low rank, it yields to the entry of a Pod that NetworkPolicies isolate.
                yield policy.of_isolation(nic.ifindex, Isolation(audit=audit))._replace(rank=-1)

    def _of_addresses(self, cluster: Lookup, table: RuleTable, item: Named | None) -> Iterator[MapEntry]:
        """Yield the map entries that say which rules of `table` match each address of `item`: a local or
        remote Pod, a Subnet's gateway and virtual services, a SNAT address, or an EndpointSlice's backends.

        Addresses that are no Pods need entries too, or BPF takes them for Pods that it does not know.
        """
        match item:
            case Nic() if item.tenant.vpc_id != DEFAULT_VPC_ID:
                rules = self._of_nic(cluster, item)
                yield from cluster_policy.of_address(table, item.tenant.subnet_id, item.ip, rules, rank=2)
            case Peer() if item.subnet != DEFAULT_SUBNET:
                subnet = cluster.subnet(item.subnet)
                if subnet:
                    rules = table.rules_of_pod(self._labels(cluster, item.namespace), item.member)
                    yield from cluster_policy.of_address(
                        table, subnet.vni, item.member.address, rules, rank=1
                    )
            case Subnet() if item.vpc != DEFAULT_VPC and cluster.uses(item.vpc):
                virtual = dict.fromkeys((item.gateway, *(at for _, at in item.services)), PodRules())
                if item.dns:
                    dns = make_dns_server_pod(item.dns)
                    virtual[item.dns] = table.rules_of_pod(self._labels(cluster, dns.namespace), dns)
                for address, rules in virtual.items():
                    yield from cluster_policy.of_address(table, item.vni, address, rules)
            case NatSource():
                subnet = cluster.subnet_at(item.vpc, item.address)
                if subnet:
                    yield from cluster_policy.of_address(table, subnet.vni, item.address, PodRules())
            case EndpointSlice() if _is_exported(cluster, item):
                for each in item.addresses:
                    subnet = subnet_of(cluster, DEFAULT_VPC, each)
                    if subnet:
                        rules = self._of_backend(cluster, subnet, each)
                        rank = 0 if each.pod else -1
                        yield from cluster_policy.of_address(table, subnet.vni, each.ip, rules, rank)

    def _of_nic(self, cluster: Lookup, nic: Nic) -> PodRules:
        """Return the rules that match a local Pod. None match a Pod in the cluster network or in an unknown
        Subnet.

        Its labels come from `RuleSets`, which keeps those of a Pod that still runs when its objects are
        deleted.
        """
        subnet = cluster.at(ClusterView.subnet_by_vni, nic.tenant.subnet_id)
        if subnet is None or subnet.name == DEFAULT_SUBNET:
            return PodRules()
        cluster.at(_PEER_AT, (subnet.name, nic.ip))  # records the dependency
        pod = self._rule_sets.local_pod(nic.ifindex)
        rules = self.table.rules_of_pod(self._labels(cluster, pod.namespace) if pod else None, pod)
        if pod and pod.name and len(self.table.domain_name_slots(rules, POD_NAME_RULES + 1)) > POD_NAME_RULES:
            text = f"only the first {POD_NAME_RULES} ClusterNetworkPolicy rules with domainNames match names"
            cluster.warn(res.Key("Pod", pod.name, pod.namespace), "PolicyQuotaExceeded", text)
        return rules

    def _of_backend(self, cluster: Lookup, subnet: Subnet, backend: SliceAddress) -> PodRules:
        """Return the rules that match a Service's backend in the cluster network. A node is matched by its
        labels, and a Pod only by its namespace, because its own labels are not known.
        """
        table = self.table
        machine = cluster.at(ClusterView.machine_by_address, backend.ip)
        if machine or backend.ip in cluster.view.node_addresses:
            node = cluster.find(NodeLabels, machine.name) if machine else None
            return table.rules_of_node(node.labels if node else None)
        if backend.pod:
            return table.rules_of_pod(self._labels(cluster, backend.pod[0]), None)
        return table.unknown if any(backend.ip in each for each in subnet.ranges) else PodRules()

    def _labels(self, cluster: Lookup, namespace: str) -> Labels:
        cluster.find(NamespaceLabels, namespace)  # records the dependency
        return self._rule_sets.labels_of(namespace)

    @cached_property
    def _rule_sets(self) -> RuleSets:
        return next(each for each in self.features if isinstance(each, Policies)).rule_sets


def _is_exported(cluster: Lookup, found: EndpointSlice) -> bool:
    """Return whether the slice's Service is in the cluster network, and Pods in Subnets may connect to it: it
    is shared, is the API server, or has a VpcEndpoint.
    """
    name = found.namespace, found.service
    service = cluster.find(Service, name)
    if service is None or service.vpc != DEFAULT_VPC:
        return False
    return (
        service.shared
        or is_api_server(service)
        or bool(cluster.group(ClusterView.endpoints_by_service, name))
    )
