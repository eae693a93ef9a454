"""The encrypted overlay: a second VXLAN interface, whose UDP socket is in a network namespace of its own.

That namespace's only link is a WireGuard interface, whose own socket is in the node's namespace. So
no route or firewall rule of the node decides whether a packet is encrypted. A bind mount keeps the namespace
while no daemon runs. See decision 0123.

Tests use wireguard-go on a kernel without WireGuard. Our image does not ship that program, because the tunnel
would end with the container.

Everything here blocks, is called in the node's namespace, and raises PlaneError.
"""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import time
from collections.abc import Collection, Mapping
from contextlib import ExitStack
from functools import partial
from hashlib import blake2b
from ipaddress import IPv4Address
from itertools import chain
from pathlib import Path
from typing import IO, Final

from juneau.linux import mounts
from juneau.linux.namespaces import CLONE_NEWNET, unshare
from juneau.model.wireguard_claims import Peer
from juneau.node.networking.host_link import failing
from juneau.node.networking.netns import in_new_thread, run_inside
from juneau.packetplane import PlaneError, PlaneSettings, tc_filters, vxlan

HEADER_BYTES: Final = 60
"""What WireGuard adds over IPv4. It never pads beyond its interface's MTU."""
INNER_INTERFACE: Final = "juneau-nodes1"
"""The VXLAN interface. It is in the node's namespace, so that BPF can redirect to it."""
INNER_PORT: Final = 4789
"""The port of VXLAN inside the tunnel, where no other program can have taken it."""
_KEEPALIVE_S: Final = 25
"""With keepalives, a new peer gets a handshake at once, and an idle one keeps getting them."""
_RECENT_S: Final = 240
"""A session lasts at most 180 s. The next keepalive then starts a handshake, which may need retries."""
_PEERS_AT_ONCE: Final = 500
"""This keeps the arguments of `wg` far below the kernel's limit."""
_TIMEOUT_S: Final = 60
_LOOPBACK: Final = 1
_THIS_NETNS: Final = "/proc/thread-self/ns/net"


