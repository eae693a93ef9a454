"""`kubectl juneau describe` and `audit`: objects with their dependents, and their problems."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from juneau.base.interruptible_work import finish
from juneau.cli.kubectl import (
    api_server_backends,
    bandwidth_report,
    cilium_settings,
    cni_events,
    object_checks,
    pod_checks,
    pod_denial_events,
    routed_subnet_report,
    router_report,
    service_checks,
    service_exposure,
    system_pod_checks,
)
from juneau.cli.kubectl.cluster_client import Cluster, Forbidden
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.cli.kubectl.pod_status_summary import state
from juneau.control import ipam_audit as allocation
from juneau.control.api import generated_names
from juneau.control.api import resources as res
from juneau.control.api.admission.tenancy import check_service_access
from juneau.control.api.cluster_settings import SERVICE_CIDR_HINT
from juneau.control.api.conversion import storage_keys
from juneau.control.api.conversion.network_policies import policy_of, unenforced_part_messages
from juneau.control.api.conversion.vpcs_and_services import service_of, vpc_of
from juneau.control.api.discovery.table_row_formatter import table_rows
from juneau.control.api.graph.references import REFERENCES
from juneau.control.api.ipam.pods_outside_pod_cidrs import POD_CIDR_HINT
from juneau.control.api.resources import NetworkPolicy, Pod, Resource, Service, Subnet, Vpc, VpcEndpoint
from juneau.control.api.resources.vpc import ADDRESSES_AVAILABLE
from juneau.model import policy
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC
from juneau.model.netpol.semantics import Direction
from juneau.model.tenant_trust import TRUSTING

_AUDITED: Final[tuple[type[Resource], ...]] = (
    res.Node,
    *res.USER_KINDS,
    res.AllocationPool,
    res.ServiceNATAttachment,
)
_FIRST: Final = (
    Subnet,
    res.RouteTable,
    VpcEndpoint,
    res.NATGateway,
    res.VpcPeering,
    res.TransitGatewayAttachment,
)
_REFERRING: Final = [r.kind for r in REFERENCES if r.target is Vpc and issubclass(r.kind, res.CustomResource)]
_OF_VPC: Final[tuple[type[Resource], ...]] = tuple(dict.fromkeys((*_FIRST, *_REFERRING)))
"""The kinds whose problems are also their Vpc's, in the order of the report."""


def facts(cluster: Cluster, resource: Resource) -> Iterator[Fact]:
    cluster.read()
    for section in sections(cluster, resource):
        yield from section


def sections(cluster: Cluster, resource: Resource) -> Iterator[Iterable[Fact]]:
    """Yield an object's report lines in lazily evaluated groups, so that a missing RBAC permission cuts short
    only the group that needs it.
    """
    yield [(resource.kind.lower(), f"{resource.namespace}/{resource.name}".lstrip("/"))]
    match resource:
        case Pod():
            yield _pod(cluster, resource)
            yield bandwidth_report.of_pod(resource)
            yield of_pod(cluster, resource)
            yield pod_denial_events.of_pod(cluster, resource)
            yield _pod_routes(cluster, resource)
            yield _pod_caller_range(cluster, resource)
            yield routed_subnet_report.of_pod(cluster, resource)
            yield router_report.of_pod(cluster, resource)
        case res.NetworkPolicy():
            yield of_policy(cluster, resource)
        case Service():
            yield _service(resource)
            yield service_exposure.facts(resource)
            yield _callers(cluster, resource)
            yield service_exposure.client_addresses(cluster, resource)
            yield service_exposure.isolation(cluster, resource)
            yield _selected(cluster, resource)
            yield router_report.of_service(cluster, resource)
            yield api_server_backends.notes(cluster, [resource])
        case Subnet():
            yield _subnet(cluster, resource)
            yield routed_subnet_report.of_subnet(cluster, resource)
        case Vpc():
            yield _vpc(cluster, resource)
            yield bandwidth_report.of_vpc(cluster, resource)
            yield routed_subnet_report.of_vpc(cluster, resource)
        case _:
            header, row = table_rows(type(resource), [resource], wide=True)
            yield zip(map(str.lower, header[1:]), row[1:], strict=True)
    if isinstance(resource, res.RouteTable):
        yield router_report.of_table(cluster, resource)
    if isinstance(resource, VpcEndpoint):
        yield (("dns name", name) for name in resource.spec.dns_names)
        if resource.spec.serve_cluster_ip:
            yield [("cluster ip", "ordinary Pods and nodes may also use that of the Service, for TCP")]
        yield _caller_range(cluster, resource.spec.vpc)
        yield (
            ("pod address", f"{each.address} for {each.pod}{', freed' if each.freed_at else ''}")
            for each in resource.status.pod_addresses
        )


