"""`juneau controller` and `juneau webhook` as processes, as in a cluster."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.control.installed import Installed
from tests.timing.waiting import wait_until

WAIT_TIMEOUT_S: Final = 180.0


class Processes:
    """Call `stop` in any case."""

    def __init__(self, installed: Installed) -> None:
        self.installed, self.plane = installed, installed.plane
        self.running: list[subprocess.Popen[bytes]] = []

    def webhook(self, *options: str) -> subprocess.Popen[bytes]:
        port = str(self.installed.webhook_port)
        where = ("--address", "127.0.0.1", "--host", "127.0.0.1", "--port", port)
        process = self.start("webhook", "--kubeconfig", str(self.installed.webhook), *where, *options)
        wait_until(self._webhook_listens)
        return process

    def _webhook_listens(self) -> bool:
        with socket.socket() as link:
            return not link.connect_ex(("127.0.0.1", self.installed.webhook_port))

    def controller(self, kubeconfig: Path | None = None) -> subprocess.Popen[bytes]:
        return self.start("controller", "--kubeconfig", str(kubeconfig or self.installed.controller))

    def start(self, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.plane.folder / f"{arguments[0]}.log").open("ab") as log:
            command = ["setpriv", "--pdeathsig", "KILL", sys.executable, "-m", "juneau.cli.main", *arguments]
            process = subprocess.Popen(command, stdout=log, stderr=log)
        self.running.append(process)
        return process

    def end(self, process: subprocess.Popen[bytes], number: signal.Signals = signal.SIGTERM) -> int:
        """Return the exit status."""
        self.running.remove(process)
        process.send_signal(number)
        try:
            return process.wait(WAIT_TIMEOUT_S)
        finally:
            process.kill()

    def stop(self) -> None:
        for process in list(self.running):
            self.end(process, signal.SIGKILL)

    # What users do

    def kubectl(self, *arguments: str, text: str = "", check: bool = True) -> str:
        return self.plane.kubectl(*arguments, text=text, check=check).stdout

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "-o", "json"))

    def leader(self) -> str:
        lease = ("lease/juneau-controller", "-n", "juneau-system")
        found = self.kubectl("get", *lease, "-o", "jsonpath={.spec.holderIdentity}", check=False)
        return "" if "not found" in found else found

    def writes(self, account: str, codes: range = range(300)) -> Iterator[dict[str, Any]]:
        """Yield what this ServiceAccount has written, except Leases and Events. `codes`: of the answers."""
        for line in self.plane.audit_log.read_text().splitlines():
            event = json.loads(line)
            is_read = event["verb"] in ("get", "list", "watch")
            if (
                is_read
                or event["responseStatus"]["code"] not in codes
                or not event["user"]["username"].endswith(account)
            ):
                continue
            if event["objectRef"]["resource"] not in ("leases", "events"):
                yield event
