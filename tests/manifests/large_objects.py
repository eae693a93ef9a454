"""For each kind, the most expensive manifests that admission still accepts.

Each function in `WORST` returns JSON documents in the order in which they can be created. They need the Vpc,
the Subnet and the namespace of `Place`, and the namespace must use that Subnet. Names begin with `large`.
"""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final, NamedTuple, TypeAlias

from juneau.control.api.resources import ANNOTATION, API_VERSION, SERVICE_NAME_LABEL
from juneau.model.list_limits import CONSUMERS, DNS_UPSTREAMS, LIMITS, SERVICE_PORTS, SOURCE_RANGES
from tests.manifests import large_policies

Document: TypeAlias = dict[str, Any]

_ADDED: Final = 8
"""At most so many variables and mounts does juneau add to a container."""


class Place(NamedTuple):
    vpc: str
    subnet: str
    namespace: str = "default"
    cidr: str = "10.80.0.0/24"
    """Of the Subnet. The Vpc must not use 10.128.0.0/9."""
    scale: float = 1.0
    """The part of each limit that is used."""

    def part(self, most: int) -> int:
        return max(1, int(most * self.scale))

    def limit(self, kind: str, field: str) -> int:
        return self.part(next(each.most for each in LIMITS if kind in each.kinds and field in each.fields))