def notes(cluster: Cluster) -> Iterator[Fact]:
    """Yield a "note" line for the controller, and one for the webhook, if it has no ready Pod. These are only
    notes, because they need not be the cause of the described object's problems.
    """
    for each in system_pod_checks.control_plane(cluster):
        yield "note", each.cause


def problems(cluster: Cluster, resource: Resource) -> Iterator[Finding]:
    found = [
        finding for each in _with_parts(cluster, resource) for finding in object_checks.check(cluster, each)
    ]
    yield from found
    if isinstance(resource, Service):
        yield from api_server_backends.check(cluster, [resource])
    if isinstance(resource, Pod) and not resource.has_ended:
        if not found:
            yield from pod_checks.not_started(cluster, resource)
        yield from pod_checks.name_server(cluster, resource)
        yield from pod_checks.redirected_probe(cluster, resource)


def audit_with_cni(cluster: Cluster) -> tuple[list[Fact], list[Finding]]:
    """Return facts about juneau's CNI plugin and Cilium, and their findings with those of `audit`."""
    of_objects = list(audit(cluster))
    cni_warnings, of_cni = cni_events.find(cluster)
    cilium_facts, of_cilium = cilium_settings.find(cluster)

    # Findings about the plugins come first, because they explain why daemons are not ready.
    return cilium_facts + cni_warnings, of_cilium + of_cni + of_objects


def audit(cluster: Cluster) -> Iterator[Finding]:
    """Yield the problems of the whole cluster, those of juneau itself first."""
    cluster.read_all()
    contradictions = set(allocation.audit(cluster.objects))
    if contradictions:  # read again, because a controller may have been between two writes
        cluster.read_all()
        contradictions &= set(allocation.audit(cluster.objects))
    absent = list(system_pod_checks.control_plane(cluster))
    yield from absent
    yield from system_pod_checks.uninstaller(cluster)
    for text in allocation.service_ranges(cluster.objects):
        yield Finding(text, SERVICE_CIDR_HINT)
    for text in allocation.pod_ranges(cluster.objects):
        yield Finding(text, POD_CIDR_HINT)
    found = list(_of_objects(cluster))
    # Report each problem once, and not again for every object that waits for an absent controller, or for a
    # Pod whose Service has a finding that quotes it.
    reported = {each.absent_app for each in absent}
    covered = {each.covers for each in found}
    yield from (each for each in found if each.absent_app not in reported and each not in covered)
    yield from api_server_backends.check(cluster, cluster.objects.all(Service))
    for text in sorted(contradictions):
        yield Finding(
            text,
            "after a deletion with --cascade=orphan, delete the AllocationClaim;"
            " otherwise, if it stays, it is a defect of juneau: report it with kubectl juneau sysdump",
        )


def almost_full(cluster: Cluster) -> Iterator[Fact]:
    """Yield a warning for each Subnet or Vpc whose addresses are almost used up.

    A pool that is full is reported as a problem instead.
    """
    owners: list[Subnet | Vpc] = [*cluster.objects.all(Subnet), *cluster.objects.all(Vpc)]
    for each in owners:
        room = each.status.condition(ADDRESSES_AVAILABLE)
        if room and room.reason == "AlmostFull":
            yield "warning", f"{each}: {room.message}"


def _of_objects(cluster: Cluster) -> Iterator[Finding]:
    for kind in _AUDITED:
        for each in cluster.objects.all(kind):
            if not isinstance(each, Service) or _concerns_vpcs(cluster, each):
                yield from object_checks.check(cluster, each)
            if isinstance(each, Pod) and not (each.has_ended or each.is_deleted):
                yield from pod_checks.name_server(cluster, each)


def _concerns_vpcs(cluster: Cluster, service: Service) -> bool:
    is_marked = any("juneau" in key for key in service.metadata.annotations)
    is_refused = service.problem is not None and service.problem.reason in service_checks.NOT_ALLOWED
    return (
        is_marked
        or is_refused
        or any(cluster.vpc_of(pod) != DEFAULT_VPC for pod in cluster.selected(service))
    )


def _with_parts(cluster: Cluster, resource: Resource) -> Iterator[Resource]:
    """Yield the object, and the dependent objects whose problems are reported with it: a Subnet's
    AllocationPool and RouteTable, a Service's VpcEndpoints, a DNSZone's records, and the custom resources
    that refer to a Vpc, each with its own dependents.
    """
    yield resource
    match resource:
        case Vpc():
            for kind in _OF_VPC:
                for part in cluster.objects.referring(kind, resource):
                    yield from _with_parts(cluster, part)
        case Subnet():
            yield from filter(None, (_pool(cluster, resource), table_of(cluster, resource)))
        case Service():
            yield from cluster.objects.referring(VpcEndpoint, resource)
        case res.DNSZone():
            yield from cluster.objects.referring(res.DNSRecord, resource)