class Tunnel:
    def __init__(self, settings: PlaneSettings, control: Path) -> None:
        """`control` is the daemon's control socket."""
        self.name = "je" + blake2b(settings.tap_name.encode(), digest_size=6).hexdigest()
        """The WireGuard interface."""
        self.netns = Path(f"{control.parent}-overlay/netns")
        """It is not in the socket's directory, where a mount would break the sandboxes of services."""
        self.port = settings.tunnel_port + 1
        self._mtu = settings.mtu

    @property
    def is_complete(self) -> bool:
        """Whether both the namespace and the VXLAN interface exist. It does not block."""
        return _is_namespace(self.netns) and _exists(INNER_INTERFACE)

    @property
    def is_removed(self) -> bool:
        """Whether neither of them exists. It does not block."""
        return not os.path.exists(self.netns) and not _exists(INNER_INTERFACE)

    def open(self) -> tuple[int, str]:
        """Make what is missing. Return the ifindex of the VXLAN interface, and the public key.

        The private key exists only in the kernel, so it outlives the daemon, but not a reboot.
        """
        with failing("make the encrypted overlay"), ExitStack() as undo:
            has_namespace = _is_namespace(self.netns)
            if not has_namespace or not run_inside(self.netns, partial(_exists, self.name)):
                self._make_namespace()
                # After a failure, the previous daemon goes on. It may lack the volume with the namespace, and
                # could then remove neither the key nor the port.
                undo.callback(self._remove_namespace)

            if not _exists(INNER_INTERFACE):
                with open(_THIS_NETNS, "rb") as node_netns:
                    run_inside(self.netns, partial(_add_vxlan, node_netns.fileno()))
            public_key = run_inside(self.netns, self._configure_wireguard)
            ifindex = _set_up(INNER_INTERFACE, self._mtu)
            undo.pop_all()
        return ifindex, public_key

    def _make_namespace(self) -> None:
        from pyroute2 import IPRoute

        def pin_new_namespace() -> None:
            unshare(CLONE_NEWNET)
            Path("/proc/sys/net/ipv4/ip_forward").write_text("0")  # it inherits the node's
            mounts.mount(_THIS_NETNS, str(self.netns), "none", mounts.MS_BIND)

        # WireGuard's socket stays in the namespace where the interface was made. It comes first, so that a
        # kernel without WireGuard leaves nothing behind.
        if not _exists(self.name):  # it does after a crash, or if wireguard-go has made it
            _add_wireguard(self.name)

        self._remove_namespace()
        self.netns.parent.mkdir(exist_ok=True)
        self.netns.touch()
        in_new_thread(pin_new_namespace)
        with IPRoute() as ipr, self.netns.open("rb") as netns:
            ipr.link("set", index=socket.if_nametoindex(self.name), net_ns_fd=netns.fileno())

    def _configure_wireguard(self) -> str:
        """Call it in the tunnel's namespace. Return the public key."""
        from pyroute2 import IPRoute

        ifindex = _set_up(self.name, self._mtu + vxlan.HEADER_BYTES)
        with IPRoute() as ipr:
            ipr.link("set", index=_LOOPBACK, state="up")
            ipr.route("replace", dst="0.0.0.0/0", oif=ifindex)

        if _wg("show", self.name, "public-key") == "(none)":
            # Through a pipe, so that the private key is never in this process.
            with subprocess.Popen(["wg", "genkey"], stdout=subprocess.PIPE) as generator:
                _wg("set", self.name, "private-key", "/proc/self/fd/0", stdin=generator.stdout)
            if generator.returncode:
                raise PlaneError(f"run wg genkey: exit status {generator.returncode}")

        if _wg("show", self.name, "listen-port") != str(self.port):
            try:
                _wg("set", self.name, "listen-port", str(self.port))
            except PlaneError as error:
                raise PlaneError(f"{error} (is UDP port {self.port} in use?)") from error
        return _wg("show", self.name, "public-key")

    def set_addresses(self, own: IPv4Address, held: Collection[IPv4Address]) -> None:
        """Accept VXLAN packets for the node's own address, and for the egress addresses that it holds."""
        from pyroute2 import IPRoute

        def write() -> None:
            wanted = {(socket.if_nametoindex(self.name), str(own)), (_LOOPBACK, "127.0.0.1")}
            # On lo, so that the kernel never chooses one as a source.
            wanted.update((_LOOPBACK, str(each)) for each in held)

            with IPRoute() as ipr:
                found = {(each["index"], each.get("address")) for each in ipr.get_addr(socket.AF_INET)}
                for ifindex, address in wanted - found:
                    ipr.addr("add", index=ifindex, address=address, prefixlen=32)
                for ifindex, address in found - wanted:
                    ipr.addr("del", index=ifindex, address=address, prefixlen=32)

        with failing("set the addresses of the encrypted overlay"):
            run_inside(self.netns, write)

    def set_peers(self, peers: Mapping[str, Peer], connected: Collection[str] = ()) -> None:
        """Write only what differs, because a peer loses packets while its addresses are replaced.

        The keys in `connected` keep the endpoint that WireGuard has learned, whose port NAT may have changed.
        """
        addresses = self.of_peers("allowed-ips")
        endpoints = self.of_peers("endpoints")

        changes = [f"peer {key} remove" for key in addresses.keys() - peers.keys()]
        for key, peer in peers.items():
            endpoint = f"{peer.endpoint}:{self.port}"
            allowed = {f"{address}/32" for address in peer.addresses}
            change = f"peer {key} endpoint {endpoint} persistent-keepalive {_KEEPALIVE_S}"
            if allowed != set(addresses.get(key, "").split()):
                changes.append(f"{change} allowed-ips {','.join(allowed)}")
            elif key not in connected and endpoints.get(key) != endpoint:
                changes.append(change)

        for start in range(0, len(changes), _PEERS_AT_ONCE):
            batch = changes[start : start + _PEERS_AT_ONCE]
            self._wg_inside("set", *chain.from_iterable(map(str.split, batch)))

    def connected(self) -> set[str]:
        """Return the keys of the peers with a recent handshake."""
        oldest = time.time() - _RECENT_S
        return {key for key, at in self.of_peers("latest-handshakes").items() if int(at) > oldest}

    def of_peers(self, field: str) -> dict[str, str]:
        """Return a field of `wg show` for each peer's key."""
        # Some releases of wg print the interface's name in front of the endpoints.
        return dict(line.split("\t")[-2:] for line in self._wg_inside("show", field).splitlines())

    def remove(self) -> None:
        with failing("remove the encrypted overlay"):
            self._remove_namespace()
            tc_filters.remove_link(self.name)  # a crash may have left it here

    def _remove_namespace(self) -> None:
        # The kernel destroys a namespace later, if nothing refers to it. The key and the port must go now.
        tc_filters.remove_link(INNER_INTERFACE)
        if _is_namespace(self.netns):
            run_inside(self.netns, partial(tc_filters.remove_link, self.name))
            mounts.umount(str(self.netns))
        if self.netns.exists():
            self.netns.unlink()  # this also detaches copies of the mount in other mount namespaces

    def _wg_inside(self, verb: str, *words: str) -> str:
        with failing("enter the namespace of the encrypted overlay"):
            return run_inside(self.netns, partial(_wg, verb, self.name, *words))


