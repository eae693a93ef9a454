"""The round trips of one VPC, while a Pod of another VPC keeps the same worker busy.

A burst is 20,000 messages of 16 bytes, and the service computes for 50 µs on each. Meanwhile the other VPC's
Pod sends a request every 2 ms. The table has the medians of all rounds. The command fails if a row misses its
goal for the 99th percentile, or if a row with a goal has a longest round trip of 100 ms.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple
from unittest.mock import patch

from bench import build, cpus
from bench.load.burst_clients import (
    HANDSHAKES,
    MESSAGES,
    POOL,
    PROXIED_HOST,
    QUERIES_AT_ONCE,
    REQUESTS,
    TCP,
    TINY_FRAMES,
)
from bench.model import JUNEAU, ROOT, BenchError, Peer, Settings, Unavailable, python_module, run
from bench.netns import within
from bench.peers import dns, subnets
from bench.peers.juneau import lab, pod, storage_key, unpacked
from bench.peers.process import serving
from bench.report import markdown, number
from juneau.lab.pods.launch_plan import node_netns

KINDS: Final = {
    "none": "none",
    "requests": "250 connections with short requests of 2 ms each",
    "streamed": "one streamed ASGI response",
    "downloads": "40 such downloads",
    "shared-pool": "lines, after it has opened the `@shared` connection that the other VPC uses",
    "wrk": "`wrk -c200` on a FastAPI endpoint of 5 ms",
    "tcp": "lines to a TCP handler",
    "tcp-100": "the same on 100 connections",
    "tls": "the same on one connection with TLS",
    "blocks": "lines to a handler that calls `read(65536)`",
    "wait-for": "the same within `asyncio.wait_for`",
    "anyio": "lines to a server of anyio",
    "protocol": "lines to an `asyncio.Protocol`",
    "protocol-50": "the same on 50 connections",
    "websocket": "messages to a WebSocket of an ASGI `app`",
    "upstream": "lines from an upstream server",
    "handshakes": "200 TLS handshakes at once",
    "credential-proxy": "WebSocket frames of one byte through the credential proxy",
    "protocol-tls": "lines in full TLS records to a Protocol",
    "after-bulk": "8 MiB of bulk data to a Protocol, and then lines",
    "queries": "250 answers of a database at once, with 2 ms of work for each",
    "udp": "datagrams to a UDP handler",
    "udp-async": "datagrams to an `async` UDP handler",
}
"""The titles of the rows, by the keys of `burst_clients.BURSTS`."""
GOAL_P99_MS: Final = 30
GOAL_P99_OF_PORTIONS_MS: Final = 60
GOAL_LONGEST_MS: Final = 100
_OF_PORTIONS: Final = "blocks", "wait-for", "anyio", "protocol", "protocol-50", "websocket"
"""The rows whose server processes a whole portion of tiny messages without a pause."""
_WITHOUT_GOAL: Final = "none", "protocol-tls", "after-bulk", "queries", "udp", "udp-async"
_WITHOUT_COUNT: Final = "wrk", "udp", "udp-async"
_EXPECTED_MESSAGES: Final = {
    "none": 0,
    "requests": REQUESTS,
    "queries": QUERIES_AT_ONCE,
    "handshakes": HANDSHAKES,
    "credential-proxy": TINY_FRAMES,
}
_PROXY_PACKAGE: Final = ROOT / "packages/credential-proxy"
_RULES: Final = """
host."{host}" = {{connect_to = "{address}:443", ca_file = "ca.crt"}}

[[rule]]
namespace = "default"
service_account = "default"
vpc_storage_key = "{storage_key}"
host = "{host}"
key_file = "key"
allow = ["WEBSOCKET /"]
"""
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
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(patch.dict(os.environ, PYTHONPATH=str(_PROXY_PACKAGE), no_proxy="*"))
        manifests = folder / "lab.yaml"
        manifests.write_text(subnets.manifests(2, per_vpc=1, pods={"sender": 0, "neighbour": 1}))
        secret = _make_secret(folder)

        options = [f"--service-secret=burst-service={secret}"]
        services = [f"bench/peers/burst_service.py:{name}" for name in ("Bursts", "Proxy")]
        up = stack.enter_context(lab(settings, manifests, services, package=package, options=options))

        netns, address = stack.enter_context(dns.upstream_namespace(node_netns(up.name)))
        command = [*python_module("bench.peers.burst_upstream"), str(secret / f"{PROXIED_HOST}.pem")]
        upstream = stack.enter_context(serving([*settings.client(), *within(netns), *command]))
        upstream.until(lambda: upstream.has_printed("ready"))
        (secret / "upstream").write_text(address)
        rules = _RULES.format(host=PROXIED_HOST, address=address, storage_key=storage_key(up, "v0"))
        (secret / "rules.toml").write_text(rules)

        # The worker needs a moment to see the new files.
        sender = pod(up, "sender", settings, JUNEAU, {}, vip=subnets.vip(0))
        upstream.until(lambda: _send_burst(sender, "credential-proxy") > 0)
        _send_burst(sender, "shared-pool")  # the sender's VPC opens the connection
        yield sender, pod(up, "neighbour", settings, JUNEAU, {}, vip=subnets.vip(1))


def _make_secret(folder: Path) -> Path:
    secret = folder / "secret"
    command = python_module("juneau_credential_proxy.cli")
    run(*command, "certificates", f"--ca={folder}/ca", f"--secret={secret}", PROXIED_HOST)
    (secret / "ca.crt").write_bytes((folder / "ca/ca.crt").read_bytes())
    (secret / "key").write_text("invented-key-of-the-bench")

    # With RSA, a handshake costs the server most.
    create = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=bursts -keyout - -out -"
    (secret / "tls.pem").write_text(run(*create.split()))
    return secret


def _send_burst(sender: Peer, kind: str) -> int:
    """Return the number of messages that the service has processed."""
    return int(sender.client(*_CLIENT, sender.address, kind, timeout=_TIMEOUT_S))


def measure(sender: Peer, neighbour: Peer, kind: str) -> Result:
    port = POOL if kind == "shared-pool" else TCP
    command = [*neighbour.enter, *_CLIENT, neighbour.address, "neighbour", str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as round_trips:
        assert round_trips.stdout is not None
        round_trips.stdout.readline()  # it is connected
        processed = _send_burst(sender, kind)
        output, _ = round_trips.communicate(timeout=_TIMEOUT_S)
    if round_trips.returncode:
        raise BenchError("the round trips of the other VPC have failed")

    # A worker that drops messages must not look fairer.
    expected = _EXPECTED_MESSAGES.get(kind, MESSAGES)
    if kind not in _WITHOUT_COUNT and processed != expected:
        raise BenchError(f"the service has processed {processed} of {expected} messages of the burst {kind}")
    p99_ms, longest_ms = map(float, output.split())
    return Result(p99_ms, longest_ms, processed)


def median_of(rounds: Sequence[Result]) -> Result:
    return Result(*map(median, zip(*rounds, strict=True)))


def misses_goal(kind: str, result: Result) -> bool:
    if kind in _WITHOUT_GOAL:
        return False
    goal_ms = GOAL_P99_OF_PORTIONS_MS if kind in _OF_PORTIONS else GOAL_P99_MS
    return result.p99_ms >= goal_ms or result.longest_ms >= GOAL_LONGEST_MS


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
    missed = [kind for kind, result in results.items() if misses_goal(kind, result)]
    if missed:
        raise SystemExit(f"bench.bursts: the other VPC has waited too long beside {', '.join(missed)}")


if __name__ == "__main__":
    main()
