"""Run `juneau capture` in a lab, and read its file."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

from juneau.netstack.wire import pcapng
from tests.lab.labcli import LabCli
from tests.timing.waiting import wait_until


def start(shared: LabCli, file: Path, *options: str) -> subprocess.Popen[str]:
    process = shared.start("capture", "-w", str(file), *options)
    wait_until(lambda: file.exists() and file.stat().st_size > 0)
    return process


def finish(process: subprocess.Popen[str], number: int = signal.SIGINT) -> str:
    process.send_signal(number)
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == 0, stderr
    return stderr


def packets(file: Path) -> list[pcapng.Packet]:
    return list(pcapng.read_packets(file.read_bytes()))
