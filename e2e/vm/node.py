"""Makes the virtual machine a node of a test cluster, with Debian's containerd and units of systemd.

All of it survives a reboot. The control plane stays outside, because emulation is too slow for it.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from e2e.cluster import network
from e2e.cluster.cluster import Cluster, node_object
from e2e.cluster.node import cni_config, kubelet_config, proxy_config
from e2e.vm.machine import Session, VirtualMachine

_CONTAINERD_CONFIG: Final = Path(__file__).with_name("containerd.toml")
_ETC: Final = "/etc/kubernetes"
_UNIT: Final = """
[Unit]
After=containerd.service
[Service]
ExecStart=/usr/local/bin/{command}
Restart=always
[Install]
WantedBy=multi-user.target
"""


def prepare(root: Session, cluster: Cluster, images: Iterable[Path]) -> None:
    """Install the programs of a node, and start containerd with these images, which are archives."""
    programs = {name: cluster.programs / name for name in ("kubelet", "kube-proxy")}
    if runc := os.environ.get("JUNEAU_RUNC"):  # containerd's PATH has /usr/local/bin before Debian's runc
        programs["runc"] = Path(runc)
    for name, file in programs.items():
        with file.open("rb") as program:
            root.run("install", "/dev/stdin", f"/usr/local/bin/{name}", stdin=program)
    root.write("/etc/containerd/config.toml", _CONTAINERD_CONFIG.read_text())
    root.write("/etc/sysctl.d/kubernetes.conf", "net.ipv4.ip_forward = 1\n")
    root.shell("""
        mkdir -p /opt/cni/bin
        ln -s /usr/lib/cni/* /opt/cni/bin
        systemctl restart systemd-sysctl
        systemctl enable --now containerd
    """)
    for image in images:
        root.load(image)


def join(machine: VirtualMachine, root: Session, cluster: Cluster) -> None:
    """Start the kubelet and kube-proxy. A taint keeps Pods away unless they name the node, or tolerate it."""
    # The machine itself needs no route to the other nodes' Pods, because its default gateway has those.
    for host in (cluster.router, *cluster.nodes):
        host.run("ip", "route", "add", str(network.pods(machine.number)), "via", str(machine.address))
    cluster.router.run("sysctl", "net.ipv4.ip_forward=1")

    node = node_object(machine.name, machine.number)
    node["spec"]["taints"] = [{"key": "emulated", "effect": "NoSchedule"}]
    cluster.apply(node)

    plane = cluster.plane
    for name, file in (
        ("ca.crt", plane.folder / "ca.crt"),
        ("kubelet.conf", plane.kubeconfig(f"system:node:{machine.name}", organization="system:nodes")),
        ("proxy.conf", plane.kubeconfig("system:kube-proxy")),
    ):
        root.write(f"{_ETC}/{name}", file.read_text())

    # kubeadm chooses the same resolv.conf where systemd-resolved runs.
    on_systemd = {"cgroupDriver": "systemd", "resolvConf": "/run/systemd/resolve/resolv.conf"}
    root.write(f"{_ETC}/kubelet.json", json.dumps(kubelet_config(f"{_ETC}/ca.crt") | on_systemd))
    root.write(f"{_ETC}/proxy.json", json.dumps(proxy_config(f"{_ETC}/proxy.conf")))
    root.write("/etc/cni/net.d/10-bridge.conflist", json.dumps(cni_config(machine.number)))

    for name, options in (
        (
            "kubelet",
            f"--config={_ETC}/kubelet.json --kubeconfig={_ETC}/kubelet.conf --node-ip={machine.address}",
        ),
        ("kube-proxy", f"--config={_ETC}/proxy.json"),
    ):
        root.write(f"/etc/systemd/system/{name}.service", _UNIT.format(command=f"{name} {options}"))
    root.run("systemctl", "enable", "--now", "kubelet", "kube-proxy")
