"""NetworkPolicies in packet planes, and frames that the real program checks without sending them."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address
from itertools import count
from struct import pack

import yaml

from juneau.control.api.conversion.cluster_network_policies import cluster_policy_of, domain_name_rules_of
from juneau.control.api.conversion.network_policies import make_policy_pod, policy_of
from juneau.control.api.resources import ClusterNetworkPolicy, NetworkPolicy
from juneau.control.api.resources.network_interface import NamedPort
from juneau.model.ids import Protocol
from juneau.model.name_grants import PolicyNames
from juneau.model.netpol.cluster_policy import ClusterPolicy, NamespaceLabels
from juneau.model.netpol.semantics import Policy
from juneau.node.features.network_policies import Peer
from juneau.packetplane.bpf import abi, prog_load
from tests.packetplane.frames import ethernet, ipv4
from tests.packetplane.plane_harness import GATEWAY_MAC, PlaneHarness, Pod
from tests.stand_ins import plane_objects as objects

TCP, UDP, ICMP = Protocol.TCP, Protocol.UDP, Protocol.ICMP
FIN, SYN, RST, ACK = 0x01, 0x02, 0x04, 0x10
DENY_INGRESS, DENY_EGRESS = "{podSelector: {}}", "{podSelector: {}, policyTypes: [Egress]}"
_OUTCOMES = {abi.u32(n): n.label for n in abi.PlaneCounter if n.name.startswith(("DROP_", "PASS_"))}
_PORTS = count()


class Policies:
    """Gives each plane's node the objects that NetworkPolicies are about."""

    def __init__(self, *worlds: PlaneHarness) -> None:
        self._worlds = worlds

    def namespace(self, name: str, labels: dict[str, str]) -> None:
        for made in self._worlds:
            made.put(NamespaceLabels(name, labels))

    def pod(self, pod: Pod, labels: dict[str, str], namespace: str = "shop", ports: list[dict] = ()) -> None:
        member = make_policy_pod(
            namespace, pod.nic.ip, labels, map(NamedPort.model_validate, ports), pod.netns
        )
        peer = Peer(namespace, pod.netns, objects.subnet_name(pod.nic.tenant), member)
        for made in self._worlds:
            peers = made.view.all(Peer).values()
            if earlier := [each for each in peers if each.name == peer.name and each.namespace != namespace]:
                made.remove(*earlier)
            made.put(peer)

    def put(self, spec: str | dict | None, name: str = "policy", namespace: str = "shop") -> None:
        """`spec`: as in a manifest; None removes the policy."""
        given = {"metadata": {"name": name, "namespace": namespace}}
        given["spec"] = yaml.safe_load(spec) if isinstance(spec, str) else spec
        for made in self._worlds:
            if spec is None:
                made.remove(made.view.all(Policy)[namespace, name])
            else:
                made.put(policy_of(NetworkPolicy.model_validate(given)))

    def cluster(self, manifest: dict) -> None:
        given = ClusterNetworkPolicy.model_validate(manifest)
        for made in self._worlds:
            made.put(*filter(None, (domain_name_rules_of(given), cluster_policy_of(given))))


def reset(made: PlaneHarness, *, audit: bool = False) -> None:
    """Remove all policies and labels, and the flows of the Pods that were isolated."""
    for kind in (Policy, ClusterPolicy, PolicyNames, Peer, NamespaceLabels):
        for item in list(made.view.all(kind).values()):
            made.view.remove(item)
    made.plane.settings = replace(made.plane.settings, audit_policies=audit)
    made.apply()
    list(made.plane._policy_upkeep.run())


def send(made: PlaneHarness, pod: Pod, frame: bytes) -> str:
    """Run the program as if the Pod had sent the frame. Return the name of the counter that it increases."""
    return run(made, pod, frame)[0]


def run(made: PlaneHarness, pod: Pod, frame: bytes) -> tuple[str, bytes]:
    """The same, and the frame as the program leaves it."""
    counters = made.plane.maps.opened[abi.COUNTER_MAP]
    before = counters.items()
    left = prog_load.run(made.plane._program.fd, frame, pod.nic.ifindex)
    changed = {_OUTCOMES.get(key) for key, _ in counters.items().items() - before.items()}
    [name] = changed - {None, "ipv6"}  # the Pods' kernels send IPv6 at any time
    return name, left


def new_port() -> int:
    """Return a port that Linux would give to a client, each time another."""
    return 32_768 + next(_PORTS) % 28_000


def transport(proto: int, src_port: int, dst_port: int, flags: int = SYN) -> bytes:
    """ICMP: an echo request from `src_port`, or if that is 0, a reply to `dst_port`."""
    if proto == TCP:
        return pack("!HH8xBB6x", src_port, dst_port, 0x50, flags)
    if proto == UDP:
        return pack("!HHHH8x", src_port, dst_port, 16, 1)
    return pack("!B3xH10x", 8 if src_port else 0, src_port or dst_port)


def frame_to(
    pod: Pod, to: Pod | str, proto: int, payload: bytes, *, mac: bytes = b"", **fields: int
) -> bytes:
    """It goes to the MAC of a Pod in the same Subnet, or else to the gateway. `fields`: see `frames.ipv4`."""
    is_near = isinstance(to, Pod) and to.nic.tenant == pod.nic.tenant
    packet = ipv4(pod.ip, to if isinstance(to, str) else to.ip, payload, proto=proto, **fields)
    return ethernet(mac or (to.nic.mac if is_near else GATEWAY_MAC), pod.nic.mac, 0x0800, packet)


class Flow:
    """The packets of a client, and the replies of the Pod that gets them. Each returns as `send` does."""

    def __init__(
        self, made: PlaneHarness, client: Pod, server: Pod, port: int, proto: int = TCP, **more
    ) -> None:
        """`more`: `via`, the address that the client connects to; `src_port`."""
        self._made, self._client, self._server, self._proto = made, client, server, proto
        self._to = more.get("via", server)
        self.ports = more.get("src_port") or new_port(), port
        self._seen = client, self.ports
        """The client and the ports, as the server sees them."""

    def open(self) -> str:
        return self.request(SYN)

    def request(self, flags: int = ACK) -> str:
        frame = frame_to(self._client, self._to, self._proto, transport(self._proto, *self.ports, flags))
        name, left = run(self._made, self._client, frame)
        if name == "to_backend":
            ports = int.from_bytes(left[34:36]), int.from_bytes(left[36:38])
            self._seen = str(IPv4Address(left[26:30])), ports
        return name

    def answer(self, flags: int = ACK) -> str:
        client, ports = self._seen
        payload = transport(self._proto, *reversed(ports), flags)
        return send(self._made, self._server, frame_to(self._server, client, self._proto, payload))
