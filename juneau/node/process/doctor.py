"""Checks of `juneau doctor`: whether this machine can run a lab or be a node, and what to do if not."""

from __future__ import annotations

import importlib.util
import os
import platform
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from juneau.linux.capabilities import missing_privilege
from juneau.node.cni import install
from juneau.node.cni.settings import CniSettings

_SHIPPED: Final = "not needed: the package has the compiled BPF programs"
_MOUNTED: Final = CniSettings(Path("/host/etc/cni/net.d"), Path("/host/opt/cni/bin"))
"""Where the chart mounts the node's CNI directories."""
_STANDARD: Final = CniSettings(Path("/etc/cni/net.d"), Path("/opt/cni/bin"))
_KUBELET: Final = Path("/var/lib/kubelet")


class Check(NamedTuple):
    what: str
    ok: bool
    found: str
    remedy: str = ""
    needed: bool = True
    """Whether a failure of the check is an error. If False, it is only a warning."""


def checks(cni_conf_dir: Path | None = None, cni_bin_dir: Path | None = None) -> Iterator[Check]:
    for check in _CHECKS:
        yield check()
    yield from cni_checks(cni_conf_dir, cni_bin_dir)


def cni_checks(conf_dir: Path | None, bin_dir: Path | None) -> Iterator[Check]:
    """Check the CNI directories as a daemon does, if they are given or this is a node of a cluster."""
    is_mounted = _MOUNTED.conf_dir.exists()
    is_chosen = bool(conf_dir or bin_dir or is_mounted)
    if not is_chosen and not _KUBELET.exists():
        return

    defaults = _MOUNTED if is_mounted else _STANDARD
    settings = CniSettings(conf_dir or defaults.conf_dir, bin_dir or defaults.bin_dir)

    # A directory that we have only guessed gives a warning: the chart may name another.
    what = "CNI configuration"
    try:
        path, network = install.cluster_network(settings.conf_dir)
        problem = install.conf_dir_problem(settings)
    except OSError as error:
        remedy = "run as root, and give the runtime's directory as --cni-conf-dir and node.cniConfDir"
        yield Check(what, False, f"{settings.conf_dir}: {error.strerror}", remedy, needed=is_chosen)
        return
    yield Check(what, not problem, str(path or settings.conf_dir), problem, needed=is_chosen)

    if network is not None:
        problem = install.bin_dir_problem(settings, network)
        is_needed = is_chosen and not install.is_installed(settings)  # a daemon keeps what is installed
        yield Check("CNI plugins", not problem, str(settings.bin_dir), problem, needed=is_needed)


def missing_for_labs() -> str:
    """Return the first thing that this machine lacks for a lab, or "".

    Unlike `checks`, it runs no part of a lab, so a defect of juneau is not blamed on the machine.
    """
    problem = missing_privilege()
    if problem:
        return problem
    if not all(map(importlib.util.find_spec, ("aiohttp", "pyroute2", "uvloop"))):
        return "the extra `lab` is not installed"
    for check in (_tun, _bcc, _headers):
        result = check()
        if not result.ok:
            return f"{result.what}: {result.found}"
    return "" if shutil.which("nft") else "no nft"


def build() -> str:
    """Return "interpreted" or "compiled", for the build of the stack (docs/reference/performance.md)."""
    from juneau.netstack import stack

    return "interpreted" if stack.__file__.endswith(".py") else "compiled"


def _python() -> Check:
    return Check("python", True, f"{platform.python_version()}, juneau {build()}")


def _kernel() -> Check:
    from juneau.packetplane.bpf import kernel_version

    age = kernel_version.too_old()
    return Check("kernel", not age, age or f"Linux {platform.release()}", "upgrade the kernel", needed=False)


def _root() -> Check:
    problem = missing_privilege()
    return Check(
        "root", not problem, problem or "uid 0", "run as root (sudo); a container must be privileged"
    )


def _tun() -> Check:
    device = Path("/dev/net/tun")
    if not device.exists():
        return Check(
            "TUN/TAP", False, "no /dev/net/tun", "modprobe tun; for a container: --device /dev/net/tun"
        )
    try:
        os.close(os.open(device, os.O_RDWR))
    except OSError as error:
        return Check(
            "TUN/TAP",
            False,
            f"{device}: {error.strerror}",
            "run as root; for a container: --device /dev/net/tun",
        )
    return Check("TUN/TAP", True, str(device))


def _bpffs() -> Check:
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    mounted = [fields[1] for fields in mounts if fields[2] == "bpf"]
    known = "bpf" in Path("/proc/filesystems").read_text().split()
    if not known:
        return Check(
            "bpffs", False, "this kernel has no bpf filesystem", "use a kernel with CONFIG_BPF_SYSCALL"
        )
    return Check("bpffs", True, ", ".join(mounted) or "juneau will mount it", needed=False)


def _clsact() -> Check:
    """Check that the kernel can create a veth pair and add a clsact qdisc to it."""
    if os.geteuid() != 0:
        return Check("clsact, veth", False, "not tested", "run as root")
    from pyroute2 import IPRoute
    from pyroute2.netlink.exceptions import NetlinkError

    name = f"jvdoc{os.getpid() % 1_000_000}"
    try:
        with IPRoute() as ipr:
            ipr.link("add", ifname=name, kind="veth", peer={"ifname": name + "p"})
            index = ipr.link_lookup(ifname=name)[0]
            try:
                ipr.tc("add", "clsact", index)
            finally:
                ipr.link("del", index=index)
    except (NetlinkError, OSError) as error:
        return Check(
            "clsact, veth", False, str(error), "use a kernel with CONFIG_VETH and CONFIG_NET_SCH_INGRESS"
        )
    return Check("clsact, veth", True, "work")


