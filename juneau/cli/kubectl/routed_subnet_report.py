"""What the cluster network reaches in a Vpc through `clusterPorts` and `serveClusterIP`, and why not."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address

from juneau.cli.kubectl import condition_findings, service_exposure
from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.control.api.admission import routed_subnets
from juneau.control.api.resources import Node, Pod, Service, Subnet, Vpc, VpcEndpoint
from juneau.control.api.resources.vpc import ROUTED
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC


def is_in_routed_cidr(cluster: Cluster, pod: Pod) -> bool:
    """Return whether the Pod's Subnet lies in a range that the cluster network routes to juneau."""
    subnet = cluster.get(Subnet, pod.subnet)
    routed_cidrs = routed_subnets.routed_cidrs(cluster.objects)
    return subnet is not None and any(subnet.spec.cidr.subnet_of(cidr) for cidr in routed_cidrs)


def serves_cluster_ip(cluster: Cluster, service: Service, port: int) -> bool:
    """Return whether the cluster network reaches a port of a Vpc's Service at its ClusterIP. A VpcEndpoint
    can open that way, and so can the Subnet of one of its backends.
    """
    cluster.all(VpcEndpoint)  # loads them into `cluster.objects`
    for endpoint in cluster.objects.referring(VpcEndpoint, service):
        if endpoint.spec.serve_cluster_ip and endpoint.status.is_true("ServiceAccepted"):
            return True
    subnets = _backend_subnets_if_open(cluster, service, port)
    return any(subnet and subnet.spec.serve_cluster_ips for subnet in subnets)


def serves_backends(cluster: Cluster, service: Service, port: int) -> bool:
    """Return whether the cluster network reaches each Pod behind a port of the Service at its own address."""
    subnets = list(_backend_subnets_if_open(cluster, service, port))  # None for a Pod whose port is closed
    return bool(subnets) and all(subnet is not None for subnet in subnets)


def _backend_subnets_if_open(cluster: Cluster, service: Service, port: int) -> Iterator[Subnet | None]:
    """Yield one item for each Pod behind a TCP port of the Service: the Pod's Subnet if that opens the Pod's
    target port to the cluster network, and otherwise None.

    Nothing is yielded if the Service has no such port.
    """
    tcp_ports = (declared for declared in service.spec.ports if declared.protocol == "TCP")
    service_port = next((declared for declared in tcp_ports if declared.port == port), None)
    for pod in cluster.selected_pods(service):
        if service_port and not pod.has_ended:
            subnet = cluster.get(Subnet, pod.subnet)
            is_open = service_exposure.target_port(pod, service_port) in _open_cluster_ports(subnet)
            yield subnet if is_open else None


def _open_cluster_ports(subnet: Subnet | None) -> tuple[int, ...]:
    """Return the ports at which the cluster network reaches a Subnet's Pods. They open once it is routed."""
    return subnet.spec.cluster_ports if subnet and subnet.status.is_true(ROUTED) else ()


def pod_facts(cluster: Cluster, pod: Pod) -> Iterator[Fact]:
    if pod.subnet != DEFAULT_SUBNET:
        yield from subnet_facts(cluster, cluster.get(Subnet, pod.subnet))


def subnet_facts(cluster: Cluster, subnet: Subnet | None) -> Iterator[Fact]:
    """Yield report lines with a Subnet's `clusterPorts`, and with the source addresses that their clients
    get.
    """
    if subnet is None or not subnet.spec.cluster_ports:
        return

    ports = ", ".join(map(str, subnet.spec.cluster_ports))
    if not _open_cluster_ports(subnet):
        yield "cluster ports", f"{ports}: closed, until the condition {ROUTED} of {subnet} is True"
        return

    cluster_ip_note = ", also through ClusterIPs" if subnet.spec.serve_cluster_ips else ""
    yield "cluster ports", f"{ports}: open to ordinary Pods and nodes{cluster_ip_note}"
    vpc = cluster.get(Vpc, subnet.spec.vpc)
    snat_subnet = cluster.get(Subnet, vpc.spec.nat_source_subnet) if vpc else None
    if snat_subnet:
        yield "snat", f"clients of cluster ports: into {snat_subnet.spec.cidr}, which only an ipBlock matches"


def vpc_facts(cluster: Cluster, vpc: Vpc) -> Iterator[Fact]:
    """Yield report lines with a Vpc's routed CIDRs, and with its Subnets that the cluster network reaches."""
    yield "routed cidrs", ", ".join(map(str, vpc.spec.routed_cidrs))
    if vpc.name == DEFAULT_VPC:  # it stands for the cluster network, so list the Subnets of all Vpcs
        subnets = list(routed_subnets.subnets_in(cluster.objects, *vpc.spec.routed_cidrs))
    else:
        subnets = [subnet for subnet in cluster.objects.referring(Subnet, vpc) if _open_cluster_ports(subnet)]

    for subnet in subnets:
        ports = ", ".join(map(str, _open_cluster_ports(subnet))) or "none"
        yield (
            "routed subnet",
            f"{subnet.name}, {subnet.spec.cidr} in Vpc {subnet.spec.vpc}; open ports: {ports}",
        )


def check_subnet(subnet: Subnet) -> Iterator[Finding]:
    """Yield a finding if the Subnet has `clusterPorts` that its condition Routed reports as closed."""
    routed = subnet.status.condition(ROUTED)
    if subnet.spec.cluster_ports and routed and routed.status != "True":
        yield condition_findings.finding_from_message(
            f"the clusterPorts of {subnet} are closed", routed.message
        )


def check_vpc(cluster: Cluster, vpc: Vpc) -> Iterator[Finding]:
    """Yield a finding for each node whose address is in the Vpc's `routedCIDRs`. The webhook cannot prevent
    that, because it is not called when a node joins.
    """
    for cidr in vpc.spec.routed_cidrs:
        for node in cluster.all(Node):
            try:
                address = IPv4Address(node.internal_ip)
            except ValueError:  # the node has no InternalIP yet
                continue
            if address in cidr:
                cause = f"other nodes cannot reach {node}, because its address is in the routed range {cidr}"
                yield Finding(cause, f"give it another address, or narrow spec.routedCIDRs of {vpc}")


def check_endpoint(cluster: Cluster, endpoint: VpcEndpoint) -> Iterator[Finding]:
    """Yield a finding if a VpcEndpoint has `serveClusterIP`, but its Service's ClusterIP cannot be served."""
    if endpoint.spec.serve_cluster_ip:
        service = cluster.get(Service, endpoint.spec.service.name, endpoint.spec.service.namespace)
        for refusal in routed_subnets.check_cluster_ip_is_served(endpoint, service):
            yield Finding(f"{endpoint}: {refusal.cause}", refusal.hint)
