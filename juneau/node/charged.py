"""Finds the tenant that is charged for an object of the cluster."""

from __future__ import annotations

from juneau.model.cluster import DEFAULT_VPC, ClusterView, EndpointSlice, Vpc
from juneau.model.index import Named
from juneau.packetplane import Nic


def tenant(view: ClusterView, item: Named | None) -> str:
    """Return the tenant that is charged for an object: the name of its Vpc, or "" if it has none. For a
    namespaced object in Vpc `default`, return `namespace NAME`.
    """
    match item:
        case Vpc():
            return item.name
        case Nic():
            return tenant(view, view.vpc_by_id.get(item.tenant.vpc_id))
        case EndpointSlice():
            return tenant(view, view.services.get((item.namespace, item.service)))
    subnet = view.subnets.get(getattr(item, "subnet", ""))
    vpc: str = getattr(item, "vpc", subnet.vpc if subnet else "")
    namespace = getattr(item, "namespace", "")
    return f"namespace {namespace}" if vpc == DEFAULT_VPC and namespace else vpc
