"""Run CPython's tests of subprocesses, temporary files, threads and sendfile in a lab's worker. Needs root.

python -m tests.foreign.cpython_worker [--why] [MODULE…]

Each module also runs in an ordinary process, on asyncio's own loop. In both places it runs in a thread, as a
service's blocking code does. A test counts as failed if it passes there, but not in the worker.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.foreign.adapt import Exclusions, Tally, excluded

SUITE = Path(__file__).resolve().parent / "worker_suite.py"
TIMEOUT_S = 900

EXCLUDED: dict[str, Exclusions] = {
    "test_subprocess": [],
    "test_tempfile": [],
    "test_thread": [],
    "test_threading": [],
    "test_threading_local": [],
    "test_asyncio.test_subprocess": [],
    "test_asyncio.test_sendfile": [
        (r"force_unsupported_native", "replaces a private method of asyncio's loop"),
        (r"prevents_bare_write", "expects an error for a write during sendfile, which a worker permits"),
    ],
}

CLIENT = """
import shutil, socket, sys
with socket.create_connection(("10.80.0.3", 7000)) as sock, open(sys.argv[2], "wb") as report:
    sock.sendall(sys.argv[1].encode() + b"\\n")
    shutil.copyfileobj(sock.makefile("rb", 0), report)
"""

Outcomes = dict[str, tuple[str, str]]
"""By test: passed, failed or skipped, and the details."""


def run(name: str) -> tuple[Outcomes, Outcomes, str]:
    """Return the outcomes outside and inside, and the output of both."""
    with tempfile.TemporaryDirectory() as folder:
        outside, inside, log = (Path(folder, each) for each in ("outside", "inside", "log"))
        client = shlex.join([sys.executable, "-c", CLIENT, name, str(inside)])
        serve = ["serve", f"{SUITE}:handle", "--tcp=7000", f"--name=cpy{os.getpid()}", f"--exec={client}"]
        with log.open("w") as output:
            for arguments in (
                [str(SUITE), name, str(outside)],
                ["-m", "juneau", *serve, f"--service-state={folder}/state"],
            ):
                command = ["timeout", str(TIMEOUT_S), sys.executable, *arguments]
                subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, check=False)
        return read(outside), read(inside), log.read_text(errors="replace")


def read(report: Path) -> Outcomes:
    lines = report.read_text().splitlines() if report.exists() else []
    return {test: (outcome, text) for test, outcome, text in map(json.loads, lines)}


def compare(name: str) -> Tally:
    outside, inside, log = run(name)
    tally = Tally()
    if not outside:
        tally.failed[name] = f"{log}\nno test has run outside"
    for test, (expected, why) in outside.items():
        outcome, text = inside.get(test, ("failed", f"{log[-2000:]}\nit has not run in the worker"))
        full = f"{name}.{test}"
        if outcome == "passed":
            tally.passed.append(full)
        elif outcome == "skipped":
            tally.skipped[full] = text if expected == "skipped" else f"only in the worker: {text}"
        elif expected == "failed":
            tally.excluded[full] = f"fails outside too: {why.strip().splitlines()[-1]}"
        elif reason := excluded(full, EXCLUDED[name]):
            tally.excluded[full] = reason
        else:
            tally.failed[full] = text
    return tally


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("modules", nargs="*", default=list(EXCLUDED))
    parser.add_argument("--why", action="store_true", help="show failures in full, and each exclusion")
    args = parser.parse_args()
    if os.geteuid() != 0:
        print("cpython in a worker: not run, because a lab needs root")
        return 0
    total = Tally()
    for name in args.modules:
        tally = compare(name)
        print(tally.line(name.replace("test_asyncio.test_", "asyncio ")), flush=True)
        total.add(tally)
    print(total.line("cpython in a worker"))
    print(total.details(why=args.why), end="")
    for test, reason in total.skipped.items():
        if reason.startswith("only in the worker"):
            print(f"  skipped {test}: {reason}")
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(main())
