"""A node: a machine with containerd, kubelet, kube-proxy and an ordinary CNI plugin."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from e2e.cluster import network
from e2e.cluster.machine import Machine

DNS: Final = "10.96.0.10"
_CONTAINERD_CONFIG: Final = Path(__file__).with_name("containerd.toml")
_SOCKET: Final = "/run/containerd/containerd.sock"
_TIMEOUT_S: Final = 60.0


class Node(Machine):
    def __init__(self, number: int, folder: Path, programs: Path) -> None:
        super().__init__(f"node{number}", folder, programs)
        self.number = number
        self.address = network.address(number)

    def configure_bridge(self) -> None:
        self.write("/etc/cni/net.d/10-bridge.conflist", cni_config(self.number))

    def prepare(self, images: Iterable[Path]) -> None:
        """Start containerd with these images, which are archives."""
        shutil.copy(_CONTAINERD_CONFIG, self.root / "etc")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{self.address} {self.name}\n")
        self.write("/etc/resolv.conf", "")  # no upstream DNS servers
        # Images have thousands of files. On a tmpfs, unpacking and removing them is fast.
        self.run("mkdir", "-p", "/var/lib/containerd")
        self.run("mount", "-t", "tmpfs", "images", "/var/lib/containerd")
        self.start("containerd", "--config=/etc/containerd.toml")
        end = time.monotonic() + _TIMEOUT_S
        while self.run("ctr", "version", check=False).returncode:
            if time.monotonic() > end:
                raise TimeoutError(f"containerd does not answer (see {self.folder}/containerd.log)")
            time.sleep(0.1)
        for image in images:
            self.load(image)

    def join(self, kubelet: Path, authority: Path) -> None:
        """Start kubelet with the kubeconfig `kubelet`."""
        for source in (kubelet, authority):
            self.write(f"/etc/kubernetes/{source.name}", source.read_text())
        self.write("/etc/kubernetes/kubelet.json", kubelet_config(f"/etc/kubernetes/{authority.name}"))
        self.start(
            "kubelet",
            "--config=/etc/kubernetes/kubelet.json",
            f"--kubeconfig=/etc/kubernetes/{kubelet.name}",
            f"--node-ip={self.address}",
        )

    def start_kube_proxy(self, kubeconfig: Path) -> None:
        path = f"/etc/kubernetes/{kubeconfig.name}"
        self.write(path, kubeconfig.read_text())
        self.write("/etc/kubernetes/proxy.json", proxy_config(path))
        self.start("kube-proxy", "--config=/etc/kubernetes/proxy.json")

    def write(self, path: str, content: str | dict[str, Any]) -> None:
        """Write a file of the node, as text or JSON."""
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content if isinstance(content, str) else json.dumps(content))


def kubelet_config(authority: str) -> dict[str, Any]:
    space = {"nodefs.available": "1%", "nodefs.inodesFree": "1%", "imagefs.available": "1%"}
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": False}, "x509": {"clientCAFile": authority}},
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "cgroupfs",
        "clusterDNS": [DNS],
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": f"unix://{_SOCKET}",
        "evictionHard": {"memory.available": "100Mi"} | space,
        "failCgroupV1": False,
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
    }


def proxy_config(kubeconfig: str) -> dict[str, Any]:
    return {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "nftables",
        "clientConnection": {"kubeconfig": kubeconfig},
        "clusterCIDR": str(network.PODS),
        # 0: kube-proxy must not change these sysctls, which apply to the whole kernel.
        "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
    }


def cni_config(number: int) -> dict[str, Any]:
    addresses = {
        "type": "host-local",
        "ranges": [[{"subnet": str(network.pods(number))}]],
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    bridge = {"type": "bridge", "bridge": "cni0", "isGateway": True, "hairpinMode": True, "ipam": addresses}
    ports = {"type": "portmap", "capabilities": {"portMappings": True}}
    return {"cniVersion": "1.0.0", "name": "bridge", "plugins": [bridge, ports]}