def ours(kind: str, name: str, /, **spec: Any) -> Document:
    return {"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}


def _core(place: Place, kind: str, name: str, version: str = "v1", **annotations: str) -> Document:
    notes = {ANNOTATION + key.replace("_", "-"): value for key, value in annotations.items()}
    metadata = {"name": name, "namespace": place.namespace, "annotations": notes}
    return {"apiVersion": version, "kind": kind, "metadata": metadata}


def _labels(count: int) -> dict[str, str]:
    return {f"label-{number}": "v" for number in range(count)}


def _cidrs(count: int, first: str, length: int) -> list[str]:
    """No two are adjacent."""
    return [f"{IPv4Address(first) + (number << (33 - length))}/{length}" for number in range(count)]


def _selector(place: Place, expressions: int = 16) -> Document:
    """It matches whatever lacks these labels, and only after each value was compared."""
    values = [f"v{number}" for number in range(place.part(100))]
    terms = [{"key": f"k{number}", "operator": "NotIn", "values": values} for number in range(expressions)]
    return {"matchExpressions": terms}


def pod(place: Place) -> list[Document]:
    """All lists are in one container. It has further labels than any real Pod: those have no limit."""
    volumes = [f"v{number}" for number in range(max(1, place.limit("Pod", "spec.volumes") - _ADDED))]
    env, ports, mounts = (
        range(max(1, place.limit("Pod", f"spec.containers[].{field}") - _ADDED))
        for field in ("env", "ports", "volumeMounts")
    )
    container = {
        "name": "main",
        "image": "none",
        "command": ["sleep", "infinity"],
        "env": [{"name": f"V{number}", "value": "v"} for number in env],
        "ports": [{"name": f"p{number}", "containerPort": 1000 + number} for number in ports],
        "volumeMounts": [{"name": volumes[n % len(volumes)], "mountPath": f"/mnt/{n}"} for n in mounts],
    }
    found = _core(place, "Pod", "large", subnet=place.subnet)
    found["metadata"]["labels"] = _labels(place.part(10_000))
    return [
        found
        | {"spec": {"containers": [container], "volumes": [{"name": v, "emptyDir": {}} for v in volumes]}}
    ]


def pod_with_containers(place: Place) -> list[Document]:
    probes = {f"{when}Probe": {"tcpSocket": {"port": "web"}} for when in ("startup", "liveness", "readiness")}
    containers = [
        {"name": f"c{number}", "image": "none", "command": ["sleep", "infinity"], **probes}
        | {
            "ports": [{"name": "web", "containerPort": 80}],
            "env": [{"name": "http_proxy", "value": f"10.{number}.0.9"}],
        }
        for number in range(max(1, place.limit("Pod", "spec.containers") - 1))
    ]
    return [
        _core(place, "Pod", "large-containers", subnet=place.subnet) | {"spec": {"containers": containers}}
    ]


def service(place: Place, backends: int = 100, name: str = "large", **spec: Any) -> list[Document]:
    """With an EndpointSlice, whose `backends` are the last addresses of the Subnet."""
    ports = [{"name": f"p{number}", "port": 10_000 + number} for number in range(place.part(SERVICE_PORTS))]
    consumers = ",".join(f"vpc-{number}" for number in range(place.limit("Service", CONSUMERS)))
    found = _core(place, "Service", name, vpc=place.vpc, shared_service_allowed_consumer_vpcs=consumers)
    slice_ = _core(place, "EndpointSlice", name, "discovery.k8s.io/v1")
    slice_["metadata"]["labels"] = {SERVICE_NAME_LABEL: name}
    endpoints = [{"addresses": [str(IPv4Network(place.cidr)[-2 - n])]} for n in range(place.part(backends))]
    return [
        found | {"spec": {"ports": ports, **spec}},
        slice_ | {"addressType": "IPv4", "ports": ports, "endpoints": endpoints},
    ]


def headless_service(place: Place) -> list[Document]:
    return service(place, name="large-headless", clusterIP="None")


def load_balancer(place: Place) -> list[Document]:
    """Kubernetes has 2,768 node ports by default."""
    ranges = _cidrs(place.part(SOURCE_RANGES), "198.18.0.0", 30)
    return service(place, 2, "large-balancer", type="LoadBalancer", loadBalancerSourceRanges=ranges)


def network_policy(place: Place) -> list[Document]:
    specs = {
        "exceptions": large_policies.exceptions(place.part(1_000), place.part(3_998)),
        "blocks": large_policies.nested_blocks(place.part(800), place.part(2_500)),
        "selectors": large_policies.selectors(place.part(512), place.part(32)),
    }
    return [
        _core(place, "NetworkPolicy", f"large-{name}", "networking.k8s.io/v1") | {"spec": spec}
        for name, spec in specs.items()
    ]


def settings(place: Place) -> Document:
    """For `spec.virtualServices`. All servers are at the loopback address, and in no rule for a real name."""
    servers = [f"127.0.0.1:{20_000 + number}" for number in range(500)]
    count = place.limit("Vpc", "spec.virtualServices.dns.forward")
    rules = [{"domain": f"d{n}.invalid", "upstreams": servers[2 * n : 2 * n + 2]} for n in range(count)]
    rules[0]["upstreams"] = servers[: place.part(DNS_UPSTREAMS)]
    for rule in rules[1 : place.part(DNS_UPSTREAMS)]:  # so that the sum stays within its limit
        rule["upstreams"] = servers[:1]
    hosts = [f"*.h{number}.invalid" for number in range(place.part(500))]
    return {"dns": {"upstreams": [], "forward": rules}, "proxy": {"allow": hosts, "deny": hosts}}


def vpc(place: Place) -> list[Document]:
    """It replaces the spec of the Vpc."""
    pool = {"cidrs": _cidrs(place.part(64), "10.255.0.0", 24)}
    spec = {"endpointPool": pool, "virtualServices": settings(place), "allowedNamespaces": _selector(place)}
    return [ours("Vpc", place.vpc, service={"consume": True}, **spec)]


def subnet(place: Place) -> list[Document]:
    spec = {"virtualServices": settings(place), "allowedNamespaces": _selector(place)}
    return [ours("Subnet", f"large-{place.vpc}", vpc=place.vpc, cidr="10.128.0.0/16", **spec)]


def route_table(place: Place) -> list[Document]:
    """With a NATGateway. It replaces the routes of the main table."""
    private = _cidrs(place.part(64), "192.168.0.0", 24)
    via = {"type": "natGateway", "natGateway": f"large-{place.vpc}"}
    routes = [{"dst": cidr, "via": via} for cidr in _cidrs(place.part(256), "192.168.0.0", 26)]
    gateway = ours("NATGateway", f"large-{place.vpc}", vpc=place.vpc, allowedPrivateCIDRs=private)
    return [gateway, ours("RouteTable", place.vpc, vpc=place.vpc, routes=routes)]


def vpc_endpoint(place: Place) -> list[Document]:
    """With its Vpc and its Service."""
    names = [f"{'a.' * 110}n{number}.invalid" for number in range(place.part(64))]
    target = {"namespace": place.namespace, "name": "large"}
    endpoint = ours("VpcEndpoint", f"large-{place.vpc}", vpc=place.vpc, service=target, dnsNames=names)
    return [*vpc(place), *service(place), endpoint]


def dns_record(place: Place) -> list[Document]:
    """With its DNSZone."""
    name, count = f"large-{place.vpc}", place.part(100)
    each = place.limit("DNSRecord", "spec.sources[].podSelector.selector.matchExpressions") // count
    sources = [{"podSelector": {"namespace": place.namespace, "selector": _selector(place, each)}}] * count
    zone = ours("DNSZone", name, vpc=place.vpc, domain="large.invalid")
    return [zone, ours("DNSRecord", name, zone=name, name=f"{'a.' * 110}www", sources=sources)]


def transit(place: Place) -> list[Document]:
    """A TransitGateway with its tables and an attachment. The default table has all routes that fit."""
    name = f"large-{place.vpc}"
    tables = [f"{name}-{number}" for number in range(place.part(64))]
    routes = [{"dst": cidr, "attachment": name} for cidr in _cidrs(place.part(256), "10.192.0.0", 24)]
    return [
        ours("TransitGateway", name),
        ours("TransitGatewayRouteTable", name, transitGateway=name, routes=routes),
        *(ours("TransitGatewayRouteTable", table, transitGateway=name) for table in tables),
        ours("TransitGatewayAttachment", name, transitGateway=name, vpc=place.vpc, propagations=tables),
    ]


WORST: Final[dict[str, Callable[[Place], list[Document]]]] = {
    each.__name__: each
    for each in (
        pod,
        pod_with_containers,
        service,
        headless_service,
        load_balancer,
        network_policy,
        vpc,
        subnet,
        route_table,
        vpc_endpoint,
        dns_record,
        transit,
    )
}
