"""A node whose CNI plugins record their input, and whose daemon gives one response to all requests."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from threading import Thread
from typing import Any, Final

from juneau.node.cni.install import wrap
from juneau.node.cni.settings import CniSettings
from tests.timing.waiting import WAIT_TIMEOUT_S

ANNOTATIONS: Final = "io.kubernetes.cri.pod-annotations"
CONTAINER: Final = "c0ffee"
MAC: Final = "02:00:00:00:00:01"
NETWORK: Final[dict[str, Any]] = {
    "cniVersion": "1.0.0",
    "name": "cluster",
    "plugins": [
        {"type": "bridge", "bridge": "cni0", "ipam": {"type": "host-local"}},
        {"type": "portmap", "capabilities": {"portMappings": True, "mac": False}},
    ],
}
"""The CNI configuration of the cluster network."""
_PLUGIN: Final = """#!/bin/sh
cd {directory}
name=$(basename $0)
echo "$name" >> calls
cat > $name.input
cat $name.output 2>/dev/null
echo "$name was here" >&2
exit $(cat $name.status 2>/dev/null || echo 0)
"""


class FakeNode:
    def __init__(self, program: Path, directory: Path) -> None:
        self.program, self.directory = program, directory
        self.records = directory / "records"
        self.records.mkdir()
        self.settings = CniSettings(
            directory, directory, program, socket=directory / "socket", records=self.records, timeout_s=60
        )
        self.requests: list[dict[str, Any]] = []
        self.namespaces: list[int] = []
        """The inodes of the files that came with the requests."""
        self._listener: socket.socket | None = None
        for name in ("bridge", "portmap"):
            (directory / name).write_text(_PLUGIN.format(directory=directory))
            (directory / name).chmod(0o755)

    def call(
        self,
        command: str,
        annotations: dict[str, str] | None = None,
        *,
        variables: dict[str, str] | None = None,
        ports: Sequence[int] = (80,),
        **injected: Any,
    ) -> subprocess.CompletedProcess[str]:
        """Call the plugin as a container runtime does, with keys that this adds to its configuration."""
        network = wrap(NETWORK, self.settings)
        own = network["plugins"][0] | {"name": network["name"], "cniVersion": network["cniVersion"]}
        if annotations is not None:
            mappings = [{"hostPort": port} for port in ports]
            own["runtimeConfig"] = {ANNOTATIONS: annotations, "portMappings": mappings, "mac": MAC}
        return self.run(json.dumps(own | injected), CNI_COMMAND=command, **(variables or {}))

    def run(self, text: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run the plugin with `text` as its input. A variable "" is not set."""
        given = {
            "CNI_CONTAINERID": CONTAINER,
            "CNI_NETNS": str(self.program),  # the plugin only opens it
            "CNI_IFNAME": "eth0",
            "CNI_PATH": f"/nonexistent:{self.directory}",
            "ASAN_OPTIONS": "detect_leaks=0",
        }
        environment = {key: value for key, value in (given | variables).items() if value}
        return subprocess.run(
            [self.program],
            input=text,
            env=environment | {"PATH": os.environ["PATH"]},
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )

    def prints(self, plugin: str, output: str, status: int = 0) -> None:
        (self.directory / f"{plugin}.output").write_text(output)
        (self.directory / f"{plugin}.status").write_text(str(status))

    def called(self) -> list[str]:
        """Return the plugins that were called, in this order."""
        path = self.directory / "calls"
        return path.read_text().split() if path.exists() else []

    def input(self, plugin: str) -> dict[str, Any]:
        found: dict[str, Any] = json.loads((self.directory / f"{plugin}.input").read_text())
        return found

    def start_daemon(self, answer: str, *, hangs: bool = False) -> None:
        """`hangs`: it keeps each connection until the plugin has given up."""
        self._listener = listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        listener.bind(str(self.settings.socket))
        listener.listen()

        def serve() -> None:
            while True:
                try:
                    client, _ = listener.accept()
                except OSError:
                    return
                with client:
                    data, files, _, _ = socket.recv_fds(client, 1 << 18, 1)
                    self.requests.append(json.loads(data))
                    for file in files:
                        self.namespaces.append(os.fstat(file).st_ino)
                        os.close(file)
                    if hangs:
                        client.recv(1)
                    if answer:
                        client.send(answer.encode())

        Thread(target=serve, daemon=True).start()

    def close(self) -> None:
        if self._listener is not None:
            self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()
