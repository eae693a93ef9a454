"""Which cached DNS answers a change of a cluster object can affect.

A scope is a group of names whose answers are invalidated together. Only the kinds of objects that change
often have scopes: Pods, Services, EndpointSlices and DNS records. A change of any other kind affects all
answers of its VPCs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from juneau.model.cluster import ClusterView, DnsRecord, EndpointSlice, Pod, Service, Vpc
from juneau.model.index import Named
from juneau.model.kernel_dns_cache import Scope
from juneau.model.name_grants import PolicyNames
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.cluster_zone import Zone
from juneau.services.built_in.dns.message import Type
from juneau.services.built_in.dns.private_zones import PrivateNames

_ANY_CHANGE: Final = ("any",)
"""The scope that every change affects. It has the answers that depend on many objects: headless Services,
endpoints, reverse names and a zone's serial.
"""


def of_name(name: bytes, qtype: int, vpc: Vpc, zone: Zone, private: PrivateNames) -> Iterator[Scope]:
    """Yield the scopes whose invalidation must drop a cached answer for this name, such as `("service",
    NAMESPACE, NAME)`, whether the name exists or not. A forwarded name usually has none. Aliases are not
    followed.
    """
    if qtype == Type.SOA or name.endswith(names.IN_ADDR_ARPA):
        yield _ANY_CHANGE
    elif zone.contains(name):
        match [each.decode("latin-1") for each in names.labels_of(name[: -len(zone.origin)] + names.ROOT)]:
            case [*left, service, namespace, "svc"]:
                yield "service", namespace, service
                found = zone.view.services.get((namespace, service))
                if found is not None and (found.cluster_ip is None or len(left) == 1):
                    yield _ANY_CHANGE
            case [*_, namespace, "svc" | "pod"]:
                yield "namespace", namespace
    else:
        origin = private.zone_of(name, vpc)
        if origin is not None:
            yield "zone", origin.zone


def of_change(versions: Iterable[Named], view: ClusterView) -> set[Scope] | None:
    """Return the scopes that a change affects, given the object's old and new versions. Return None if it
    affects all answers.
    """
    found: set[Scope] = {_ANY_CHANGE}
    for item in versions:
        match item:
            case Pod() if not _may_change_grants(item, view):
                found.add(("namespace", item.namespace))
            case Service():
                found |= {("namespace", item.namespace), ("service", item.namespace, item.name)}
            case DnsRecord():
                found.add(("zone", item.zone))
            case EndpointSlice():
                pass
            case _:
                return None
    return found


def _may_change_grants(pod: Pod, view: ClusterView) -> bool:
    """Return whether adding or removing this Pod can change which egress grants are written for a DNS answer.

    Grants, which allow the addresses of a name, are written only for policies that select a namespace with a
    Pod on this node. So it is True only if some policy has domain names, and `pod` is the only Pod of its VPC
    and namespace on this node.
    """
    if not view.all(PolicyNames) or view.is_elsewhere(pod):
        return False
    pods = view.pods_by_place.get((pod.vpc, pod.namespace), {}).values()
    return all(each.name == pod.name or view.is_elsewhere(each) for each in pods)
