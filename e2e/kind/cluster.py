"""The cluster of `make e2e-kind`. KIND_NETWORK chooses its network: see e2e/README.md."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final

from e2e.cluster.client import LOGS, Client, Host, made_by, prepare
from e2e.control_plane import until
from e2e.kind.kind import Failed, Kind

_NETWORKS: Final[dict[str, dict[str, Any]]] = {
    "default": {},
    "dual-stack": {
        "ipFamily": "dual",
        "podSubnet": "10.244.0.0/16,fd00:10:244::/56",
        "serviceSubnet": "10.96.0.0/12,fd00:10:96::/112",
    },
    "flannel": {"disableDefaultCNI": True},
}
_ROUTER: Final = "juneau-e2e-router"
_OUTSIDE: Final = "198.51.100.0/24"
"""For external servers and clients of tests: only this CIDR bypasses the SNAT of the container engine."""
_API_SERVER: Final = "/etc/kubernetes/manifests/kube-apiserver.yaml"


class KindCluster(Client):
    """Use it with `with`."""

    def __init__(self) -> None:
        self._network = os.environ.get("KIND_NETWORK") or "default"
        if self._network not in _NETWORKS:
            raise Failed(f"KIND_NETWORK={self._network}: not one of {', '.join(_NETWORKS)}")
        self._kind = Kind("juneau-e2e")
        self._built, self._images = prepare()

    def __enter__(self) -> KindCluster:
        with ExitStack() as stack:
            self.programs = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="juneau-e2e-")))
            _write_kubectl(self.programs)
            for name in ("ginkgo", "conformance.test"):
                (self.programs / name).symlink_to(self._built / name)
            self.kubeconfig = self.programs / "kubeconfig"
            self._delete()  # leftovers of a run that was killed
            stack.callback(self._delete)
            self._start()
            self._open = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def keep_logs(self, folder: Path = LOGS) -> Path:
        """Replace `folder` by a copy of the logs of all programs and containers, and return it."""
        shutil.rmtree(folder, ignore_errors=True)
        with suppress(Failed):  # it copies the logs, and then fails because our nodes have no crictl
            self._kind.run("export", "logs", str(folder))
        return folder

    @contextmanager
    def api_server_down(self) -> Iterator[None]:
        def answers() -> bool:
            return self.kubectl("get", "--raw=/readyz", "--request-timeout=10s", check=False) == "ok"

        self.nodes[0].run("mv", _API_SERVER, "/root/")
        try:
            until(lambda: not answers())
            yield
        finally:
            self.nodes[0].run("mv", f"/root/{Path(_API_SERVER).name}", _API_SERVER)
            until(answers)

    def _start(self) -> None:
        self._kind.create(f"--kubeconfig={self.kubeconfig}", networking=_NETWORKS[self._network])
        self.nodes = self._kind.nodes()
        self._add_router()
        for image in self._images:
            self.load(image)
        if self._network == "flannel":
            self.load(made_by("e2e/kind/flannel"))
            self.kubectl("apply", "-f", str(Path(__file__).with_name("flannel.yaml")))
        self.kubectl("wait", "--for=condition=Ready", "node", "--all")
        self.kubectl("rollout", "status", "-n=kube-system", "deployment/coredns")

    def _add_router(self) -> None:
        """Add a router without a default route: tests must reach only simulated external hosts."""
        image = self._engine("inspect", "--format={{.Config.Image}}", self.nodes[0].name)
        options = ("--detach", f"--name={_ROUTER}", "--network=kind", "--entrypoint=sleep")
        self._engine("run", *options, image, "infinity")
        pid, router = self._inspect(_ROUTER)
        self.router = Host("router", ["nsenter", f"--target={pid}", "--net"])
        if f"inet {router}/" not in self.router.run("ip", "-4", "address", check=False).stdout:
            # Here, that pid is another process's, so we could delete this machine's default route.
            raise Failed(f"{self._kind.engine} runs in another pid namespace or VM (run the tests there)")
        self.router.run("ip", "route", "delete", "default")
        for number, node in enumerate(self.nodes, 1):
            node.run("ip", "route", "replace", "default", "via", router)
            # A separate veth: on the container engine's bridge, its firewall would SNAT the node's address.
            pid, address = self._inspect(node.name)
            node.address, link = IPv4Address(address), f"node{number}"
            self.router.run("ip", "link", "add", link, "up", "type", "veth", "peer", "outside", "netns", pid)
            self.router.run("ip", "route", "add", address, "dev", link)
            node.run("ip", "link", "set", "outside", "up")
            node.run(
                "ip", "route", "add", _OUTSIDE, "via", router, "dev", "outside", "onlink", "src", address
            )

    def _inspect(self, container: str) -> list[str]:
        """Return the PID of the container's init process, and its IP address."""
        fields = "--format={{.State.Pid}} {{.NetworkSettings.Networks.kind.IPAddress}}"
        return self._engine("inspect", fields, container).split()

    def _engine(self, *arguments: str) -> str:
        return subprocess.check_output([self._kind.engine, *arguments], text=True).strip()

    def _delete(self) -> None:
        for verb in (["kill"], ["rm", "--force", "--volumes"]):
            subprocess.run([self._kind.engine, *verb, _ROUTER], capture_output=True, check=False)
        self._kind.run("delete", "cluster", f"--kubeconfig={self.kubeconfig}")


def _write_kubectl(folder: Path) -> None:
    """With WebSockets, `exec` of kubectl 1.31 now and then discards a message, and prints an error."""
    program = shlex.quote(str(made_by("e2e/oldest", "kubectl") / "kubectl"))
    script = folder / "kubectl"
    script.write_text(f'#!/bin/sh\nKUBECTL_REMOTE_COMMAND_WEBSOCKETS=false exec {program} "$@"\n')
    script.chmod(0o755)
