"""How a Service is exposed outside its Vpc, and whether NetworkPolicies allow those clients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address
from typing import Final

from juneau.base.interruptible_work import finish
from juneau.cli.kubectl.cluster_client import Cluster, Forbidden
from juneau.cli.kubectl.findings_report import Fact, Finding
from juneau.control.api import resources as res
from juneau.control.api.admission.node_port_and_ingress import SERVICE_SUFFIX
from juneau.control.api.conversion.network_policies import make_policy_pod, policy_of
from juneau.control.api.resources import NetworkPolicy, Pod, Service, Subnet, Vpc
from juneau.control.api.resources.core import NODE_PORTS, ServicePort
from juneau.model.cluster import DEFAULT_VPC
from juneau.model.ids import Protocol
from juneau.model.netpol.semantics import Block, Direction, Policy, PolicyFlow
from juneau.model.netpol.suggested_rule import ALSO_ADMITS, format_ingress_rule
from juneau.model.policy import is_carried

_CONTROLLER: Final = "an ingress controller"


def balancer_addresses(service: Service) -> list[str]:
    """Return the addresses or host names in the status of a LoadBalancer Service."""
    status = service.status.load_balancer if service.spec.type == "LoadBalancer" else None
    found = (
        each.ip or (each.model_extra or {}).get("hostname") for each in (status.ingress if status else ())
    )
    return [each for each in found if each]


def facts(service: Service) -> Iterator[Fact]:
    """Yield the report lines that follow from the Service object alone: its load balancer's addresses and
    source ranges, traffic policies, health check port, session affinity, False conditions, and a note on its
    node ports.
    """
    spec = service.spec
    if spec.type == "LoadBalancer":
        yield "load balancer", ", ".join(balancer_addresses(service)) or "pending: its status has no address"
        yield "source ranges", ", ".join(spec.load_balancer_source_ranges)
    if service.has_node_ports:
        yield "traffic policy", f"externalTrafficPolicy: {spec.external_traffic_policy}"
    if service.has_cluster_ip:
        yield "traffic policy", f"internalTrafficPolicy: {spec.internal_traffic_policy}"
    if spec.health_check_node_port:
        yield "health check", f"node port {spec.health_check_node_port}"
    if service.affinity_s:
        yield "affinity", f"ClientIP, for {service.affinity_s} s"
    for each in service.status.conditions:
        if each.status == "False":
            yield "condition", ": ".join(filter(None, (f"{each.type} is False", each.reason, each.message)))
        elif each.type == NODE_PORTS:
            yield "note", each.message


def client_addresses(cluster: Cluster, service: Service) -> Iterator[Fact]:
    """Yield the source addresses that the backends and their policies see for clients outside the Vpc."""
    clients = _snat_clients(cluster, service)
    if clients:
        subnet = _snat_subnet(cluster, service)
        if subnet:
            yield "snat", f"{', '.join(clients)}: into {subnet.spec.cidr}"
    if _uses_caller_addresses(cluster, service):
        yield "snat", "Pods of other Vpcs: into the caller range of their Vpc, which kubectl get vpcs shows"
    if _keeps_client_address(cluster, service):
        yield "snat", "none for external clients of node ports, unless their address is also used in the Vpc"


def isolation(cluster: Cluster, service: Service) -> Iterator[Fact]:
    backends = _backends(cluster, service)
    names = sorted({each.name for policies in _isolating(cluster, backends) for each in policies})
    if names:
        yield "ingress", f"isolated by NetworkPolicy {', '.join(names)}"


def denied_clients(cluster: Cluster, service: Service) -> Iterator[Finding]:
    """Yield a finding if the NetworkPolicies of a backend deny SNATed clients at every port of the Service.

    A single denied port is no finding, because it may be closed on purpose.
    """
    backends = _backends(cluster, service)
    isolated = [pair for pair in zip(backends, _isolating(cluster, backends), strict=True) if pair[1]]
    ports = [port for port in service.spec.ports if is_carried(port.protocol)]
    if not isolated or not ports:
        return
    try:
        clients = _snat_clients(cluster, service)
        subnet = _snat_subnet(cluster, service)
        if not clients or subnet is None:
            return
        sources = _snat_addresses(cluster, subnet)
    except Forbidden:
        yield from _without_ip_block(cluster, service, isolated)
        return
    for pod, policies in isolated:
        if not any(all(_allows(policies, pod, port, source) for source in sources) for port in ports):
            wanted = ({"port": each.target_port or each.port, "protocol": each.protocol} for each in ports)
            rule = format_ingress_rule(subnet.spec.cidr, wanted)
            yield _finding(service, policies, clients, str(subnet.spec.cidr), f"the rule {rule}")
            return


def _without_ip_block(
    cluster: Cluster, service: Service, isolated: Sequence[tuple[Pod, list[Policy]]]
) -> Iterator[Finding]:
    """Yield a finding if a backend's policies have no ipBlock at all, and so deny every SNATed client.

    `isolated` pairs each backend with the policies that isolate it for ingress. This check is for users who
    may not read the Vpc, and therefore do not know the CIDR of the SNAT addresses.
    """
    clients = [_CONTROLLER] if cluster.get(Service, service.name + SERVICE_SUFFIX, service.namespace) else []
    state = service.condition(NODE_PORTS)
    if state and state.status == "True":
        clients.append("clients of node ports")
    if not clients:
        return
    for _, policies in isolated:
        rules = (rule for each in policies for rule in finish(each.body.rules(Direction.INGRESS)))
        if not any(isinstance(peer, Block) for rule in rules for peer in rule.peers):
            where = f"the natSourceSubnet of Vpc {service.vpc}"
            yield _finding(service, policies, clients, where, "a rule with an ipBlock for that Subnet")
            return


def _finding(service: Service, policies: list[Policy], clients: list[str], where: str, rule: str) -> Finding:
    cause = (
        f"NetworkPolicy {', '.join(each.name for each in policies)} denies {' and '.join(clients)} at"
        f" {service}: connections from outside the Vpc are SNATed into {where}, and match no selector"
    )
    return Finding(cause, f"add to spec.ingress of NetworkPolicy {policies[0].name} {rule} ({ALSO_ADMITS})")


def _backends(cluster: Cluster, service: Service) -> list[Pod]:
    running = (pod for pod in cluster.selected(service) if pod.status.pod_ip and not pod.has_ended)
    return [pod for pod in running if cluster.vpc_of(pod) == service.vpc != DEFAULT_VPC]


def _isolating(cluster: Cluster, pods: Sequence[Pod]) -> list[list[Policy]]:
    """Return the policies that isolate each of these Pods of one namespace for ingress."""
    given = cluster.all(NetworkPolicy, pods[0].namespace) if pods else []
    converted = map(policy_of, sorted(given, key=lambda each: each.name))
    policies = [each for each in converted if Direction.INGRESS in each.directions]
    return [[each for each in policies if each.selector.matches(pod.metadata.labels)] for pod in pods]


def target_port(pod: Pod, port: ServicePort) -> int:
    """Return the Pod's port behind a port of a Service, or 0 if it has none with that name."""
    target = port.target_port or port.port
    named = (each.port for each in pod.named_ports if (each.name, each.protocol) == (target, port.protocol))
    return target if isinstance(target, int) else next(named, 0)


