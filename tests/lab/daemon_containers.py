"""Runs further node daemons in a lab, as a kubelet would. A process group stands for a container."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import yaml

from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.pinned_map_readers import open_map
from tests.docs.doc_blocks import ROOT
from tests.lab.labcli import read_if_there
from tests.lab.services_lab import HERE
from tests.timing.waiting import wait_until, wait_until_gone

_OBJECTS = yaml.safe_load_all((ROOT / "deploy/node.yaml").read_text())
[_DAEMON_SET] = (each for each in _OBJECTS if each["kind"] == "DaemonSet")
[_CONTAINER] = _DAEMON_SET["spec"]["template"]["spec"]["containers"]
SERVING = "handover: the services of this daemon answer"


def with_fault(lab, fault):
    """Return the variables with which a daemon or a worker has a fault of daemon_faults."""
    return {"PYTHONPATH": str(HERE / "daemon_faults"), "FAULT": fault, "STOP_AT": f"{lab.folder}/stop"}


class Container:
    def __init__(self, node, *options, fault=""):
        self._folder = node.lab.folder / f"daemon{len(node.containers)}"
        self._folder.mkdir()
        env = with_fault(node.lab, fault)
        command = *node.command, "--take-over", "--drain=150", f"--ready-file={self._folder}/ready", *options
        with (self._folder / "log").open("w") as log:
            self.process = node.lab.inside(
                lambda: subprocess.Popen(
                    command, env=os.environ | env, stdout=log, stderr=log, process_group=0
                )
            )
        node.containers.append(self)

    def log(self):
        return (self._folder / "log").read_text()

    def is_ready(self):
        assert self.process.poll() is None, self.log()
        return self.passes("readinessProbe")

    def passes(self, probe):
        command = _CONTAINER[probe]["exec"]["command"]
        return not subprocess.call([word.replace("/tmp/", f"{self._folder}/") for word in command])

    def backdate_heartbeat(self):
        os.utime(self._folder / "ready", (0, time.time() - 30))

    def is_stopped(self):
        return "(stopped)" in read_if_there(Path(f"/proc/{self.process.pid}/status"))

    def kill(self):
        if self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Node:
    def __init__(self, lab):
        """The lab's own daemon hands over and is then stopped, because the lab would restart a killed one."""
        self.lab, self.containers = lab, []
        self.first, self._built_in, *_ = lab.pids()
        self.command = Path(f"/proc/{self.first}/cmdline").read_text().split("\0")[:-1]
        self.launcher = lab.status()["launcherPid"]
        """The lab's `juneau worker`, which attaches to each daemon."""
        self.command[self.command.index("--parent") + 1] = "0"

    def start(self):
        self.active = Container(self)
        wait_until(self.active.is_ready)
        os.kill(self._built_in, signal.SIGKILL)
        wait_until_gone(self.draining)
        os.kill(self.first, signal.SIGSTOP)

    def draining(self, spec=abi.DRAINING_TAP_MAP):
        opened = open_map(self.lab.settings.plane, spec)
        try:
            return opened.items()
        finally:
            opened.close()
