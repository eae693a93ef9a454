"""A cluster: the control plane, the nodes and DNS. It is killed when the thread that started it exits."""

from __future__ import annotations

import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from e2e.cluster import cgroups, cleanup, network
from e2e.cluster.client import LOGS, Client, Host, prepare
from e2e.cluster.network import Network
from e2e.cluster.node import Node
from e2e.control_plane import ControlPlane

_DNS: Final = Path(__file__).with_name("dns.yaml")


class Cluster(Client):
    """Use it with `with`."""

    nodes: list[Node]

    def __init__(self, nodes: int = 2) -> None:
        self.programs, self._images = prepare()
        self._numbers = range(1, nodes + 1)

    def __enter__(self) -> Cluster:
        with ExitStack() as stack:
            try:
                self._start(stack)
            except BaseException:
                print(f"logs of the cluster: {self.keep_logs()}", file=sys.stderr)
                raise
            self._open = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def keep_logs(self, folder: Path = LOGS) -> Path:
        """Replace `folder` by a copy of the logs of all programs and containers, and return it."""
        shutil.rmtree(folder, ignore_errors=True)
        for pattern in ("*.log", "*/*.log", "*/root/var/log/pods/**/*.log"):
            for file in self.folder.glob(pattern):
                kept = folder / str(file.relative_to(self.folder)).replace("root/var/log/", "")
                kept.parent.mkdir(parents=True, exist_ok=True)
                with suppress(FileNotFoundError):  # The kubelet removes the logs of deleted Pods.
                    shutil.copy(file, kept)
        return folder

    @contextmanager
    def api_server_down(self) -> Iterator[None]:
        self.plane.kill("kube-apiserver")
        try:
            yield
        finally:
            self.plane.start_api_server()
            self.plane.wait_ready()

    def _start(self, stack: ExitStack) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="juneau-e2e-", dir=self._images[0].parents[1]))
        stack.callback(self._watch().communicate)
        self.network = Network()
        self.enter = self.network.enter
        self.router = Host("router", self.enter)
        stack.callback(self.network.end)
        self.nodes = []
        for number in self._numbers:
            self.nodes.append(Node(number, self.folder / f"node{number}", self.programs))
            stack.callback(self.nodes[-1].end)
        self.network.connect([node.pid for node in self.nodes])
        self.plane = self._control_plane()
        self.kubeconfig = self.plane.admin
        stack.callback(self.plane.stop, signal.SIGKILL)
        self._start_programs()
        self._write_commands()

    def _watch(self) -> subprocess.Popen[bytes]:
        """Start the `cleanup` process, which removes the cluster's leftovers when its stdin is closed."""
        command = [sys.executable, "-I", cleanup.__file__, *map(str, (self.folder, *cgroups.hierarchies()))]
        return subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)

    def _control_plane(self) -> ControlPlane:
        folder = self.folder / "control-plane"
        folder.mkdir()
        client = (
            f"--kubelet-client-certificate={folder}/client.crt",
            f"--kubelet-client-key={folder}/client.key",
        )
        api_server = (
            f"--advertise-address={network.CONTROL_PLANE}",
            "--endpoint-reconciler-type=lease",
            "--kubelet-preferred-address-types=InternalIP",
            "--enable-aggregator-routing",  # calls webhooks at their Pod IPs, so it needs no kube-proxy
            *client,
        )
        options = {"kube-apiserver": api_server, "kube-controller-manager": ("--controllers=*",)}
        return ControlPlane(folder, self.programs, str(network.CONTROL_PLANE), self.network.enter, options)

    def _start_programs(self) -> None:
        """Start everything, as far as possible at the same time, and wait until it is ready."""
        plane = self.plane
        for node in self.nodes:
            self._prepare_pod_network(node)
        with ThreadPoolExecutor() as pool:
            prepared = [pool.submit(node.prepare, self._images) for node in self.nodes]
            plane.start()
            scheduler = plane.kubeconfig("system:kube-scheduler")
            plane.run("kube-scheduler", f"--kubeconfig={scheduler}", "--leader-elect=false")
            self.apply(*(node_object(node.name, node.number) for node in self.nodes))
            self.kubectl("apply", "--server-side", "-f", str(_DNS))
            for each in prepared:
                each.result()
        for node in self.nodes:
            kubelet = plane.kubeconfig(f"system:node:{node.name}", organization="system:nodes")
            node.join(kubelet, plane.folder / "ca.crt")
        self._start_pod_network()
        self.kubectl("wait", "--for=condition=Ready", "node", "--all")
        self.kubectl("rollout", "status", "-n=kube-system", "deployment/coredns")

    def _prepare_pod_network(self, node: Node) -> None:
        """This runs before containerd starts."""
        node.configure_bridge()

    def _start_pod_network(self) -> None:
        """This runs after the kubelets have started."""
        kubeconfig = self.plane.kubeconfig("system:kube-proxy")
        for node in self.nodes:
            node.start_kube_proxy(kubeconfig)

    def _write_commands(self) -> None:
        """Write kubectl, and a command for each node, for use in a shell."""
        self.commands = self.folder / "bin"
        self.commands.mkdir()
        kubeconfig = f"KUBECONFIG={self.kubeconfig}"  # kubectl allows no option before the name of a plugin
        kubectl = [*self.enter, "env", kubeconfig, self.programs / "kubectl"]
        commands = {"kubectl": kubectl} | {node.name: node.enter for node in self.nodes}
        for name, command in commands.items():
            file = self.commands / name
            file.write_text(f'#!/bin/sh\n{shlex.join(map(str, command))} "$@"\n')
            file.chmod(0o755)


def node_object(name: str, number: int) -> dict[str, Any]:
    """Return the object that kubelet would create, with the range for the node's Pods."""
    cidr = str(network.pods(number))
    spec = {"podCIDR": cidr, "podCIDRs": [cidr]}
    return {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": spec}
