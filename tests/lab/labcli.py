"""Helpers to run `juneau` commands in tests."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, TypeVar

from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import netns_prefix
from juneau.lab.settings import lab_settings
from juneau.lab.state import StateDir, find, find_pod
from juneau.node.networking import exec_in_pod, host_link
from juneau.node.networking.netns import in_new_thread
from tests.lab import fork_server
from tests.timing.waiting import wait_until

T = TypeVar("T")

TIMEOUT_S = 200
JUNEAU = [sys.executable, "-P", "-m", "juneau.cli.main"]
NO_DNS_CACHE = "--no-kernel-dns-cache"
"""For tests that repeat a DNS query to load the node daemon, or to see that it responds."""

TWO_VPCS = """
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: blue}
spec: {service: {consume: true}}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: blue}
spec: {vpc: blue, cidr: 10.80.0.0/24}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Vpc
metadata: {name: green}
---
apiVersion: juneau.loutres.me/v1alpha1
kind: Subnet
metadata: {name: green}
spec: {vpc: green, cidr: 10.80.0.0/24}
"""


def pod(name: str, subnet: str, address: str = "", command: Sequence[str] = ()) -> str:
    notes = {"juneau.loutres.me/subnet": subnet} | ({"juneau.loutres.me/address": address} if address else {})
    spec = {"containers": [{"name": "main", "image": "none", "command": list(command)}]}
    return "---\n" + json.dumps(
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "annotations": notes}, "spec": spec}
    ) + "\n"  # fmt: skip


class LabCli:
    """Runs `juneau` commands with a lab name and a state directory that no other test uses."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(exist_ok=True)
        self.env = os.environ | {
            "JUNEAU_STATE_DIR": str(folder / "state"),
            "JUNEAU_LAB": f"t{secrets.token_hex(4)}",
        }
        self.settings = lab_settings(self.env["JUNEAU_LAB"], self.env)
        self.state = StateDir(self.settings.state_dir)

    def write(self, text: str, name: str = "lab.yaml") -> str:
        path = self.folder / name
        path.write_text(text)
        return str(path)

    def run(self, *args: str, **kwargs: Any) -> subprocess.CompletedProcess[str]:
        """Run the command in a fork (see fork_server.py), unless the options need a new interpreter."""
        if kwargs.keys() - {"input", "timeout"} or not fork_server.can_run(self.env):
            return self.run_cold(*args, **kwargs)
        command = fork_server.Command(args, self.env, kwargs.get("input", ""))
        return command.wait(kwargs.get("timeout", TIMEOUT_S))

    def run_cold(self, *args: str, **kwargs: Any) -> subprocess.CompletedProcess[str]:
        """Run the command in a new interpreter, as a shell does."""
        options: dict[str, Any] = {
            "timeout": TIMEOUT_S,
            "capture_output": True,
            "text": True,
            "env": self.env,
        }
        return subprocess.run([*JUNEAU, *args], **(options | kwargs))

    def start(self, *args: str, **kwargs: Any) -> subprocess.Popen[str]:
        pipes: dict[str, Any] = {
            "stdout": subprocess.PIPE,
            "stderr": subprocess.PIPE,
            "text": True,
            "env": self.env,
        }
        return subprocess.Popen([*JUNEAU, *args], **(pipes | kwargs))

    def ok(self, *args: str, **kwargs: Any) -> str:
        return self._output(self.run(*args, **kwargs))

    def _output(self, done: subprocess.CompletedProcess[str]) -> str:
        assert done.returncode == 0, f"{done.args}: {done.returncode}\n{done.stdout}{done.stderr}{self.log()}"
        return done.stdout

    def json(self, *args: str) -> Any:
        return json.loads(self.ok(*args, "--output", "json"))

    def up(self, text: str, *args: str) -> Any:
        """Start the lab in the background. Returns its status."""
        command = ("lab", "up", "-f", self.write(text), *args)
        options = {arg for arg in args if arg.startswith("-")} - {"--service", NO_DNS_CACHE}
        if options or not fork_server.can_run(self.env):  # `--detach` must hand each option to its daemon
            status = self.json(*command, "--detach")
        else:
            status = self._start_daemon(*command)
        return status if status["nodePid"] else self.status()

    def _start_daemon(self, *command: str) -> Any:
        """Do what `--detach` does, but with a fork instead of a new interpreter."""
        reading, writing = os.pipe()
        with open(reading) as progress:
            with open(writing):
                command += ("--ready-fd", str(fork_server.EXTRA_FD))
                daemon = fork_server.Command(command, self.env, extra=writing)
            with closing(daemon):
                for message in map(json.loads, progress):
                    if "ready" in message:
                        return message["ready"]
                raise AssertionError(f"the lab ended: {daemon.wait(TIMEOUT_S)}")

    def status(self) -> Any:
        """Return the status, once the node daemon answers. Before, its pid is 0: for `kill`, our group."""
        return wait_until(lambda: (found := self.json("lab", "status"))["nodePid"] and found)

    def tenant(self, vpc: str, subnet: str) -> str:
        """Return `VPC id/VNI`, as `handlers.who` answers. The order of their allocation varies."""
        status = self.status()
        vpc_id = next(row["vpcID"] for row in status["vpcs"] if row["name"] == vpc)
        return f"{vpc_id}/{next(row['vni'] for row in status['subnets'] if row['name'] == subnet)}"

    def in_pod(self, name: str, *command: str, **kwargs: Any) -> subprocess.CompletedProcess[str]:
        """Run a command in a Pod as `juneau lab exec` does, but without starting Python for it."""
        options = {"timeout": TIMEOUT_S, "capture_output": True, "text": True}
        return self._enter(name, lambda env: subprocess.run(command, env=env, **(options | kwargs)))

    def start_in_pod(self, name: str, *command: str, **kwargs: Any) -> subprocess.Popen[str]:
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        return self._enter(name, lambda env: subprocess.Popen(command, env=env, **(pipes | kwargs)))

    def ok_in_pod(self, name: str, *command: str, **kwargs: Any) -> str:
        return self._output(self.in_pod(name, *command, **kwargs))

    def _enter(self, name: str, spawn: Callable[[dict[str, str]], T]) -> T:
        """Call `spawn` with the Pod's environment, in a thread whose children inherit its namespaces."""
        find(self.settings)
        record = find_pod(self.settings, name)

        def enter_and_spawn() -> T:
            exec_in_pod.enter(
                str(namespaces.path(record.netns)), record.resolv_conf, record.hostname, record.volumes
            )
            return spawn(self.env | record.env)

        return in_new_thread(enter_and_spawn)

    def clock(self) -> str:
        """Return Python code that defines `clock()`, for scripts that measure how long the node takes.

        The clock stops while one of these waits for a CPU: the script, a thread of the node daemon, the event
        loop of a worker.
        """
        node, *workers = self.pids()
        loops = [f"/proc/{pid}" for pid in ("self", *workers)]
        return f"""
import glob, time
waited_ns = {{}}
def clock():
    for thread in {loops} + glob.glob("/proc/{node}/task/*"):
        try:
            waited_ns[thread] = int(open(thread + "/schedstat").read().split()[1])
        except OSError:
            pass  # it has just ended
    return time.monotonic() - sum(waited_ns.values()) / 1e9
"""

    def pids(self) -> list[int]:
        """Return the node daemon, the process of the built-in services, and the workers."""
        status = self.status()
        return [status["nodePid"], status["servicesPid"], *(worker["pid"] for worker in status["workers"])]

    def log(self) -> str:
        """Return the logs of the lab and of its node daemon."""
        return "".join(path.read_text() for path in (self.state.log, self.state.node_log) if path.exists())

    def leftovers(self) -> list[str]:
        """Return the names of everything that this lab has left on the machine."""
        found = [str(namespaces.path(name)) for name in namespaces.names(netns_prefix(self.settings.name))]
        for link in Path("/sys/class/net").iterdir():
            mine = read_if_there(link / "ifalias").startswith(f"juneau {self.settings.name} ")
            tap = self.settings.plane.tap_name
            if mine or link.name in (tap, host_link.ifname(tap)):
                found.append(f"interface {link.name}")
        paths = (Path(self.settings.plane.pin_path), self.state.path)
        return found + [str(path) for path in paths if path.exists()]


def read_if_there(path: Path) -> str:
    """Read a file of /proc or /sys. "": its process or interface has just gone."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def resident(*pids: int) -> int:
    """Return how much memory the processes have, in bytes."""
    pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return pages * os.sysconf("SC_PAGE_SIZE")