def _allows(policies: list[Policy], pod: Pod, port: ServicePort, source: IPv4Address) -> bool:
    member = make_policy_pod(pod.namespace, IPv4Address(0), pod.metadata.labels, pod.named_ports)
    number = target_port(pod, port)
    flow = PolicyFlow(source, None, Protocol[port.protocol], number, number)
    return any(each.allows(Direction.INGRESS, member, flow, None) for each in policies)


def _snat_clients(cluster: Cluster, service: Service) -> list[str]:
    """Return a description of each kind of client outside the Vpc that reaches the Service through SNAT."""
    if service.vpc == DEFAULT_VPC:
        return []
    vpc = cluster.get(Vpc, service.vpc)
    if vpc is None:
        return []
    cluster.all(res.VpcEndpoint)  # loads them into `cluster.objects`
    endpoints = [
        e.spec for e in cluster.objects.referring(res.VpcEndpoint, service) if e.spec.vpc != vpc.name
    ]
    has_node_ports = service.has_node_ports and vpc.spec.node_ports
    others = [each.vpc for each in endpoints if not each.ingress]
    if _uses_caller_addresses(cluster, service):
        has_other_clients = DEFAULT_VPC in others
    else:
        has_other_clients = service.shared or bool(others)
    kinds = {
        _CONTROLLER: any(each.ingress for each in endpoints),
        "clients of node ports": has_node_ports and not _keeps_client_address(cluster, service),
        "clients in other Vpcs": has_other_clients,
    }
    return [name for name, is_published in kinds.items() if is_published]


def _uses_caller_addresses(cluster: Cluster, service: Service) -> bool:
    vpc = cluster.get(Vpc, service.vpc) if service.caller_addresses else None
    return vpc is not None and vpc.spec.caller_addresses


def _keeps_client_address(cluster: Cluster, service: Service) -> bool:
    vpc = cluster.get(Vpc, service.vpc) if service.has_local_ingress else None
    return vpc is not None and vpc.spec.preserve_client_ip


def _snat_subnet(cluster: Cluster, service: Service) -> Subnet | None:
    vpc = cluster.get(Vpc, service.vpc)
    return cluster.get(Subnet, vpc.spec.nat_source_subnet) if vpc else None


def _snat_addresses(cluster: Cluster, subnet: Subnet) -> list[IPv4Address]:
    """Return the SNAT address that each node has in the Subnet's Vpc."""
    own = (each for each in cluster.all(res.ServiceNATAttachment) if each.spec.vpc == subnet.spec.vpc)
    return [IPv4Address(each.status.assigned_ip) for each in own if each.status.assigned_ip]
