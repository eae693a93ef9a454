"""Predicts what happens to a packet from a Pod, and explains it: for `juneau trace`.

What happens follows from the BPF maps of this node (`juneau.packetplane.maps.prediction`). Each feature
explains it, from the objects of the cluster. If these would let the packet pass, the maps are wrong.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from ipaddress import AddressValueError, IPv4Address
from operator import attrgetter
from typing import Any, Final, NamedTuple

from juneau.control.api.manifest.source_locations import did_you_mean
from juneau.control.api.resources import Key
from juneau.model.cluster import DEFAULT_VPC, ClusterView, Pod
from juneau.model.ids import Protocol as IpProtocol
from juneau.node.features.base import Feature
from juneau.node.features.causes import BY_SERVICE, Cause, Reason
from juneau.node.features.causes.dns import NameResolver
from juneau.node.features.causes.traced_packet import TracedPacket
from juneau.node.features.node_port_causes import dnat_target
from juneau.node.features.services import ready_backends
from juneau.node.node import Node
from juneau.node.observe.counter_help import PLANE, explain
from juneau.packetplane.bpf.abi import PlaneCounter
from juneau.packetplane.maps.prediction import TracePacket

_TARGET: Final = re.compile(r"(?P<host>[\w.-]+)(:(?P<port>\d{1,5})(/(?P<proto>tcp|udp))?)?")
_OLD_VIEW_S: Final = 2
"""It is usual that a watch ends, and is opened again at once."""


class Untraceable(Exception):
    """The packet cannot be traced, for example because there is no such Pod."""


class Target(NamedTuple):
    host: str
    """An address or a name."""
    port: int = 0
    proto: IpProtocol = IpProtocol.ICMP

    def at(self, host: object) -> str:
        return f"{host}:{self.port}/{self.proto.name.lower()}" if self.port else f"{host} (ping)"


def trace(node: Node, source: str, target: str, vpc: str = "", *, view_age_s: float = 0) -> dict[str, Any]:
    """Return the result of `juneau trace`, ready for JSON. `source`: NAMESPACE/NAME of a Pod.

    `vpc`: the target is a Pod of this Vpc; "": whatever has its address. `view_age_s`: for how long no
    changes have reached the node. Raises Untraceable.
    """
    view, plane = node.view, node.plane
    if not view.synced:
        raise Untraceable("this node has not read all objects yet (see the log of its daemon)")
    old = f"no changes have reached node {view.node} for {view_age_s:.0f} s, so it may use outdated objects"
    pod, to = _pod(view, source), _parse(target)
    answer: dict[str, Any] = {
        "from": f"Pod {source}, {pod.ip} in Subnet {pod.subnet} of Vpc {pod.vpc}",
        "to": to.at(to.host),
        "path": [],
        "objects": [],
        "nodes": [],
        "counter": "",
        "note": old if view_age_s >= _OLD_VIEW_S else "",
    }
    try:
        address = IPv4Address(to.host)
    except AddressValueError:
        found = _resolve(view, pod, to.host)
        if isinstance(found, Cause):
            return answer | _result("unknown name", found)
        address = found
        answer["to"] = f"{to.at(address)}, the address of {to.host}"
    if address.is_loopback or address == pod.ip:
        answer["path"] = ["the loopback interface of the sender"]
        itself = Key("Pod", pod.name, pod.namespace)
        return answer | _result("passes", _mistaken(pod, address, vpc, itself, pod.vpc))
    inside = dnat_target(view, address, to.port, to.proto) if pod.vpc == DEFAULT_VPC else None
    if isinstance(inside, Cause):
        return answer | _result("refused", inside)
    if inside is not None:
        address, to = inside[0], to._replace(port=inside[1])
    elif _is_on_node(view, pod, address):
        text = "Pods of Vpc default are in the host network, which carries this packet without juneau"
        return answer | _result("not carried by juneau", Cause(text, ""))
    path = plane.path_to(view.vpcs[pod.vpc].vpc_id, pod.ip)
    ifindex = plane.host_ifindex if pod.vpc == DEFAULT_VPC else path.ifindex if path else 0
    is_local = pod.vpc != DEFAULT_VPC and address in view.subnets[pod.subnet].cidr
    probe = TracePacket(ifindex, pod.ip, address, to.port, to.proto, is_local)
    predicted = plane.predict(probe)
    packet = TracedPacket(view, pod, probe, predicted, vpc)
    steps = sorted((step for each in node.features for step in each.path(packet)), key=attrgetter("stage"))
    cause = _cause(packet, node.features)
    counter = (
        PlaneCounter.DROP_POLICY_INGRESS if cause and cause.reason is Reason.ISOLATED else predicted.counter
    )
    result = "dropped" if counter.is_drop else "refused" if predicted.is_refused else "passes"
    return (
        answer
        | _result(result, cause)
        | {
            "path": [step.text for step in steps],
            "objects": [step.to for step in steps if step.to],
            "nodes": sorted(_nodes(packet) - {view.node, ""}),
            "counter": f"bpf.{counter.label}",
        }
    )


def _result(result: str, cause: Cause | None) -> dict[str, Any]:
    text, advice, reason, about = cause or Cause("", "")
    return {"result": result, "cause": text, "advice": advice, "reason": reason, "about": about}


def _pod(view: ClusterView, source: str) -> Pod:
    namespace, _, name = source.rpartition("/")
    pod = view.pods.get((namespace or "default", name))
    if pod is None or pod.vpc not in view.vpcs or pod.subnet not in view.subnets:
        known = sorted("/".join(key) for key, each in view.pods.items() if not view.is_elsewhere(each))
        where = f"on node {view.node}" if view.only_used else "of its own"
        raise Untraceable(f"no Pod {source} has an interface {where} ({did_you_mean(source, known)})")
    if view.is_elsewhere(pod):
        raise Untraceable(f"Pod {source} runs on node {pod.node} (trace there, or with kubectl juneau trace)")
    return pod


def _parse(target: str) -> Target:
    found = _TARGET.fullmatch(target)
    if found is None or int(found["port"] or 0) > 0xFFFF:
        raise Untraceable(
            f"{target}: not ADDRESS:PORT or NAME:PORT, with /udp for UDP (without a port: ping)"
        )
    if not found["port"]:
        return Target(found["host"])
    return Target(found["host"], int(found["port"]), IpProtocol[(found["proto"] or "tcp").upper()])


def _is_on_node(view: ClusterView, pod: Pod, address: IPv4Address) -> bool:
    """Return whether the node's kernel carries the packet: it has no route into the packet plane for it."""
    ranges = (*view.vpcs[pod.vpc].endpoint_pool, *([view.service_cidr] if view.service_cidr else []))
    return pod.vpc == DEFAULT_VPC and not any(address in cidr for cidr in ranges)