def host_link_mtu(settings: PlaneSettings) -> int:
    """Return the MTU of `juneau0`, which is that of Pods without encryption.

    A connection keeps its MSS when encryption is turned on. If `juneau0` shrank too, the node would refuse
    the connection's full segments, and a server that gets no ICMP error would repeat them for ever. BPF
    delivers a larger packet to a Pod whatever its MTU is, and lowers the MSS of new connections.
    """
    if settings.encryption == "disabled":
        return settings.mtu
    return settings.mtu + HEADER_BYTES


def check_kernel() -> None:
    """Raise PlaneError unless the kernel can make a WireGuard interface. It leaves none behind."""

    def add_in_new_namespace() -> None:
        unshare(CLONE_NEWNET)
        _add_wireguard("test")

    with failing("make a WireGuard interface"):
        in_new_thread(add_in_new_namespace)


def _add_wireguard(name: str) -> None:
    from pyroute2 import IPRoute
    from pyroute2.netlink.exceptions import NetlinkError

    try:
        with IPRoute() as ipr:
            ipr.link("add", ifname=name, kind="wireguard")
    except NetlinkError as error:
        if error.code != errno.EOPNOTSUPP:
            raise
        hint = "node.encryption needs CONFIG_WIREGUARD; try: modprobe wireguard"
        raise PlaneError(f"the kernel has no WireGuard ({hint})") from error


def _add_vxlan(node_netns_fd: int) -> None:
    """Make the interface in the node's namespace. Its socket is in the current one."""
    from pyroute2 import IPRoute

    with IPRoute() as ipr:
        ipr.link("add", ifname=INNER_INTERFACE, net_ns_fd=node_netns_fd, **vxlan.link_options(INNER_PORT))


def _set_up(name: str, mtu: int) -> int:
    """Bring an interface up, and return its ifindex."""
    from pyroute2 import IPRoute

    ifindex = socket.if_nametoindex(name)
    with IPRoute() as ipr:
        ipr.link("set", index=ifindex, mtu=mtu, state="up")
    return ifindex


def _wg(verb: str, *words: str, stdin: IO[bytes] | None = None) -> str:
    command = ["wg", verb, *words]
    try:
        done = subprocess.run(
            command, stdin=stdin, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
    except FileNotFoundError:
        raise PlaneError("run wg: it is not installed (it is in the package wireguard-tools)") from None
    except subprocess.TimeoutExpired:
        raise PlaneError(f"run wg {verb}: it did not end within {_TIMEOUT_S} s") from None
    if done.returncode:
        raise PlaneError(f"run wg {verb}: {done.stderr.strip()}")
    return done.stdout.strip()


def _is_namespace(path: Path) -> bool:
    # Not `os.path.ismount`: on overlayfs, an ordinary file may have another device than its directory.
    try:
        return path.stat().st_dev == os.stat(_THIS_NETNS).st_dev
    except OSError:
        return False


def _exists(name: str) -> bool:
    try:
        socket.if_nametoindex(name)
    except OSError:
        return False
    return True