def place(cluster: Cluster, pod: Pod) -> str:
    try:
        network = _network(cluster, pod)
    except Forbidden:
        network = f"for Subnet {pod.subnet}"
    return f"{pod.status.pod_ip or 'no address'} {network}, on {pod.spec.node_name or 'no node'}"


def _network(cluster: Cluster, pod: Pod) -> str:
    if pod.spec.host_network:
        return "in the node's network (hostNetwork)"
    vpc = cluster.vpc_of(pod)
    network = "in the cluster network" if vpc == DEFAULT_VPC else f"in Subnet {pod.subnet} of Vpc {vpc}"
    has_foreign_address = pod.status.pod_ip and list(pod_checks.no_address(cluster, pod))
    return f"of another network, not {network}" if has_foreign_address else network


def _pod(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    yield "state", state(pod)
    yield "address", place(cluster, pod)
    yield "dns", ", ".join(pod.spec.dns_config.nameservers) or f"dnsPolicy: {pod.spec.dns_policy}"
    yield (
        "probe ports",
        ", ".join(f"{probe} stands for {own}" for probe, own in pod_checks.original_ports(pod).items()),
    )
    for service in cluster.all(Service, pod.namespace):
        if service.selects(pod):
            label = "backend of" if service.vpc == cluster.vpc_of(pod) else "selected by"
            yield label, f"{service} of Vpc {service.vpc}"


def _caller_range(cluster: Cluster, name: str) -> Iterator[Fact]:
    vpc = cluster.get(Vpc, name)
    for cidr in vpc.status.caller_ranges if vpc else ():
        yield "caller range", f"{cidr}: the source for Services that use caller addresses"


def _pod_caller_range(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    """Look the Vpc up only when the lines are read, because RBAC may forbid it."""
    vpc = cluster.vpc_of(pod)
    yield from _caller_range(cluster, vpc)


def _pod_routes(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    if cluster.vpc_of(pod) != DEFAULT_VPC:
        yield from _routes(cluster, cluster.find(Subnet, pod.subnet))


def _service(service: Service) -> Iterator[Fact]:
    yield "vpc", service.vpc
    yield "type", service.spec.type
    yield "address", service.spec.external_name or service.spec.cluster_ip
    for port in service.spec.ports:
        yield "port", f"{port.port}/{port.protocol.lower()} to {port.target_port or port.port}"
    for port in service.spec.ports:
        if port.node_port:
            yield "node port", f"{port.node_port}/{port.protocol.lower()} for port {port.port}"


def _callers(cluster: Cluster, service: Service) -> Iterator[Fact]:
    for kind in (Vpc, Subnet, VpcEndpoint):
        cluster.all(kind)  # loads them: a kind that was not read would look empty
    found = service_of(service)
    if found and not check_service_access(cluster.objects, service, TRUSTING):
        vpcs = {vpc.name: vpc for vpc in map(vpc_of, cluster.all(Vpc)) if vpc}
        callers = sorted(vpc.name for vpc in policy.callers_of(found, vpcs))
        yield "open to", f"Vpc {', '.join(callers)}" if callers else "no Vpc"
    yield from map(_endpoint, cluster.objects.referring(VpcEndpoint, service))


def _selected(cluster: Cluster, service: Service) -> Iterator[Fact]:
    yield "selector", service_checks.pairs(service.spec.selector)
    for pod in cluster.selected(service):
        yield "pod", f"{pod.name}, {place(cluster, pod)}: {state(pod)}"


def _subnet(cluster: Cluster, subnet: Subnet) -> Iterator[Fact]:
    yield "vpc", subnet.spec.vpc
    yield "addresses", _addresses(cluster, subnet)
    yield "gateway", subnet.status.gateway
    yield "reserved", ", ".join(f"{each.address} for {each.name}" for each in subnet.status.services)
    yield from _routes(cluster, subnet)


def _vpc(cluster: Cluster, vpc: Vpc) -> Iterator[Fact]:
    objects = cluster.objects
    spec = vpc.spec
    yield "internal", "yes: Pods may call its Services" if policy.has_service_routing(spec) else "no"
    yield "consumer", "yes: Pods may call shared Services of other Vpcs" if spec.consume else "no"
    yield (
        "provider",
        f"yes: connections are SNATed into Subnet {spec.nat_source_subnet}"
        if spec.nat_source_subnet
        else "no",
    )
    if spec.caller_addresses:
        yield "provider", "its Services may use caller addresses"
    yield "caller range", ", ".join(map(str, vpc.status.caller_ranges))
    yield "storage key", storage_keys.recorded_key(vpc)
    for subnet in objects.referring(Subnet, vpc):
        yield "subnet", f"{subnet.name}, {_addresses(cluster, subnet)}"
    yield "endpoint pool", ", ".join(map(str, spec.endpoint_pool.cidrs if spec.endpoint_pool else ()))
    yield from map(_endpoint, objects.referring(VpcEndpoint, vpc))
    for peering in objects.referring(res.VpcPeering, vpc):
        yield "peering", f"{peering.name}, between {' and '.join(peering.spec.vpcs)}"
    for attachment in objects.referring(res.TransitGatewayAttachment, vpc):
        yield "attachment", f"{attachment.name}, to TransitGateway {attachment.spec.transit_gateway}"
    for gateway in objects.referring(res.NATGateway, vpc):
        private = "".join(f", {cidr}" for cidr in gateway.spec.allowed_private_cidrs)
        domains = gateway.spec.allowed_domains
        only = "" if domains is None else f", only by spec.allowedDomains ({len(domains)})"
        source = f" from {gateway.spec.egress_address}" if gateway.spec.egress_address else ""
        yield "nat gateway", f"{gateway.name},{source} to public addresses{private}{only}"
    for table in objects.referring(res.RouteTable, vpc):
        yield from router_report.of_table(cluster, table)
    for zone in objects.referring(res.DNSZone, vpc):
        yield "dns zone", f"{zone.name}, {zone.spec.domain}"


def _endpoint(endpoint: VpcEndpoint) -> Fact:
    spec = endpoint.spec
    address = endpoint.status.address or "no address"
    if spec.serve_cluster_ip:
        address += " and the ClusterIP"
    service = f"Service {spec.service.namespace}/{spec.service.name}"
    return "endpoint", f"{endpoint.name}, {address} in Vpc {spec.vpc}, to {service}"


def _addresses(cluster: Cluster, subnet: Subnet) -> str:
    pool = _pool(cluster, subnet) if subnet.spec.vpc != DEFAULT_VPC else None
    used = f", {pool.status.allocated} of {pool.status.capacity} in use" if pool else ""
    return f"{subnet.spec.cidr}{used}"


def _routes(cluster: Cluster, subnet: Subnet) -> Iterator[Fact]:
    table = table_of(cluster, subnet)
    for route in table.status.routes if table else ():
        yield "route", f"{route.dst} by {route.via.type}, {route.state} in {table}"
    yield from router_report.of_table(cluster, table)


def _pool(cluster: Cluster, subnet: Subnet) -> res.AllocationPool | None:
    return cluster.get(res.AllocationPool, generated_names.subnet_pool(subnet.name))


def table_of(cluster: Cluster, subnet: Subnet) -> res.RouteTable | None:
    return cluster.get(res.RouteTable, subnet.spec.route_table or subnet.spec.vpc)


def of_pod(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    """Yield a report line for ingress and one for egress, with the NetworkPolicies that isolate a Pod of a
    VPC. A direction in which none does is left out.
    """
    if pod.subnet == DEFAULT_SUBNET:
        return
    policies = map(policy_of, cluster.all(NetworkPolicy, pod.namespace))
    selecting = [each for each in policies if each.selector.matches(pod.metadata.labels)]
    for direction in Direction:
        names = sorted(each.name for each in selecting if direction in each.directions)
        if names:
            yield direction.value, f"isolated by NetworkPolicy {', '.join(names)}"


def of_policy(cluster: Cluster, given: NetworkPolicy) -> Iterator[Fact]:
    """Yield report lines with the directions in which a NetworkPolicy isolates, the Pods that it selects, and
    a note if it has SCTP ports or is too large, either of which allows nothing.
    """
    policy = policy_of(given)
    for direction in (each for each in Direction if each in policy.directions):
        rules = finish(policy.body.rules(direction))
        yield direction.value, "isolates, with exceptions" if rules else "isolates, and allows nothing"
    pods = [pod for pod in cluster.all(Pod, given.namespace) if policy.selector.matches(pod.metadata.labels)]
    running = [pod for pod in pods if not pod.has_ended]
    for pod in running:
        is_ours = pod.subnet != DEFAULT_SUBNET
        where = (
            f"in Subnet {pod.subnet}"
            if is_ours
            else "in the cluster network, where its CNI plugin enforces it"
        )
        yield "selects", f"{pod}, {where}"
    if not running:
        yield "selects", "no Pod"
    for text in unenforced_part_messages(given):
        yield "note", text
