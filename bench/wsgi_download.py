"""The CPU time of Flask's `send_file` in a worker, and under gunicorn without sendfile.

The two take turns, and curl in one Pod is the client of both. The exit status is 1 if the worker misses its
target, which is for a compiled build.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Final

from bench import build
from bench.model import ROOT, BenchError, Settings, Unavailable, run
from bench.netns import within
from bench.peers import subnets
from bench.peers.flask_download import SIZE
from bench.peers.juneau import lab
from juneau.lab.state import find_pod

MAX_RATIO: Final = 3.0
_WORKER: Final = "10.0.0.8:8000"
_GUNICORN: Final = "127.0.0.1:8000"


def _cpu_s_per_gib(netns: str, address: str) -> float:
    curl = *within(netns), "curl", "--fail", "-s", "--noproxy", "*"
    before = float(run(*curl, "--retry", "6", "--retry-connrefused", f"{address}/cpu", timeout=120))
    size = run(*curl, "-o", "/dev/null", "-w", "%{size_download}", f"{address}/file", timeout=120)
    if int(size) != SIZE:
        raise BenchError(f"{address} has sent {size} of {SIZE} bytes")
    return (float(run(*curl, f"{address}/cpu")) - before) * 2**30 / SIZE


def measure(package: Path, rounds: int) -> list[tuple[float, float]]:
    """Return the worker's and gunicorn's CPU seconds for a GiB, of each round."""
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        print(subnets.manifests(1, per_vpc=1, pods={"client": 0}), file=file, flush=True)
        services = ["bench/peers/flask_download.py:Download"]
        with lab(Settings(pin=False), Path(file.name), services, package=package) as up:
            netns = find_pod(up, "client").netns
            command = [*within(netns), sys.executable, "-m", "gunicorn", "--no-sendfile", "--log-level=error"]
            command += [f"--bind={_GUNICORN}", "bench.peers.flask_download:app"]
            with subprocess.Popen(command, cwd=ROOT) as gunicorn:
                try:
                    pairs = [
                        (_cpu_s_per_gib(netns, _WORKER), _cpu_s_per_gib(netns, _GUNICORN))
                        for _ in range(rounds + 1)
                    ]
                finally:
                    gunicorn.terminate()
    return pairs[1:]  # the first round fills the page cache


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--package", type=Path, help="a directory with `juneau`; default: the compiled build")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be above 0")
    try:
        pairs = measure((options.package or build.package()).resolve(), options.rounds)
    except (BenchError, Unavailable) as error:
        raise SystemExit(f"bench.wsgi_download: {error}") from None

    worker_s, gunicorn_s = map(median, zip(*pairs, strict=True))
    ratios = [worker / gunicorn for worker, gunicorn in pairs]
    print(f"CPU seconds for a GiB: worker {worker_s:.2f}, gunicorn {gunicorn_s:.2f}")
    print(
        f"ratio: {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}), target: at most {MAX_RATIO}"
    )
    return int(median(ratios) > MAX_RATIO)


if __name__ == "__main__":
    sys.exit(main())
