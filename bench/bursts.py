"""The round trips of one VPC, while a Pod of another VPC sends a burst of short messages to the same worker.

A burst is 20,000 messages that get no reply, and the handler computes for 0.15 ms on each. Meanwhile the
other VPC's Pod sends a request every 2 ms. The table has the medians of all rounds. The command fails if the
99th percentile beside a burst to a TCP handler is 30 ms or more.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from bench import build, cpus
from bench.load.burst_clients import MESSAGES
from bench.model import JUNEAU, BenchError, Peer, Settings, Unavailable, python_module, run
from bench.peers import subnets
from bench.peers.juneau import lab, pod, unpacked
from bench.report import markdown, number

KINDS: Final = {
    "none": "none",
    "tcp": "lines to a TCP handler",
    "tcp-100": "the same on 100 connections",
    "tls": "the same on one connection with TLS",
    "udp": "datagrams to a UDP handler",
    "udp-async": "datagrams to an `async` UDP handler",
    "websocket": "messages to a WebSocket of an ASGI `app`",
}
"""The titles of the rows, by the keys of `burst_clients.BURSTS`."""
GOAL_MS: Final = 30
_WITH_GOAL: Final = "tcp", "tcp-100", "tls"
_CLIENT: Final = python_module("bench.load.burst_clients")
_TIMEOUT_S: Final = 90


class Result(NamedTuple):
    p99_ms: float
    longest_ms: float
    processed: float


@contextmanager
def two_vpcs(package: Path | None) -> Iterator[tuple[Peer, Peer]]:
    """Yield the Pod that sends the bursts, and the Pod of the other VPC."""
    settings = Settings()
    with tempfile.TemporaryDirectory() as folder:
        manifests = Path(folder, "lab.yaml")
        manifests.write_text(subnets.manifests(2, per_vpc=1, pods={"sender": 0, "neighbour": 1}))
        secret = Path(folder, "secret")
        secret.mkdir()
        create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=bursts -keyout - -out -"
        (secret / "tls.pem").write_text(run(*create.split()))

        options = [f"--service-secret=burst-service={secret}"]
        service = "bench/peers/burst_service.py:Bursts"
        with lab(settings, manifests, [service], package=package, options=options) as up:
            yield (
                pod(up, "sender", settings, JUNEAU, {}, vip=subnets.vip(0)),
                pod(up, "neighbour", settings, JUNEAU, {}, vip=subnets.vip(1)),
            )


def measure(sender: Peer, neighbour: Peer, kind: str) -> Result:
    command = [*neighbour.enter, *_CLIENT, neighbour.address, "neighbour"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as round_trips:
        assert round_trips.stdout is not None
        round_trips.stdout.readline()  # it is connected
        processed = int(sender.client(*_CLIENT, sender.address, kind, timeout=_TIMEOUT_S))
        output, _ = round_trips.communicate(timeout=_TIMEOUT_S)
    if round_trips.returncode:
        raise BenchError("the round trips of the other VPC have failed")

    # A worker that drops messages must not look fairer. Only datagrams may be dropped.
    if kind != "none" and not kind.startswith("udp") and processed != MESSAGES:
        raise BenchError(f"the service has processed {processed} of {MESSAGES} messages of the burst {kind}")
    p99_ms, longest_ms = map(float, output.split())
    return Result(p99_ms, longest_ms, processed)


def median_of(rounds: Sequence[Result]) -> Result:
    return Result(*map(median, zip(*rounds, strict=True)))


def table(results: dict[str, Result]) -> str:
    head = ["one VPC's burst", "the other VPC's p99, ms", "its longest round trip, ms", "messages processed"]
    return markdown(head, [[KINDS[kind], *map(number, result)] for kind, result in results.items()])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", action="append", choices=KINDS)
    builds = parser.add_mutually_exclusive_group()
    builds.add_argument("--interpreted", action="store_true", help="the checkout, not its compiled build")
    builds.add_argument("--wheel", type=build.wheel, help="another build")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be above 0")

    try:
        with ExitStack() as stack:
            package: Path | None
            if options.wheel:
                package = stack.enter_context(unpacked(options.wheel))
            else:
                package = None if options.interpreted else build.package()
            pods = stack.enter_context(two_vpcs(package))
            stack.enter_context(cpus.awake())
            results = {
                kind: median_of([measure(*pods, kind) for _ in range(options.rounds)])
                for kind in options.only or KINDS
            }
    except (BenchError, Unavailable) as error:
        raise SystemExit(f"bench.bursts: {error}") from None

    print(table(results))
    missed = [kind for kind in _WITH_GOAL if kind in results and results[kind].p99_ms >= GOAL_MS]
    if missed:
        raise SystemExit(f"bench.bursts: the p99 beside {', '.join(missed)} is not below {GOAL_MS} ms")


if __name__ == "__main__":
    main()
