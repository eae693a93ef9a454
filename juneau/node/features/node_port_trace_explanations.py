"""How `juneau trace` explains a connection to a node port, or to the address of a load balancer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Address
from typing import NamedTuple

from juneau.model import policy
from juneau.model.cluster import DEFAULT_VPC, ClusterView, Service, ServicePort
from juneau.node.features.base import Feature
from juneau.node.features.causes import WRONG_MAPS, Cause, Reason
from juneau.node.features.causes.explain_service_failure import key_of, no_backend
from juneau.node.features.causes.traced_packet import Stage, Step, TracedPacket
from juneau.node.features.node_ports import NodePortSpec, NodePortVpc, node_ports_of, served
from juneau.node.features.services import missing_backend, missing_source
from juneau.node.features.tracked_lookup import Lookup
from juneau.node.networking import node_port_rules
from juneau.packetplane import Backend
from juneau.packetplane.bpf.abi import PlaneCounter, RouteType


class NodePortCauses(Feature[None]):
    """Explains packets to node ports. It is asked before the feature for routes, which would only report that
    no route leads to the node's address.
    """

    def path(self, packet: TracedPacket) -> Iterator[Step]:
        found = _destination(packet)
        if found is None or not packet.is_at_node_ports:
            return
        key = key_of(found.service)
        yield Step(Stage.SERVICE, f"node port {found.node_port} of {key} of Vpc {found.service.vpc}", key)
        if packet.predicted.counter is PlaneCounter.PASS_TO_BACKEND:
            backends = ", ".join(f"{each.ip}:{each.port}" for each in _backends(packet, found))
            yield Step(Stage.RECEIVER, f"one of these backends: {backends}")

    def cause(self, packet: TracedPacket) -> Cause | None:
        view = packet.view
        predicted = packet.predicted
        vpc = packet.pod.vpc
        found = _destination(packet)
        if packet.far is not None or not (predicted.is_refused or predicted.counter.is_drop):
            return None
        if found is not None and vpc not in (found.service.vpc, DEFAULT_VPC):
            key = key_of(found.service)
            text = f"this is a node port of {key} of Vpc {found.service.vpc}; Pods reach only their own"
            return Cause(text, f"create a VpcEndpoint for {key} in Vpc {vpc}")
        if not packet.is_at_node_ports:
            if found is None:
                return None
            return _closed(view, found.service) or _not_in_range(packet, found)
        if found is None:
            text = f"at a node, Pods reach only the node ports of their Vpc, and {vpc} does not have this one"
            return Cause(text, "juneau get service NAME -o yaml shows its node ports")
        match predicted.counter:
            case PlaneCounter.DROP_NO_SOURCE:
                return missing_source(view, found.service)
            case PlaneCounter.DROP_NO_BACKEND_LINK:
                return missing_backend(view, found.service, predicted.backend)
        return _refusal(packet, found) if predicted.is_refused else None


class _NodePortTarget(NamedTuple):
    exposure: NodePortSpec
    service: Service
    port: ServicePort
    node_port: int


def _refusal(packet: TracedPacket, found: _NodePortTarget) -> Cause:
    """Return why a connection to a node port is refused."""
    if _is_local(packet, found) and _only_elsewhere(packet.view, found):
        text = f"{key_of(found.service)} has externalTrafficPolicy Local, and no backend on this node"
        return Cause(text, "connect to a node that passes the check at its healthCheckNodePort")
    if _backends(packet, found):
        return WRONG_MAPS
    return no_backend(packet.view, replace(found.service, only_local=False), found.port)


def _with_node_port(view: ClusterView, number: int, proto: int) -> _NodePortTarget | None:
    for name, exposure in view.all(NodePortSpec).items():
        asked = next(
            (each for each in exposure.ports if (each.node_port, each.proto) == (number, proto)), None
        )
        service = view.services.get(name)
        if asked and service:
            for port in service.ports:
                if (port.port, port.proto) == (asked.port, proto):
                    return _NodePortTarget(exposure, service, port, number)
    return None


def _destination(packet: TracedPacket) -> _NodePortTarget | None:
    view = packet.view
    probe = packet.probe
    route = packet.predicted.route
    if route and route.type == RouteType.BALANCER:
        return _with_node_port(view, route.target, probe.proto)
    is_node = probe.dst in node_port_rules.RANGE or probe.dst in view.node_addresses
    return _with_node_port(view, probe.port, probe.proto) if is_node else None


def node_port_backends(packet: TracedPacket) -> tuple[Service, list[Backend]] | None:
    """Return the Service whose node port the packet reaches, and the backends that may get it. Return None if
    it reaches no node port.
    """
    found = _destination(packet) if packet.is_at_node_ports else None
    return (found.service, _backends(packet, found)) if found else None


def _is_local(packet: TracedPacket, found: _NodePortTarget) -> bool:
    """Return whether `externalTrafficPolicy: Local` applies to the packet: the Service has it, the Service's
    Vpc preserves client addresses, and the sender is in Vpc `default`.
    """
    exposed = served(Lookup(packet.view), (found.service.namespace, found.service.name))
    return packet.pod.vpc == DEFAULT_VPC and exposed is not None and exposed.is_local


def _only_elsewhere(view: ClusterView, found: _NodePortTarget) -> bool:
    return not _ready(view, found, is_local=True) and bool(_ready(view, found, is_local=False))


def _backends(packet: TracedPacket, found: _NodePortTarget) -> list[Backend]:
    local = _ready(packet.view, found, is_local=True) if _is_local(packet, found) else []
    return local or _ready(packet.view, found, is_local=False)


def _ready(view: ClusterView, found: _NodePortTarget, *, is_local: bool) -> list[Backend]:
    ports = filter(None, node_ports_of(Lookup(view), found.exposure, found.service, is_local=is_local))
    wanted = (each for each in ports if (each.port, each.proto) == (found.node_port, found.port.proto))
    return [each for port in wanted for each in port.backends if each.ready]


def _closed(view: ClusterView, service: Service) -> Cause | None:
    vpc = view.vpcs.get(service.vpc)
    if vpc is None or vpc.name in view.all(NodePortVpc):
        return None
    text = f"this is a node port of {key_of(service)}, but Vpc {vpc.name} does not allow node ports"
    return Cause(text, policy.node_ports_advice(vpc.name, vpc), Reason.OTHER, key_of(service))


def _not_in_range(packet: TracedPacket, found: _NodePortTarget) -> Cause | None:
    if (
        packet.probe.dst != node_port_rules.RESTRICTED
        or packet.predicted.counter != PlaneCounter.DROP_NO_ENDPOINT
    ):
        return None
    text = f"{packet.probe.src} is not among the clients of the load balancer of {key_of(found.service)}"
    return Cause(text, "add it to spec.loadBalancerSourceRanges")


def dnat_target(
    view: ClusterView, address: IPv4Address, port: int, proto: int
) -> tuple[IPv4Address, int] | Cause | None:
    """Return the address and port to which a connection from the host network is DNATed, or a Cause if the
    Service's Vpc does not allow node ports.

    Return None if the destination is no node port or load balancer of a Vpc.
    """
    machine = view.machines.get(view.node)
    own = machine.addresses if machine else ()
    for name, exposure in view.all(NodePortSpec).items():
        service = view.services.get(name)
        if service is None:
            continue
        is_node = address in view.node_addresses
        is_balancer = address in exposure.served_balancers(own)
        for each in exposure.ports:
            if each.proto != proto:
                continue
            if is_node and each.node_port == port:
                return _closed(view, service) or (node_port_rules.RANGE[port], port)
            if is_balancer and each.port == port:
                to = node_port_rules.RESTRICTED if exposure.clients else node_port_rules.RANGE[each.node_port]
                return _closed(view, service) or (to, each.node_port)
    return None
