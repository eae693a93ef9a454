"""A packet plane with Pods, for tests that run as root.

A Pod is a network namespace with a veth. Names are random, and everything is removed after the tests.
"""

from __future__ import annotations

import secrets
import socket
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Address

from juneau.model.cluster import ClusterView, Subnet
from juneau.model.ids import Bound, Mac, ServiceSpec, TenantId, Vip
from juneau.model.index import Named
from juneau.packetplane import Nic, PlaneSettings
from juneau.packetplane.plane import PacketPlane, cleanup
from tests.stand_ins import plane_objects as objects
from tests.stand_ins.plane_features import Features
from tests.stand_ins.plane_objects import GATEWAY_MAC as GATEWAY_MAC

Result = subprocess.CompletedProcess[str]
VIP_MAC = Mac("02:00:00:00:00:03")
PYTHON = "/usr/bin/python3", "-S"
"""For code that needs only the standard library. Importing `site` takes most of an interpreter's start."""
_ARP_MS = 3_600_000
"""So that no Pod confirms a neighbour while a test counts packets."""


def run(*command: str, timeout: float = 90, check: bool = True) -> Result:
    result = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False)
    if check and result.returncode:
        raise AssertionError(f"{' '.join(command)}: {result.stdout}{result.stderr}")
    return result


def within(netns: str) -> tuple[str, ...]:
    """Return a command prefix. `ip netns exec` would remount `/`, which fails in a chroot."""
    return ("nsenter", f"--net=/run/netns/{netns}")


