"""`juneau controller` in a process of its own, and its counters as seen from outside."""

from __future__ import annotations

import asyncio
import json
import mmap
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from aiohttp import ClientSession
from prometheus_client.parser import text_string_to_metric_families

from bench.model import ROOT, BenchError
from e2e.control_plane import ControlPlane, free_port

GROUP: Final = "system:serviceaccounts:juneau-system"
"""The API server writes the requests of this group into its audit log."""
_QUIET_S: Final = 1.3
"""The controller delays some writes by up to a second."""


class Controller:
    def __init__(
        self,
        plane: ControlPlane,
        process: asyncio.subprocess.Process,
        port: int,
        *,
        counts_calls: bool,
    ) -> None:
        self._plane = plane
        self._process = process
        self._proc = Path(f"/proc/{process.pid}")
        self._counts_calls = counts_calls
        self._scraping_calls = 0
        self._port = port
        self._log_offset = plane.audit_log.stat().st_size
        self._writes = 0
        self._scraping_s = 0.0
        """The CPU time that the controller has spent on this process's requests for metrics."""

    async def counters(self) -> dict[str, float]:
        """Wait until the controller has stopped writing. Return its totals: CPU seconds, bytes and counts."""
        quiet_since = time.monotonic()
        while time.monotonic() - quiet_since < _QUIET_S:
            await asyncio.sleep(0.1)
            if self._count_writes():
                quiet_since = time.monotonic()
        calls_before = await self._calls()
        before = self._cpu_s()
        reconciles = await self._reconciles()
        self._scraping_s += self._cpu_s() - before
        calls = await self._calls()
        self._scraping_calls += calls - calls_before
        pages = int((self._proc / "statm").read_text().split()[1])
        return {
            "cpu": self._cpu_s() - self._scraping_s,
            "calls": calls - self._scraping_calls,
            "resident": pages * mmap.PAGESIZE,
            "writes": self._writes,
            "reconciles": reconciles,
        }

    async def cached_bytes(self, role: str) -> float:
        """Return the memory that a Pod's objects take in the "controller" or "webhook"."""
        script = Path(__file__).with_name("cached_bytes.py")
        process = await _python("-P", str(script), str(self._plane.admin), role)
        output, _ = await process.communicate()
        if process.returncode:
            raise BenchError(f"{script.name} has failed (see its error above)")
        return float(output)

    async def _calls(self) -> int:
        """Return the number of function calls so far, or 0 if they are not counted."""
        if not self._counts_calls:
            return 0
        assert self._process.stdout is not None
        self._process.send_signal(signal.SIGUSR1)
        return int(await self._process.stdout.readline())

    def _cpu_s(self) -> float:
        threads = self._proc.glob("task/*/schedstat")
        return sum(int(each.read_text().split()[0]) for each in threads) / 1e9

    def _count_writes(self) -> int:
        """Return the number of writes since the last call, without those of leader election."""
        with self._plane.audit_log.open("rb") as log:
            log.seek(self._log_offset)
            lines, end, _ = log.read().rpartition(b"\n")
        self._log_offset += len(lines) + len(end)
        entries = map(json.loads, lines.splitlines())
        writes = [each for each in entries if each["verb"] not in ("get", "list", "watch")]
        count: int = sum(each["objectRef"]["resource"] != "leases" for each in writes)
        self._writes += count
        return count

    async def _reconciles(self) -> float:
        async with ClientSession() as session, session.get(f"http://127.0.0.1:{self._port}/metrics") as page:
            families = text_string_to_metric_families(await page.text())
        samples = (sample for family in families for sample in family.samples)
        return sum(each.value for each in samples if each.name == "juneau_controller_reconcile_total")


@asynccontextmanager
async def started(
    plane: ControlPlane, api_port: int, namespace: str, *, counts_calls: bool
) -> AsyncIterator[Controller]:
    """Run the controller. `namespace` is for its Lease, and must not have one yet."""
    kubeconfig = plane.kubeconfig("controller", organization=GROUP, port=api_port)
    port = free_port()
    options = [f"--kubeconfig={kubeconfig}", f"--namespace={namespace}", f"--health-port={port}"]
    plane.audit_log.touch()
    program = ["-P", str(Path(__file__).with_name("counted_calls.py"))] if counts_calls else ["-m", "juneau"]
    process = await _python(*program, "controller", "--log-level=warning", *options)

    async def watch() -> None:
        await process.wait()
        raise BenchError("the controller has ended (see its error above)")

    try:
        async with asyncio.TaskGroup() as group:
            watching = group.create_task(watch())
            yield Controller(plane, process, port, counts_calls=counts_calls)
            watching.cancel()
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def _python(*arguments: str) -> asyncio.subprocess.Process:
    command = ["setpriv", "--pdeathsig", "KILL", sys.executable, *arguments]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    return await asyncio.create_subprocess_exec(*command, cwd=ROOT, env=environment, stdout=subprocess.PIPE)
