"""Resolves the target of a trace whose client is in the cluster network, or outside the cluster."""

from __future__ import annotations

from juneau.cli.kubectl.cluster_client import Cluster, ClusterError
from juneau.cli.kubectl.service_exposure import balancer_addresses
from juneau.control.api.resources import EndpointSlice, Node, Service


def find_service(cluster: Cluster, host: str, namespace: str) -> Service | None:
    """Return the Service that the DNS name `host` means, or None if there is none.

    `host` is NAME, which is looked up in `namespace`, or NAME.NAMESPACE, optionally followed by `.svc` and
    the cluster's domain.
    """
    name, *rest = host.rstrip(".").split(".")
    if len(rest) > 1 and rest[1] != "svc":
        return None
    return cluster.get(Service, name, rest[0] if rest else namespace)


def find_hostname(cluster: Cluster, host: str, namespace: str) -> tuple[str, Service | None]:
    """Split a name such as `db-0.db` into a Pod's hostname and its headless Service, if there is one."""
    hostname, _, rest = host.rstrip(".").partition(".")
    service = find_service(cluster, rest, namespace) if rest else None
    return hostname, service if service and service.spec.cluster_ip == "None" else None


def from_pod(cluster: Cluster, service: Service, hostname: str = "") -> list[str]:
    """Return the addresses that the cluster DNS has for a Service: its ClusterIP, or else those of its ready
    endpoints, or of those with this `hostname`.

    Raise ClusterError if there is none.
    """
    if service.has_cluster_ip:
        return [service.spec.cluster_ip]

    addresses = [
        each.addresses[0]
        for found in cluster.all(EndpointSlice, service.namespace)
        if found.service == service.name and found.address_type == "IPv4"
        for each in found.endpoints or ()
        if each.is_ready and each.addresses and hostname in ("", each.hostname)
    ]
    if addresses:
        return addresses
    if hostname:
        raise ClusterError(f"{service} has no ready endpoint with the hostname {hostname} (describe it)")
    raise ClusterError(f"{service} has no ClusterIP and no ready endpoint (describe it)")


def from_outside(cluster: Cluster, service: Service, port: str, node: str) -> tuple[str, str]:
    """Return the address and port at which an external client reaches the Service's `port`, such as "80/tcp".

    They are those of its load balancer, if that has an IPv4 address and is no proxy, or else the address of
    `node` and the node port. If `node` is "", one is chosen. Raise ClusterError if the Service is exposed in
    neither way.
    """
    if not service.has_node_ports:
        raise ClusterError(f"{service} has no node ports (it needs type NodePort or LoadBalancer)")
    status = service.status.load_balancer if balancer_addresses(service) else None
    for each in status.ingress if status else ():
        if "." in each.ip and each.ip_mode != "Proxy":
            return each.ip, port
    number, _, protocol = port.partition("/")
    ports = {
        f"{each.port}/{each.protocol.lower()}": each.node_port
        for each in service.spec.ports
        if each.node_port
    }
    node_port = ports.get(f"{number}/{protocol or 'tcp'}")
    if node_port is None:
        raise ClusterError(
            f"{service} has node ports only for {', '.join(ports) or 'no port'} (write NAME:PORT)"
        )
    address = cluster.find(Node, node or default_node(cluster, service)).internal_ip
    return address, f"{node_port}/{protocol or 'tcp'}"


def node_with(cluster: Cluster, address: str) -> str:
    """Return the name of the node that has this address, or "" if no node has it."""
    found = (
        node for node in cluster.all(Node) if any(each.address == address for each in node.status.addresses)
    )
    return next((node.name for node in found), "")


def balanced_at(cluster: Cluster, address: str) -> Service | None:
    """Return a Service whose load balancer has this address."""
    cluster.read_all()
    return next((each for each in cluster.objects.all(Service) if address in balancer_addresses(each)), None)


def default_node(cluster: Cluster, service: Service | None) -> str:
    """Return the name of the node at which an external client's packet is assumed to arrive.

    A node with a ready backend of `service` is preferred, because with externalTrafficPolicy Local a load
    balancer uses no other. Raise ClusterError if the cluster has no node.
    """
    backends = (pod.spec.node_name for pod in (cluster.selected(service) if service else ()) if pod.is_ready)
    name = min(backends, default="") or min((node.name for node in cluster.all(Node)), default="")
    if name:
        return name
    raise ClusterError("the cluster has no node")
