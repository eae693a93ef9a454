"""The tests' interface to a cluster and its nodes, for both `e2e.cluster` and kind."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Final

from e2e.kubectl import kubectl

ROOT: Final = Path(__file__).parents[2]
LOGS: Final = ROOT / "build" / "e2e-logs"
"""Where logs are kept after a failure."""
_TIMEOUT_S: Final = 180
"""Enough for a very busy machine."""
_WAITING: Final = frozenset({"delete", "drain", "rollout", "wait"})


class Host:
    """A node or the router: runs commands and, on a node, Kubernetes containers."""

    address: IPv4Address
    """Only a node has one."""

    def __init__(self, name: str, enter: Sequence[str]) -> None:
        """`enter`: the command prefix that runs a command on this host."""
        self.name, self.enter = name, enter

    def run(self, *command: str, check: bool = True, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a command and wait for it. The result's `stdout` includes stderr.

        `options`: of `subprocess.run`.
        """
        done = subprocess.run(
            [*self.enter, *command],
            **{"stdin": subprocess.DEVNULL, "timeout": _TIMEOUT_S} | options,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if check and done.returncode:
            raise RuntimeError(f"{self.name}: {' '.join(command)}: {done.stdout}")
        return done

    def load(self, image: Path) -> None:
        """Import an image from its archive."""
        with image.open("rb") as file:
            self.run("ctr", "--namespace=k8s.io", "images", "import", "-", stdin=file, timeout=5 * _TIMEOUT_S)


class Client:
    """A client with administrator access to a cluster."""

    programs: Path
    """The folder of kubectl and the other programs."""
    kubeconfig: Path
    enter: Sequence[str] = ()
    """Command prefix that runs a command in a network namespace from which the API server is reachable."""
    nodes: Sequence[Host]
    router: Host
    """The next hop of the nodes' default route. It has no upstream route, and runs the host's binaries."""
    has_kube_proxy = True

    def kubectl(self, *arguments: str, text: str = "", check: bool = True) -> str:
        """Run kubectl with `text` on its standard input, and return its stdout and stderr.

        A command that waits gets its `--timeout` here.
        """
        program = [*self.enter, str(self.programs / "kubectl")]
        if (
            next(word for word in arguments if not word.startswith("-")) in _WAITING
            and "undo" not in arguments
        ):
            arguments += (f"--timeout={_TIMEOUT_S}s",)
        return kubectl(program, self.kubeconfig, arguments, text=text, check=check).stdout

    @cached_property
    def version(self) -> tuple[int, int]:
        """Of Kubernetes, such as (1, 31)."""
        major, minor, *_ = json.loads(self.kubectl("get", "--raw=/version"))["gitVersion"][1:].split(".")
        return int(major), int(minor)

    def apply(self, *objects: dict[str, Any]) -> None:
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.kubectl("apply", "--server-side", "-f", "-", text=text)

    def make_namespace(self, name: str) -> None:
        """Make a namespace in which Pods can be created."""
        # `delete_namespace` returns while the namespace still terminates. This deletion waits for its end.
        is_terminating = f"--field-selector=metadata.name={name},status.phase=Terminating"
        if self.kubectl("get", "namespaces", is_terminating, "-o=name"):
            self.kubectl("delete", "namespace", name, "--ignore-not-found")

        self.kubectl("create", "namespace", name)
        self.kubectl("wait", "--for=create", f"-n={name}", "serviceaccount/default")

    def delete_namespace(self, name: str) -> None:
        """Delete a namespace, and wait only until it uses no Subnet any more. juneau must be installed.

        Kubernetes would wait 5 s before it begins to delete the Pods.
        """
        self.kubectl("delete", "namespace", name, "--wait=false")
        self.kubectl("delete", "statefulsets,pods,services", "--all", f"-n={name}")

        # Those of a StatefulSet outlive its Pods.
        self.kubectl("wait", "--for=delete", "networkinterfaces", "--all", f"-n={name}")

    def load(self, image: Path) -> None:
        """Import an image from its archive on all nodes."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: node.load(image), self.nodes))


def prepare() -> tuple[Path, list[Path]]:
    """Return the folder of the programs, and the images. They are made first if necessary."""
    return made_by("e2e/binaries"), sorted(made_by("e2e/images").glob("*.tar"))


def made_by(script: str, *arguments: str) -> Path:
    """Run one of the project's build scripts, and return the path that it prints."""
    return ROOT / subprocess.check_output([ROOT / script, *arguments], text=True).strip()
