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
    name, *other_labels = host.rstrip(".").split(".")
    if len(other_labels) > 1 and other_labels[1] != "svc":
        return None  # an external name, such as www.example.com
    if other_labels:
        namespace = other_labels[0]
    return cluster.get(Service, name, namespace)


def find_hostname(cluster: Cluster, host: str, namespace: str) -> tuple[str, Service | None]:
    """Split a name such as `db-0.db` into a Pod's hostname and the headless Service that the rest names.

    The Service is None if it does not exist or is not headless, because only a headless Service gives its
    Pods names of their own.
    """
    hostname, _, service_host = host.rstrip(".").partition(".")
    service = find_service(cluster, service_host, namespace) if service_host else None
    is_headless = service is not None and service.spec.cluster_ip == "None"
    return hostname, service if is_headless else None


def resolve_for_pod(cluster: Cluster, service: Service, hostname: str = "") -> list[str]:
    """Return the addresses that the cluster DNS has for a Service: its ClusterIP, or else those of its ready
    endpoints, or of those with this `hostname`.

    Raise ClusterError if there is none.
    """
    if service.has_cluster_ip:
        return [service.spec.cluster_ip]

    addresses = [
        endpoint.addresses[0]
        for endpoint_slice in cluster.all(EndpointSlice, service.namespace)
        if endpoint_slice.service == service.name and endpoint_slice.address_type == "IPv4"
        for endpoint in endpoint_slice.endpoints or ()
        if endpoint.is_ready and endpoint.addresses and hostname in ("", endpoint.hostname)
    ]
    if addresses:
        return addresses
    if hostname:
        raise ClusterError(f"{service} has no ready endpoint with the hostname {hostname} (describe it)")
    raise ClusterError(f"{service} has no ClusterIP and no ready endpoint (describe it)")


def resolve_for_external_client(cluster: Cluster, service: Service, port: str, node: str) -> tuple[str, str]:
    """Return the address and port at which an external client reaches the Service's `port`, such as "80/tcp".

    They are those of its load balancer, if that has an IPv4 address and is no proxy, or else the address of
    `node` and the node port. If `node` is "", one is chosen. Raise ClusterError if the Service is exposed in
    neither way.
    """
    if not service.has_node_ports:
        raise ClusterError(f"{service} has no node ports (it needs type NodePort or LoadBalancer)")

    # A load balancer in the mode Proxy sends to a node port, so packets never arrive with its address.
    status = service.status.load_balancer if balancer_addresses(service) else None
    for ingress in status.ingress if status else ():
        is_ipv4 = "." in ingress.ip
        if is_ipv4 and ingress.ip_mode != "Proxy":
            return ingress.ip, port

    # Without a usable load balancer, the client connects to a node port.
    number, _, protocol = port.partition("/")
    node_ports = {
        f"{service_port.port}/{service_port.protocol.lower()}": service_port.node_port
        for service_port in service.spec.ports
        if service_port.node_port
    }
    node_port = node_ports.get(f"{number}/{protocol or 'tcp'}")
    if node_port is None:
        raise ClusterError(
            f"{service} has node ports only for {', '.join(node_ports) or 'no port'} (write NAME:PORT)"
        )
    address = cluster.find(Node, node or assumed_entry_node(cluster, service)).internal_ip
    return address, f"{node_port}/{protocol or 'tcp'}"


def find_node_with_address(cluster: Cluster, address: str) -> str:
    """Return the name of the node that has this address, or "" if no node has it."""
    for node in cluster.all(Node):
        if any(node_address.address == address for node_address in node.status.addresses):
            return node.name
    return ""


def find_service_by_balancer_address(cluster: Cluster, address: str) -> Service | None:
    """Return a Service whose load balancer has this address."""
    cluster.read_all()  # the Service may be in any namespace
    return next(
        (service for service in cluster.objects.all(Service) if address in balancer_addresses(service)), None
    )


def assumed_entry_node(cluster: Cluster, service: Service | None) -> str:
    """Return the name of the node at which an external client's packet is assumed to arrive.

    A node with a ready backend of `service` is preferred, because with externalTrafficPolicy Local a load
    balancer uses no other. Raise ClusterError if the cluster has no node.
    """
    backends = cluster.selected_pods(service) if service else []
    backend_nodes = [pod.spec.node_name for pod in backends if pod.is_ready]
    # `min` makes the choice the same in every run.
    name = min(backend_nodes, default="") or min((node.name for node in cluster.all(Node)), default="")
    if not name:
        raise ClusterError("the cluster has no node")
    return name