@dataclass
class Pod:
    netns: str
    nic: Nic

    @property
    def ip(self) -> str:
        return str(self.nic.ip)

    def exec(
        self, *command: str, timeout: float = 90, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        return run(*within(self.netns), *command, timeout=timeout, check=check)

    def python(self, code: str, timeout: float = 90, check: bool = True) -> Result:
        return self.exec(*PYTHON, "-c", code, timeout=timeout, check=check)

    def emit(self, *frames: bytes) -> None:
        """Send raw frames out of the Pod's interface."""
        code = (
            "import socket, sys\n"
            "s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)\n"
            "s.bind(('eth0', 0))\n"
            "for f in sys.argv[1:]: s.send(bytes.fromhex(f))"
        )
        self.exec(*PYTHON, "-c", code, *(frame.hex() for frame in frames))

    def snmp(self, protocol: str, name: str) -> int:
        """Return a counter of the Pod's kernel, such as `Tcp`, `InCsumErrors`."""
        lines = self.exec("cat", "/proc/net/snmp").stdout.splitlines()
        names, values = (line.split() for line in lines if line.startswith(f"{protocol}: "))
        return int(values[names.index(name)])

    def pings(self, ip: str, *more: str) -> bool:
        """If no answer is expected, pass a short time with `-W`."""
        return self.exec("ping", "-c1", "-W30", *more, ip, check=False).returncode == 0


class PlaneHarness:
    """`subnet`, `pod` and `vip` take effect with the next `apply`; `put` and `remove` at once."""

    def __init__(self, settings: PlaneSettings, node: str = objects.NODE) -> None:
        self.settings, self.view = settings, ClusterView(node=node)
        self.subnets: list[Subnet] = []
        self.pods: list[Pod] = []
        self.vips: list[Vip] = []
        self.services: list[ServiceSpec] = []
        self.open()

    def open(self) -> None:
        """Start as a new node daemon does. It writes no entry until `apply` or `put`."""
        self.plane = PacketPlane.open(self.settings)
        self.features = Features(self.plane, self.view, self._bound)

    def subnet(self, tenant: TenantId, gateway: str, *, nat_source: str = "", dns: str = "") -> Subnet:
        """Add a Subnet; with the first of a VPC also the Vpc and its main table.

        `gateway`: its address and the prefix length, such as 10.80.0.1/24. `nat_source` makes a provider.
        """
        made = objects.subnet(tenant, gateway, dns=dns)
        if made.vpc not in self.view.vpcs:
            self.view.put(objects.vpc(tenant, is_provider=bool(nat_source)))
            self.view.put(objects.route_table(tenant))
        if nat_source:
            self.view.put(objects.nat_source(tenant, nat_source, self.view.node))
        self.view.put(made)
        self.subnets.append(made)
        return made

    def pod(self, subnet: Subnet, ip: str, *, mtu: int = 1450) -> Pod:
        tag = secrets.token_hex(4)
        netns, host = f"jt-{tag}", f"jt{tag}"
        mac = Mac(b"\x02\x00" + IPv4Address(ip).packed)
        run("ip", "netns", "add", netns)
        ends = host, "mtu", str(mtu), "up", "type", "veth", "peer", "name", "eth0", "netns", netns
        run("ip", "link", "add", *ends)
        while self._shares_a_queue(socket.if_nametoindex(host)):
            run("ip", "link", "del", host)
            run("ip", "link", "add", *ends)
        inside = f"""
            link set lo up
            link set eth0 address {mac} mtu {mtu} up
            addr add {ip}/{subnet.cidr.prefixlen} dev eth0
            route add default via {subnet.gateway}
            ntable change name arp_cache dev eth0 base_reachable {_ARP_MS}
        """
        subprocess.run([*within(netns), "ip", "-batch", "-"], input=inside, text=True, check=True)
        nic = Nic(socket.if_nametoindex(host), host, self.view.tenant(subnet), IPv4Address(ip), mac)
        self.pods.append(Pod(netns, nic))
        return self.pods[-1]

    def _shares_a_queue(self, ifindex: int) -> bool:
        """Of the TAP. Other processes take numbers of interfaces too."""
        return any((ifindex - pod.nic.ifindex) % self.settings.tap_queues == 0 for pod in self.pods)

    def vip(self, subnet: Subnet, ip: str) -> Vip:
        self.vips.append(Vip(self.view.tenant(subnet), IPv4Address(ip), VIP_MAC))
        return self.vips[-1]

    def counts(self) -> Counter[str]:
        """Return the packet counters except `ipv6`: the Pods' kernels send IPv6 packets at any time.

        Some counters appear with the first packet. `after - before` contains what increased.
        """
        found = self.plane.drops() | self.plane.passes()
        return Counter({name.removeprefix("bpf."): n for name, n in found.items() if name != "bpf.ipv6"})

    def _bound(self) -> Bound:
        return Bound(tuple(self.vips), tuple(self.services))

    def apply(self) -> None:
        self.features.sync([pod.nic for pod in self.pods])

    def put(self, *items: Named) -> None:
        self.features.put(*items)

    def remove(self, *items: Named) -> None:
        self.features.remove(*items)

    def bind(self, spec: ServiceSpec) -> None:
        self.services.append(spec)
        self.plane.bind_service(spec)

    def unbind(self, spec: ServiceSpec) -> None:
        self.services.remove(spec)
        self.plane.unbind_service(spec)

    def ethtool_host(self, pod: Pod, *features: str) -> None:
        """Change offloads of the host side of a Pod's veth."""
        run("ethtool", "-K", pod.nic.ifname, *features)

    def remove_pod(self, pod: Pod) -> None:
        self.pods.remove(pod)
        delete_pod(pod)


def delete_pod(pod: Pod) -> None:
    run("ip", "link", "del", pod.nic.ifname, check=False)
    run("ip", "netns", "del", pod.netns, check=False)


def new_settings(**changes: object) -> PlaneSettings:
    tag = secrets.token_hex(4)
    return PlaneSettings(tap_name=f"jt{tag}", pin_path=f"/sys/fs/bpf/jt-{tag}", **changes)  # type: ignore[arg-type]


@contextmanager
def world(node: str = objects.NODE, **changes: object) -> Iterator[PlaneHarness]:
    settings = new_settings(**changes)
    made = None
    try:
        made = PlaneHarness(settings, node)
        yield made
        made.plane.close()
    finally:
        for pod in made.pods if made else []:
            delete_pod(pod)
        cleanup(settings)
