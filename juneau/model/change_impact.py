"""Finds what a change of one object affects.

In each function, `versions` has the object before and after the change, where those exist.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from juneau.model.cluster import (
    ClusterView,
    DnsRecord,
    DnsZone,
    EndpointSlice,
    Pod,
    ReservedNames,
    RouteTable,
    Service,
    Subnet,
    Vpc,
    VpcEndpoint,
)
from juneau.model.index import Named
from juneau.model.name_grants import EVERY_VPC, NameRules, OpenGateway
from juneau.model.netpol.cluster_policy import NamespaceLabels
from juneau.model.policy import callers_of
from juneau.model.view_change import AffectedVpcs

SUBNETS_AT_ONCE: Final = 8
"""The number of Subnets whose services are started or stopped before other changes get their turn."""


def vpcs(view: ClusterView, versions: Sequence[Named]) -> AffectedVpcs:
    """Return the VPCs whose Pods may get other responses from virtual services, such as DNS, after the
    change.
    """
    found = AffectedVpcs(vpc for item in versions for vpc in _vpcs(view, item))
    found.versions = versions
    return found


def subnets(view: ClusterView, versions: Iterable[Named], uses: Iterable[str]) -> set[str]:
    """Return the names of the Subnets where the change may start or stop virtual services, such as DNS.

    `uses` names the VPCs that the node has started or stopped using. All their Subnets are included.
    """
    found = {name for item in versions for name in _subnets(view, item)}
    return found.union(*(view.subnets_by_vpc.get(vpc, ()) for vpc in uses))


class UsedVpcs:
    """Tracks which VPCs this node uses, which are those that its Pods may be able to reach
    (`ClusterView.uses`). It does nothing unless the view is limited to those (`ClusterView.only_used`).
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._used = set(filter(view.uses, view.vpcs)) if view.only_used else set[str]()

    def update(self, versions: Iterable[Named]) -> set[str]:
        """Apply a change. Return the VPCs that the node has started or stopped using."""
        if not self._view.only_used:
            return set()
        vpcs = {item.vpc for item in versions if isinstance(item, Pod | RouteTable)}
        vpcs |= {item.name for item in versions if isinstance(item, Vpc)}
        changed = {vpc for vpc in vpcs if self._view.uses(vpc) != (vpc in self._used)}
        self._used ^= changed
        return changed


def _vpcs(view: ClusterView, item: Named) -> set[Vpc]:
    match item:
        case Vpc() if item.nat_source_subnet:  # other VPCs may connect to its Services
            return {item, *view.vpcs.values()}
        case Vpc():
            return {item}
        case Service():
            return callers_of(item, view.vpcs)
        case EndpointSlice():
            service = view.services.get((item.namespace, item.service))
            if service is None or service.cluster_ip is not None:  # DNS answers with the ClusterIP
                return set()
            return _of(view, service.vpc)
        case DnsRecord():
            zone = view.zones.get(item.zone)
            return _of(view, zone.vpc) if zone else set()
        case NamespaceLabels():  # they decide which policies get grants
            return {vpc for vpc in view.vpcs.values() if (vpc.name, item.name) in view.pods_by_place}
        case NameRules() if item.vpc == EVERY_VPC:
            return set(view.vpcs.values())
        case Subnet() | Pod() | VpcEndpoint() | ReservedNames() | DnsZone():
            return _of(view, item.vpc)
        case RouteTable() | NameRules() | OpenGateway():  # they decide which outside names resolve
            return _of(view, item.vpc)
        case _:
            return set()


def _of(view: ClusterView, vpc: str) -> set[Vpc]:
    found = view.vpcs.get(vpc)
    return {found} if found else set()


def _subnets(view: ClusterView, item: Named) -> Iterable[str]:
    match item:
        case Vpc():
            return view.subnets_by_vpc.get(item.name, {})
        case Subnet():
            return [item.name]
        case Pod():
            return [item.subnet] if item.subnet in view.subnets else []
        case _:
            return []
