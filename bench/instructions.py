"""`python -m bench.instructions`: user-space instructions for each unit of work, counted by callgrind.

The counts repeat within 1 % also on a busy machine, so they show steps that are too small for a timing. The
workloads run on `bench.rig`, in the event loop of a worker. The kernel and idle iterations of the loop are
not counted.
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import os
import re
import shutil
import sys
import zipfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from bench.model import ROOT, BenchError, run
from bench.report import markdown
from bench.rig import runs, web, workloads
from bench.rig.rig import LOOPS, CountingWorkerLoop, Rig, WorkerLoop
from juneau.base import python_gc_tuning
from juneau.worker.servers import process

WORKLOADS: Final[dict[str, Callable[[], workloads.Workload]]] = {
    "connection": workloads.Connect,
    "request": workloads.Requests,
    "upload": workloads.Upload,
    "upload-batch": workloads.UploadBatch,
    "forwarded": workloads.DnsForwarded,
    "http": web.Aiohttp,
    "fastapi": web.FastApi,
    "fastapi-app": web.FastApiAsApplication,
    "fastapi-gc": web.FastApiWithCollector,
    "asgi": web.Asgi,
    "asgi-close": web.AsgiClose,
    "tls": web.Tls,
    "tls-large": web.TlsLarge,
}
_BUILT_IN: Final = "forwarded"
"""The workload that does not run in a worker."""


class _Iterations(runs.Measurement):
    """Finds how many event loop iterations each exchange takes, which needs a slower loop."""

    def __init__(self) -> None:
        self.each: list[int] = []

    async def exchange(self, rig: Rig, counted: bool) -> None:
        await rig.run()
        self.each.append(rig.iterations)


class _Instructions(runs.Measurement):
    """Writes two profiles: of the workload, and of as many idle iterations as it has needed."""

    def __init__(self, name: str, iterations: list[int], callgrind: Any) -> None:
        self._name, self._iterations, self._callgrind = name, iter(iterations), callgrind
        self._counted: list[int] = []
        self._collector = ExitStack()

    async def before(self, rig: Rig) -> None:
        if WORKLOADS[self._name] is web.FastApiWithCollector:
            self._collector.enter_context(python_gc_tuning.ordinary_collections())  # as a worker does
            gc.enable()
        self._callgrind.instrument()

    async def exchange(self, rig: Rig, counted: bool) -> None:
        iterations = next(self._iterations)
        if counted:
            self._counted.append(iterations)
            await self._count(rig, iterations)
        else:
            await rig.run_again(iterations)

    async def _count(self, rig: Rig, iterations: int) -> None:
        self._callgrind.toggle()
        await rig.run_again(iterations)
        self._callgrind.toggle()

    async def after(self, rig: Rig) -> None:
        self._callgrind.dump(self._name.encode())
        await self._idle(rig)
        self._callgrind.dump(f"{self._name}-idle".encode())
        self._callgrind.stop()
        self._collector.close()

    async def _idle(self, rig: Rig) -> None:
        """Each iteration resumes all outer coroutines, so there must be as many as around `exchange`."""
        for iterations in self._counted:
            await self._count(rig, iterations)


def _under_callgrind(library: str, *names: str) -> None:
    for name in sorted(names, key=lambda each: each != _BUILT_IN):  # a worker's patches cannot be undone
        plain, counting = LOOPS["uvloop"]
        if name != _BUILT_IN:
            process.prepare(None)
            plain, counting = WorkerLoop, CountingWorkerLoop
        runs.run(counting, WORKLOADS[name], iterations := _Iterations())
        runs.run(plain, WORKLOADS[name], _Instructions(name, iterations.each, ctypes.PyDLL(library)))


def count(build: str, names: list[str], folder: Path, python: str = sys.executable) -> dict[str, float]:
    """Return the instructions for each unit. `build` is a wheel, or a directory that contains `juneau`."""
    (package := folder / "package").mkdir(parents=True)
    if (source := Path(build, "juneau").resolve()).is_dir():
        (package / "juneau").symlink_to(source)  # without the `bench` of another checkout
    elif zipfile.is_zipfile(build):
        with zipfile.ZipFile(build) as wheel:
            wheel.extractall(package)
    else:
        raise BenchError(f"{build} is neither a wheel nor a checkout")
    library = folder / "callgrind.so"
    run("cc", "-O2", "-shared", "-fPIC", "-o", str(library), str(ROOT / "bench/rig/callgrind.c"))
    environment = "env", "PYTHONHASHSEED=0", f"PYTHONPATH={package}{os.pathsep}{ROOT}"
    options = "-q", "--tool=callgrind", "--instr-atstart=no", "--collect-atstart=no"
    code = f"from bench.instructions import _under_callgrind; _under_callgrind(*{[str(library), *names]!r})"
    valgrind = "valgrind", *options, f"--callgrind-out-file={folder}/out"
    run(*environment, *valgrind, python, "-P", "-c", code, timeout=900)
    totals = {}
    for profile in folder.glob("out.*"):
        text = profile.read_text()
        label = re.findall(r"(?m)^desc: Trigger: Client Request: (.*)", text)[0]
        totals[label] = int(re.findall(r"(?m)^totals: (\d+)", text)[0])
        profile.rename(folder / label)
    units = {name: WORKLOADS[name]().units * WORKLOADS[name]().share for name in names}
    return {name: (totals[name] - totals[f"{name}-idle"]) / units[name] for name in names}


def table(counts: dict[str, dict[str, float]]) -> str:
    """Each build after the first also gets its ratio to the first."""
    (name, first), *others = counts.items()
    rows = [[name, *(f"{n:,.0f}" for n in first.values())]]
    rows += [[name, *(f"{n:,.0f} ({n / first[key]:.2f})" for key, n in own.items())] for name, own in others]
    return markdown(["instructions", *first], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("builds", nargs="*", metavar="BUILD", help="a wheel or a checkout; default: this one")
    parser.add_argument("--only", action="append", choices=WORKLOADS)
    parser.add_argument("--python", default=sys.executable, help="one with uvloop and juneau's dependencies")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the profiles, for callgrind_annotate")
    options = parser.parse_args()
    if not shutil.which("valgrind"):
        raise SystemExit("bench.instructions: valgrind is not installed (scripts/setup bench)")
    with TemporaryDirectory() as temporary:
        folder, names = options.keep or Path(temporary), options.only or list(WORKLOADS)
        try:
            counts = {
                build: count(build, names, folder / str(number), options.python)
                for number, build in enumerate(options.builds or [str(ROOT)])
            }
        except (BenchError, OSError) as error:
            raise SystemExit(f"bench.instructions: {error}") from None
    print(table(counts))


if __name__ == "__main__":
    main()