def _resolve(view: ClusterView, pod: Pod, name: str) -> IPv4Address | Cause:
    if pod.vpc == DEFAULT_VPC and view.service_cidr is None:
        raise Untraceable(f"{name}: only the cluster DNS resolves this name (give its address)")
    try:
        return NameResolver(view, pod).resolve(name)
    except ValueError as error:
        raise Untraceable(f"{name}: {error}") from None


def _mistaken(pod: Pod, address: IPv4Address, wanted: str, instead: object, of: str) -> Cause | None:
    """Return a cause if the address of a Pod in Vpc `wanted` means something of the Vpc `of` to `pod`."""
    if wanted in ("", of):
        return None
    text = f"the target is in Vpc {wanted}; in Vpc {pod.vpc}, its address {address} overlaps with {instead}"
    return Cause(text, BY_SERVICE)


def _cause(packet: TracedPacket, features: Sequence[Feature[Any]]) -> Cause | None:
    """Return why the packet does not reach its target; None: it does."""
    counter = packet.predicted.counter
    found = _other_target(packet) or next(filter(None, (each.cause(packet) for each in features)), None)
    if found is None and counter.is_drop:
        return Cause(explain(f"bpf.{counter.label}", PLANE).removeprefix("drop: "), "see docs/operations.md")
    return found


def _other_target(packet: TracedPacket) -> Cause | None:
    """Return a cause if the address of the wanted Pod has another meaning for the sender."""
    pod, address, far, route = packet.pod, packet.probe.dst, packet.far, packet.route
    if far is not None:
        found = packet.receiver
        instead = Key("Pod", found.name, found.namespace) if found else Key("Subnet", far.name)
        return _mistaken(pod, address, packet.vpc, f"{instead} of Vpc {far.vpc}", far.vpc)
    if route is not None and route.via in ("service", "vpcEndpoint"):
        what = "the ClusterIPs" if route.via == "service" else "the endpoint pool"
        return _mistaken(pod, address, packet.vpc, f"{what} {route.dst}", pod.vpc)
    return None


def _nodes(packet: TracedPacket) -> set[str]:
    """Return the nodes of the Pods that may get the packet. Ordinary Pods do not use the tunnel."""
    service, pods = packet.service, [packet.receiver]
    if service is not None and service.vpc != DEFAULT_VPC:
        pods = [packet.view.pods_by_vpc_ip.get((service.vpc, each.ip)) for each in ready_backends(packet)]
    return {pod.node for pod in pods if pod}
