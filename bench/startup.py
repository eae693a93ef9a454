"""Measure the CPU time that commands need to start: `python -m bench.startup [--before CHECKOUT]`.

`get` and `apply` work on a lab. The successor is a node daemon with the chart's flags for upgrades, until it
asks the running daemon for the node. It reads an empty cluster through the client of Kubernetes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import resource
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from aiohttp import web
from aiohttp.typedefs import Handler

from bench.model import ROOT, BenchError, Settings, cpu_s_of, run
from bench.peers import subnets
from bench.peers.juneau import lab
from bench.ratios import RATIO_TITLE, average, compare, in_turn
from bench.report import markdown, number
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.server import ApiServer
from juneau.lab.settings import LabSettings

_ASKING: Final = b"asking the running daemon for the node"
_TIMEOUT_S: Final = 120.0


def _juneau(checkout: Path) -> list[str]:
    """Return the command of a checkout. It keeps its bytecode, as an installation does."""
    environment = ["env", "-u", "PYTHONDONTWRITEBYTECODE", f"PYTHONPATH={checkout}"]
    return [*environment, sys.executable, "-P", "-m", "juneau.cli.main"]


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _command_cpu_s(arguments: Sequence[str], checkout: Path) -> float:
    before_s = _children_cpu_s()
    run(*_juneau(checkout), *arguments)
    return _children_cpu_s() - before_s


def _cpu_s_with_children(pid: int) -> float:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return sum(map(cpu_s_of, (pid, *map(int, children))))


@web.middleware
async def _accept_dry_runs(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Let the daemon's check of its permissions pass."""
    return web.json_response({}) if "dryRun" in request.query else await handler(request)


@asynccontextmanager
async def _empty_cluster(folder: Path) -> AsyncIterator[Path]:
    """Serve an API without objects on loopback, and yield its kubeconfig."""
    server = ApiServer(EmbeddedStore(), read_only=True)
    server.app.middlewares.insert(0, _accept_dry_runs)
    listener = socket.create_server(("127.0.0.1", 0))
    config = {
        "clusters": [
            {"name": "bench", "cluster": {"server": f"http://127.0.0.1:{listener.getsockname()[1]}"}}
        ],
        "contexts": [{"name": "bench", "context": {"cluster": "bench"}}],
        "current-context": "bench",
    }
    kubeconfig = folder / "kubeconfig"
    kubeconfig.write_text(json.dumps(config))

    await server.start_on(listener)
    try:
        yield kubeconfig
    finally:
        await server.stop()


async def _successor_cpu_s(running: LabSettings, folder: Path, checkout: Path) -> float:
    async with _empty_cluster(folder) as kubeconfig, asyncio.timeout(_TIMEOUT_S):
        # The lab's daemon has the lock of this TAP. It listens elsewhere, so it never hands the node over.
        flags = [
            f"--tap={running.plane.tap_name}",
            f"--pins={running.plane.pin_path}",
            f"--control={folder}/control",
        ]
        flags += [
            "--name=bench",
            "--respawn",
            "--take-over",
            f"--kubeconfig={kubeconfig}",
            f"--parent={os.getpid()}",
        ]
        process = await asyncio.create_subprocess_exec(
            *_juneau(checkout), "node", *flags, stderr=asyncio.subprocess.PIPE, start_new_session=True
        )
        assert process.stderr is not None

        try:
            await process.stderr.readuntil(_ASKING)
            return _cpu_s_with_children(process.pid)
        except asyncio.IncompleteReadError as error:
            raise BenchError(f"the successor has ended: {error.partial.decode().strip()}") from None
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.communicate()


def measure(checkouts: Sequence[Path], rounds: int) -> dict[str, list[list[float]]]:
    """Return, by the title of a row, the CPU seconds of each checkout in each round."""
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        manifests = folder / "manifests.yaml"
        manifests.write_text(subnets.manifests(1, per_vpc=1, pods={"client": 0}))

        with lab(Settings(pin=False), manifests, []) as running:
            rows: dict[str, Callable[[Path], float]] = {
                "juneau get": partial(_command_cpu_s, ["get", "subnets", "--name", running.name]),
                "juneau apply": partial(
                    _command_cpu_s, ["apply", "-f", str(manifests), "--name", running.name]
                ),
                "a daemon's successor": lambda checkout: asyncio.run(
                    _successor_cpu_s(running, folder, checkout)
                ),
            }
            return {title: _samples(cpu_s, checkouts, rounds) for title, cpu_s in rows.items()}


def _samples(cpu_s: Callable[[Path], float], checkouts: Sequence[Path], rounds: int) -> list[list[float]]:
    for checkout in checkouts:
        cpu_s(checkout)  # compiles its bytecode and BPF programs

    samples: list[list[float]] = [[] for _ in checkouts]
    for round_number in range(rounds):
        for side, checkout in in_turn(enumerate(checkouts), round_number):
            samples[side].append(cpu_s(checkout))
    return samples


def _cells(ours: list[float], before: list[float] | None = None) -> list[str]:
    if before is None:
        return [number(average(ours))]
    comparison = compare(ours, before)
    return [number(comparison.ours), number(comparison.theirs), str(comparison)]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--before", type=Path, metavar="CHECKOUT", help="an earlier version")
    options = parser.parse_args(arguments)
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")

    checkouts = [ROOT]
    titles = ["CPU, s", "juneau"]
    if options.before:
        if not (options.before / "juneau/__init__.py").exists():
            parser.error(f"--before {options.before}: not a checkout of juneau")
        checkouts.append(options.before.resolve())
        titles += ["before", RATIO_TITLE]

    try:
        results = measure(checkouts, options.rounds)
    except BenchError as error:
        raise SystemExit(f"bench.startup: {error}") from None
    print(markdown(titles, ([title, *_cells(*samples)] for title, samples in results.items())))


if __name__ == "__main__":
    main()
