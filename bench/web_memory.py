"""Compare examples/flags in a worker with 100 VPCs, and under uvicorn alone: `python -m bench.web_memory`.

Both use one PostgreSQL and get the same requests, from one client for each tenant, all at once. Nothing is
timed, so the machine may be busy. The exit status is 1 if the worker misses a target.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.model import ROOT, BenchError, Settings, Unavailable, pss_kib_of, run
from bench.netns import within
from bench.peers import postgres, subnets
from bench.peers.juneau import lab, node_pids
from bench.report import markdown
from juneau.lab.state import find_pod

MAX_PSS_RATIO: Final = 1.5
_FLAGS: Final = 10
"""In a round, each client sets so many flags, and lists them as often."""
_SAMPLE_EVERY_S: Final = 0.1
_CURL: Final = ("curl", "--fail", "--fail-early", "-sS", "--noproxy", "*")


@dataclass
class Server:
    pid: int
    clients: list[tuple[str, str]]
    """The network namespace and the URL of each tenant."""
    peak_pss_mib: float = 0.0
    peak_connections: int = 0

    def wait_until_ready(self) -> None:
        for netns, url in self.clients:
            run(*within(netns), *_CURL, "--retry", "7", "--retry-connrefused", url, timeout=300)

    def run_round(self) -> None:
        with ThreadPoolExecutor(len(self.clients)) as pool:
            calls = [pool.submit(self._call, number) for number in range(len(self.clients))]
            while wait(calls, _SAMPLE_EVERY_S).not_done:
                self._sample()
        for call in calls:
            call.result()
        self._sample()

    def _call(self, number: int) -> None:
        netns, url = self.clients[number]
        curl = *within(netns), *_CURL, "-H", f"Host: tenant{number}"
        run(*curl, "-X", "PUT", f"{url}/flag[1-{_FLAGS}]?enabled=true", timeout=300)
        answers = run(*curl, f"{url}?[1-{_FLAGS}]", timeout=300)
        if answers.count("true") != _FLAGS * _FLAGS:
            raise BenchError(f"{url} has answered {answers:.200}")

    def _sample(self) -> None:
        self.peak_pss_mib = max(self.peak_pss_mib, pss_kib_of(self.pid) / 1024)
        self.peak_connections = max(self.peak_connections, postgres.count_connections(self.pid))


@contextmanager
def _uvicorn(netns: str, tenants: int) -> Iterator[Server]:
    """Run it in the database's network namespace."""
    url = "DATABASE_URL=postgresql+asyncpg://postgres@127.0.0.1/postgres"
    command = [*within(netns), "env", url, sys.executable, "-P", f"{ROOT}/bench/peers/flags_on_uvicorn.py"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield Server(process.pid, [(netns, "http://127.0.0.1:8000/flags")] * tenants)
        finally:
            process.kill()


def measure(vpcs: int, rounds: int) -> tuple[Server, Server]:
    """Return the worker and uvicorn, with their peaks."""
    pods = {f"p{number}": number for number in range(vpcs)}
    with postgres.manifests() as database, tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        print(subnets.manifests(vpcs, per_vpc=1, pods=pods), database, file=file, flush=True)

        with lab(Settings(pin=False), Path(file.name), ["examples/flags/flags.py:Flags"]) as up:
            # The service gets the first free address of each Subnet, before any Pod does.
            clients = [
                (find_pod(up, name).netns, f"http://10.0.{n}.4:8000/flags") for name, n in pods.items()
            ]
            worker = Server(node_pids(up)[-1], clients)
            worker.wait_until_ready()

            with _uvicorn(find_pod(up, "postgres").netns, vpcs) as uvicorn:
                uvicorn.wait_until_ready()
                for _ in range(rounds):
                    worker.run_round()
                    uvicorn.run_round()
    return worker, uvicorn


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--vpcs", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if options.rounds < 1 or not 1 <= options.vpcs <= 256:
        parser.error("--rounds must be above 0, and --vpcs between 1 and 256")
    try:
        worker, uvicorn = measure(options.vpcs, options.rounds)
    except (BenchError, Unavailable) as error:
        raise SystemExit(f"bench.web_memory: {error}") from None

    servers = {"worker": worker, "uvicorn": uvicorn}
    rows = [(name, f"{each.peak_pss_mib:.0f}", str(each.peak_connections)) for name, each in servers.items()]
    print(markdown((f"{options.vpcs} tenants", "peak PSS, MiB", "most database connections"), rows))
    ratio = worker.peak_pss_mib / uvicorn.peak_pss_mib
    print(f"ratio of PSS: {ratio:.2f}, target: at most {MAX_PSS_RATIO}")
    return int(ratio > MAX_PSS_RATIO or worker.peak_connections > uvicorn.peak_connections)


if __name__ == "__main__":
    sys.exit(main())
