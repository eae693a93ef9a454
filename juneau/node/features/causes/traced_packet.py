"""The packet that `juneau trace` traces, as features see it."""

from __future__ import annotations

from enum import IntEnum, auto
from ipaddress import IPv4Address
from typing import NamedTuple

from juneau.control.api.resources import Key
from juneau.model.cluster import DEFAULT_VPC, ClusterView, Pod
from juneau.node.features.backends import behind_pod_address
from juneau.node.features.causes import explain_route_lookup
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps.packet_dry_run import Prediction, TracePacket


class Stage(IntEnum):
    """The order of the steps of a path."""

    SENDER = auto()
    ROUTE = auto()
    GATEWAY = auto()
    ENDPOINT = auto()
    SERVICE = auto()
    SOURCE = auto()
    RECEIVER = auto()


class Step(NamedTuple):
    stage: Stage
    text: str
    to: Key | None = None
    """The object that this step sends the packet to, for machine-readable output."""


class TracedPacket:
    def __init__(
        self, view: ClusterView, pod: Pod, probe: TracePacket, predicted: Prediction, vpc: str
    ) -> None:
        self.view = view
        self.pod = pod
        self.probe = probe
        self.predicted = predicted
        self.vpc = vpc
        """The Vpc whose Pod is meant as the target, or "" for whatever has the address."""
        self.subnet = view.subnets[pod.subnet]
        self.is_at_node_ports = int(predicted.cluster_ip or 0) in view.vpc_by_id
        """Whether the BPF maps forward the packet to the node ports of a VPC, so that no route of a
        RouteTable applies.
        """
        # BPF finds the link-local address of a service before it looks for a route.
        is_virtual = probe.dst.is_link_local and predicted.counter is PlaneCounter.PASS_TO_SERVICE
        is_unrouted = self.is_at_node_ports or (is_virtual and not predicted.route)
        self.route = None if is_unrouted else explain_route_lookup.route_to(view, self.subnet, probe.dst)
        """The route for the destination according to the cluster's objects, not the BPF maps. It is None if
        no route matches or the packet bypasses routing.
        """
        self.far = explain_route_lookup.destination(view, self.subnet, probe.dst)
        """The destination Subnet that the routes lead to, or None if they lead to no Subnet."""
        self.receiver = view.pods_by_vpc_ip.get((self.far.vpc, probe.dst)) if self.far else None
        self.service = view.service_by_ip.get(predicted.cluster_ip) if predicted.cluster_ip else None
        """The Service that the BPF maps select for the packet, or None if it goes to no Service."""
        self.pod_address = behind_pod_address(view, probe.dst) if pod.vpc == DEFAULT_VPC else None
        """If the sender is in Vpc `default`, and the destination is one of a VpcEndpoint's per-Pod addresses:
        that VpcEndpoint, and the name of the backend Pod. Otherwise None.
        """
        if self.pod_address and predicted.cluster_ip == probe.dst:
            self.service = view.services.get(self.pod_address[0].service)

        self.is_to_routed_cidr = is_routed(view, pod, probe.dst)
        self.routed_subnet = None
        """The Subnet that has the destination, if that is in the `routedCIDRs` of the sender's Vpc."""
        self.routed_pod = None
        """The Pod that has the destination there."""
        if self.is_to_routed_cidr:
            self.routed_subnet = next(
                (each for each in view.subnets.values() if probe.dst in each.cidr), None
            )
        if self.routed_subnet:
            self.routed_pod = view.pods_by_vpc_ip.get((self.routed_subnet.vpc, probe.dst))

    @property
    def is_forwarded(self) -> bool:
        """Whether `pod` sends as a router, with another's address."""
        return self.probe.src != self.pod.ip

    @property
    def ends_at_snat_address(self) -> bool:
        """Whether this node sends the packet to the SNAT address of another, which accepts only replies."""
        if self.far is None or self.predicted.counter.is_drop:
            return False
        return self.probe.dst in self.view.sources_elsewhere.get(self.far.vpc, ())


def is_routed(view: ClusterView, sender: Pod, address: IPv4Address) -> bool:
    """Return whether the sender is in the cluster network, and `address` in its `routedCIDRs`."""
    return sender.vpc == DEFAULT_VPC and any(address in cidr for cidr in view.vpcs[DEFAULT_VPC].routed_cidrs)
