"""What the cluster network reaches in a Vpc through `clusterPorts` and `serveClusterIP`, and why not."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address

from juneau.cli.kubectl import condition_findings, service_exposure
from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.control.api.admission import routed_subnets
from juneau.control.api.resources import Node, Pod, Service, Subnet, Vpc, VpcEndpoint
from juneau.control.api.resources.vpc import ROUTED
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC


def is_in_routed_cidr(cluster: Cluster, pod: Pod) -> bool:
    subnet = cluster.get(Subnet, pod.subnet)
    routed = routed_subnets.routed_cidrs(cluster.objects)
    return subnet is not None and any(map(subnet.spec.cidr.subnet_of, routed))


def serves_cluster_ip(cluster: Cluster, service: Service, port: int) -> bool:
    cluster.all(VpcEndpoint)  # loads them into `cluster.objects`
    endpoints = cluster.objects.referring(VpcEndpoint, service)
    if any(each.spec.serve_cluster_ip and each.status.is_true("ServiceAccepted") for each in endpoints):
        return True
    return any(subnet and subnet.spec.serve_cluster_ips for subnet in _open_subnets(cluster, service, port))


def serves_backends(cluster: Cluster, service: Service, port: int) -> bool:
    """Return whether the cluster network reaches each Pod behind a port of the Service at its own address."""
    subnets = list(_open_subnets(cluster, service, port))
    return bool(subnets) and all(subnets)


def _open_subnets(cluster: Cluster, service: Service, port: int) -> Iterator[Subnet | None]:
    """Yield the Subnet of each Pod behind a port of the Service, or None if the target port is closed."""
    wanted = next((each for each in service.spec.ports if (each.port, each.protocol) == (port, "TCP")), None)
    for pod in cluster.selected(service):
        if wanted and not pod.has_ended:
            subnet = cluster.get(Subnet, pod.subnet)
            yield subnet if service_exposure.target_port(pod, wanted) in _open_ports(subnet) else None


def _open_ports(subnet: Subnet | None) -> tuple[int, ...]:
    return subnet.spec.cluster_ports if subnet and subnet.status.is_true(ROUTED) else ()


def of_pod(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    if pod.subnet != DEFAULT_SUBNET:
        yield from of_subnet(cluster, cluster.get(Subnet, pod.subnet))


def of_subnet(cluster: Cluster, subnet: Subnet | None) -> Iterator[Fact]:
    if subnet is None or not subnet.spec.cluster_ports:
        return

    ports = ", ".join(map(str, subnet.spec.cluster_ports))
    if not _open_ports(subnet):
        yield "cluster ports", f"{ports}: closed, until the condition {ROUTED} of {subnet} is True"
        return

    also = ", also through ClusterIPs" if subnet.spec.serve_cluster_ips else ""
    yield "cluster ports", f"{ports}: open to ordinary Pods and nodes{also}"
    vpc = cluster.get(Vpc, subnet.spec.vpc)
    source = cluster.get(Subnet, vpc.spec.nat_source_subnet) if vpc else None
    if source:
        yield "snat", f"clients of cluster ports: into {source.spec.cidr}, which only an ipBlock matches"


def of_vpc(cluster: Cluster, vpc: Vpc) -> Iterator[Fact]:
    yield "routed cidrs", ", ".join(map(str, vpc.spec.routed_cidrs))
    if vpc.name == DEFAULT_VPC:
        subnets = list(routed_subnets.subnets_in(cluster.objects, *vpc.spec.routed_cidrs))
    else:
        subnets = [each for each in cluster.objects.referring(Subnet, vpc) if _open_ports(each)]

    for subnet in subnets:
        ports = ", ".join(map(str, _open_ports(subnet))) or "none"
        yield (
            "routed subnet",
            f"{subnet.name}, {subnet.spec.cidr} in Vpc {subnet.spec.vpc}; open ports: {ports}",
        )


def check_subnet(subnet: Subnet) -> Iterator[Finding]:
    routed = subnet.status.condition(ROUTED)
    if subnet.spec.cluster_ports and routed and routed.status != "True":
        yield condition_findings.from_message(f"the clusterPorts of {subnet} are closed", routed.message)


def check_vpc(cluster: Cluster, vpc: Vpc) -> Iterator[Finding]:
    """Report the nodes that have joined with an address of the `routedCIDRs`. Admission sees no Nodes."""
    for cidr in vpc.spec.routed_cidrs:
        for node in cluster.all(Node):
            with suppress(ValueError):  # it has no address yet
                if IPv4Address(node.internal_ip) in cidr:
                    cause = (
                        f"other nodes cannot reach {node}, because its address is in the routed range {cidr}"
                    )
                    yield Finding(cause, f"give it another address, or narrow spec.routedCIDRs of {vpc}")


def check_endpoint(cluster: Cluster, endpoint: VpcEndpoint) -> Iterator[Finding]:
    if endpoint.spec.serve_cluster_ip:
        service = cluster.get(Service, endpoint.spec.service.name, endpoint.spec.service.namespace)
        for refusal in routed_subnets.check_cluster_ip_is_served(endpoint, service):
            yield Finding(f"{endpoint}: {refusal.cause}", refusal.hint)