def _btf() -> Check:
    from juneau.packetplane.bpf import btf

    path = Path(btf.KERNEL_BTF)
    return Check(
        "BTF",
        path.exists(),
        str(path) if path.exists() else "none",
        "use a kernel with CONFIG_DEBUG_INFO_BTF (without it, the verifier has more work)",
        False,
    )


def _bcc() -> Check:
    from juneau.packetplane.bpf import compiler, loader

    if not loader.needs_compiler():
        return Check("bcc", True, _SHIPPED)
    found = compiler.find_bcc() is not None
    return Check("bcc", found, "found" if found else "not installed", compiler.INSTALL)


def _headers() -> Check:
    from juneau.packetplane.bpf import kernel_headers, loader
    from juneau.packetplane.types import PlaneError

    if not loader.needs_compiler():
        return Check("kernel headers", True, _SHIPPED)
    try:
        with kernel_headers.provided() as tree:
            return Check("kernel headers", True, tree.resolve().name)
    except PlaneError as error:
        return Check("kernel headers", False, str(error), "apt install linux-headers-amd64")


def _programs() -> Check:
    """Load all BPF programs, with maps of their own. Nothing is pinned or attached, so a daemon may run."""
    what = "BPF programs"
    if os.geteuid() != 0:
        return Check(what, False, "not tested", "run as root")
    from juneau.packetplane import PlaneError, PlaneSettings
    from juneau.packetplane.bpf import loader
    from juneau.packetplane.bpf.errors import KernelRejected

    try:
        loader.verify(PlaneSettings())
    except KernelRejected as rejection:
        return Check(what, False, rejection.cause, rejection.remedy)
    except PlaneError as error:  # from the compiler
        return Check(what, False, str(error))
    return Check(what, True, "the kernel accepts them")


def _tools() -> Check:
    is_in_image = _STANDARD.plugin.exists()
    if is_in_image or _KUBELET.exists():
        return Check("tools", True, "not needed on a node", needed=False)

    absent = [tool for tool in ("ip", "tc", "curl", "dig", "ping", "ethtool") if shutil.which(tool) is None]
    remedy = "apt install iproute2 curl dnsutils iputils-ping ethtool (for the demo and the tests)"
    return Check(
        "tools", not absent, f"no {', '.join(absent)}" if absent else "all installed", remedy, needed=False
    )


def _nft() -> Check:
    """Check nftables by writing all rules of a node in a temporary network namespace."""
    if os.geteuid() != 0:
        return Check("nftables", False, "not tested", "run as root")
    from juneau.linux import namespaces
    from juneau.node.networking import (
        host_link,
        nat_gateway_rules,
        node_port_rules,
        probe_routes,
        underlay_firewall,
    )
    from juneau.node.networking.netns import in_new_thread
    from juneau.node.sync import ingress_guard
    from juneau.node.workers import egress_rules
    from juneau.packetplane import PlaneError, PlaneSettings

    def write() -> None:
        namespaces.unshare(namespaces.CLONE_NEWNET)
        plane = PlaneSettings()
        (host_link.RULES + probe_routes.RULES + nat_gateway_rules.rules(())).write()
        underlay_firewall.write(partial(underlay_firewall.rules, plane.tunnel_port, ()), ())
        egress_rules.rules(plane.tap_name, plane.tunnel_port).write()
        ingress_guard.rules(plane).write()
        node_port_rules.declare()
        node_port_rules.RULES.write()

    try:
        in_new_thread(write)
    except (PlaneError, OSError) as error:
        remedy = "apt install nftables; use a kernel with CONFIG_NF_TABLES_INET and NFT_{CT,NAT,MASQ,REJECT}"
        return Check("nftables", False, str(error).partition(" (")[0], remedy)
    return Check("nftables", True, "works")


def _wireguard() -> Check:
    if os.geteuid() != 0:
        return Check("WireGuard", False, "not tested", "run as root", needed=False)
    from juneau.node.networking import wireguard
    from juneau.packetplane import PlaneError

    try:
        wireguard.check_kernel()
    except PlaneError as error:
        remedy = "use a kernel with CONFIG_WIREGUARD (only the chart's node.encryption needs it)"
        return Check("WireGuard", False, str(error).partition(" (")[0], remedy, needed=False)
    return Check("WireGuard", True, "the kernel has it", needed=False)


def _seccomp() -> Check:
    from juneau.linux import seccomp

    found = seccomp.is_available()
    remedy = "use x86_64 or aarch64, and a kernel with CONFIG_SECCOMP_FILTER"
    return Check("seccomp", found, "found" if found else "services cannot be sandboxed", remedy)


def _uvloop() -> Check:
    found = importlib.util.find_spec("uvloop") is not None
    return Check("uvloop", found, "found" if found else "not installed", "pip install uvloop")


_CHECKS: Final[tuple[Callable[[], Check], ...]] = (
    _python,
    _kernel,
    _root,
    _tun,
    _bpffs,
    _clsact,
    _btf,
    _bcc,
    _headers,
    _programs,
    _nft,
    _wireguard,
    _seccomp,
    _uvloop,
    _tools,
)
