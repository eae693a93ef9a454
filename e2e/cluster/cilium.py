"""A cluster whose Pod network is Cilium, without kube-proxy.

Cilium's agents and operator run on the nodes and not in Pods, so they need no image. Their configuration is
the ConfigMap that Cilium's chart renders.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final

import yaml

from e2e.cluster import cgroups, network
from e2e.cluster.client import ROOT, made_by
from e2e.cluster.cluster import Cluster
from e2e.cluster.node import Node

_CLUSTER_VALUES: Final = (
    "kubeProxyReplacement=true",
    "bpf.masquerade=true",  # with it, Cilium would choose BPF host routing
    "ipam.mode=kubernetes",
    # These need programs that e2e/cilium does not build.
    "hubble.enabled=false",
    "envoy.enabled=false",
    "l7Proxy=false",
    "healthChecking=false",
    "endpointHealthChecking.enabled=false",
)
_OPTIONS_THAT_NEED_PODS: Final = (
    "set-cilium-node-taints",
    "remove-cilium-node-taints",
    "set-cilium-is-up-condition",
)
_AGENT: Final = "cilium-agent"
_OPERATOR: Final = "cilium-operator-generic"
_ARGUMENTS: Final = ("--config-dir=/etc/cilium", "--k8s-kubeconfig-path=/etc/kubernetes/cilium.conf")
_PATH: Final = "/opt/cilium:/usr/lib/llvm-19/bin:/usr/sbin:/usr/bin"
_TIMEOUT_S: Final = 300


class CiliumCluster(Cluster):
    has_kube_proxy = False

    def __init__(self, values: str) -> None:
        """`values` is a values file for Cilium's chart, as text."""
        # Cilium attaches its socket programs to a node's root cgroup, which must not be this machine's.
        if not any((hierarchy / "cgroup.controllers").exists() for hierarchy in cgroups.hierarchies()):
            raise RuntimeError("start Cilium: cgroup v2 is not mounted (mount it at /sys/fs/cgroup/unified)")

        super().__init__()
        self.values = values
        self._built = made_by("e2e/cilium")

    def apply_config_map(self, values: str) -> dict[str, str]:
        """Write Cilium's ConfigMap for this values file, and return its data. Running agents ignore it."""
        command: list[str | Path] = [ROOT / "scripts/helm", "template", "cilium"]
        command += [self._built / "source/install/kubernetes/cilium", "--namespace=kube-system"]
        command += ["--kube-version={}.{}.0".format(*self.version), f"--set={','.join(_CLUSTER_VALUES)}"]
        command += ["--values=-", "--show-only=templates/cilium-configmap.yaml"]
        manifest = subprocess.check_output(command, input=values, text=True)

        self.apply(yaml.safe_load(manifest))
        stored = self.kubectl("get", "configmap/cilium-config", "-n=kube-system", "-o=jsonpath={.data}")
        return dict(json.loads(stored))

    def _prepare_pod_network(self, node: Node) -> None:
        node.run("ip", "route", "flush", "root", str(network.PODS))  # Cilium has a tunnel
        (node.root / "etc/cni/net.d").mkdir(parents=True)
        (node.root / "var/run").symlink_to("../run")

        shutil.copytree(self._built / "source/bpf", node.root / "var/lib/cilium/bpf")
        shutil.copytree(self._built / "bin", node.root / "opt/cilium", copy_function=os.link)
        os.link(self._built / "bin/cilium-cni", node.root / "opt/cni/bin/cilium-cni")

    def _start_pod_network(self) -> None:
        options = self.apply_config_map(self.values) | dict.fromkeys(_OPTIONS_THAT_NEED_PODS, "false")
        for node in self.nodes:
            node.write("/etc/kubernetes/cilium.conf", self.kubeconfig.read_text())
            for name, value in options.items():
                node.write(f"/etc/cilium/{name}", value.removeprefix("/host"))  # where a Pod mounts the node

            # Without the copy of machine.sh, the agent would set this for the whole kernel, until a reboot.
            node.run("mountpoint", "/proc/sys/kernel/unprivileged_bpf_disabled")
            _start(node, _AGENT)

        # On a busy machine, the operator would lose a short lease, and exit.
        lease = "--leader-election-lease-duration=120s", "--leader-election-renew-deadline=100s"
        _start(self.nodes[0], _OPERATOR, *lease)

        for node in self.nodes:
            _wait_for_agent(node)

            # containerd misses the agent's CNI configuration, because that is moved in from /tmp.
            node.run("sh", "-ec", "cd /etc/cni/net.d; echo >changed; rm changed")


def _start(node: Node, program: str, *arguments: str) -> None:
    variables = (f"PATH={_PATH}", f"K8S_NODE_NAME={node.name}", "CILIUM_K8S_NAMESPACE=kube-system")
    node.start(program, *_ARGUMENTS, *arguments, variables=variables)


def _wait_for_agent(node: Node) -> None:
    """Wait until the agent is ready, which is when it writes its CNI configuration."""
    end = time.monotonic() + _TIMEOUT_S
    while not (node.root / "etc/cni/net.d/05-cilium.conflist").exists():
        if not node.is_running(_AGENT) or time.monotonic() > end:
            raise RuntimeError(f"start Cilium on {node.name}: its agent is not ready (see {_AGENT}.log)")
        time.sleep(0.5)
