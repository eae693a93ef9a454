"""Measure egress by domain name: `python -m bench.domains [--rounds 7]`.

A Pod calls getaddrinfo and connects at once, for each of 1,000 names. Its Vpc lists them in `dns.allow` and
`allowedDomains`; the baseline is a Vpc with an open gateway. Each round has new names and addresses, and
visits them once uncached and twice cached. The two Pods take turns, so other load slows both alike.
"""

from __future__ import annotations

import argparse
import json
import socket
import struct
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import yaml

from bench import cpus
from bench.endpoint import attached
from bench.model import ROOT, Settings
from bench.netns import ip, namespace
from bench.peers.juneau import lab
from bench.peers.nameserver import node_nameserver
from bench.ratios import RATIO_TITLE, compare, in_turn
from bench.report import markdown, number
from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.state import find_pod
from juneau.node.networking import exec_in_pod
from juneau.node.networking.netns import run_inside

NAMES: Final = 1000
_TURN: Final = 20
_PORT: Final = 443
_TIMEOUT_S: Final = 10
_VPCS: Final = ("named", "open")
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)


def hosts(round_: int) -> dict[str, str]:
    return {f"r{round_}.n{n}.example.": f"11.{round_}.{n // 250}.{1 + n % 250}" for n in range(NAMES)}


def manifests() -> str:
    template = (ROOT / "bench" / "gateway.yaml").read_text()
    named, plain = (list(yaml.safe_load_all(template.replace("client", vpc))) for vpc in _VPCS)
    by_kind, patterns = {each["kind"]: each for each in named}, [f"*.n{n}.example" for n in range(NAMES)]
    by_kind["Vpc"]["spec"] = {"virtualServices": {"dns": {"allow": patterns}}}
    by_kind["NATGateway"]["spec"]["allowedDomains"] = patterns
    return "\n---\n".join(map(json.dumps, named + plain))


@contextmanager
def clients(rounds: int) -> Iterator[tuple[list[ThreadPoolExecutor], socket.socket]]:
    """Yield a thread inside each Pod, and the socket that listens at all addresses outside."""
    with tempfile.TemporaryDirectory() as name, namespace("machine") as machine, ExitStack() as stack:
        folder, records = Path(name), dict(each for n in range(rounds) for each in hosts(n).items())
        stack.enter_context(node_nameserver(machine, folder, records))
        (folder / "lab.yaml").write_text(manifests())
        started = partial(stack.enter_context, lab(Settings(), folder / "lab.yaml", []))
        up = run_inside(namespaces.path(machine), started)
        outside = stack.enter_context(attached(node_netns(up.name), 2))
        ip(node_netns(up.name), "route add 11.0.0.0/8 via 10.9.2.2")
        ip(outside, "link set lo up")
        ip(outside, "route add local 11.0.0.0/8 dev lo")
        threads = [stack.enter_context(ThreadPoolExecutor(1)) for _ in _VPCS]
        for thread, pod in zip(threads, (find_pod(up, vpc) for vpc in _VPCS), strict=True):
            netns = str(namespaces.path(pod.netns))
            thread.submit(exec_in_pod.enter, netns, pod.resolv_conf, pod.hostname, pod.volumes).result()
        with run_inside(namespaces.path(outside), lambda: socket.create_server(("", _PORT))) as listener:
            listener.settimeout(_TIMEOUT_S)
            yield threads, listener


def visit(names: Sequence[str], listener: socket.socket) -> float:
    """Return the seconds that lookups and handshakes took."""
    seconds = 0.0
    for name in names:
        with socket.socket() as client:
            client.settimeout(_TIMEOUT_S)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            began = time.perf_counter()
            client.connect((name, _PORT))
            seconds += time.perf_counter() - began
            accepted, _ = listener.accept()
        accepted.close()
    return seconds


def rates(
    threads: Sequence[ThreadPoolExecutor], listener: socket.socket, names: Sequence[str]
) -> list[float]:
    seconds = dict.fromkeys(threads, 0.0)
    for turn, at in enumerate(range(0, len(names), _TURN)):
        for thread in in_turn(threads, turn):
            seconds[thread] += thread.submit(visit, names[at : at + _TURN], listener).result()
    return [len(names) / each for each in seconds.values()]


def lost_syns() -> int:
    """Of the calling thread's network namespace."""
    names, values, *_ = map(str.split, Path("/proc/thread-self/net/netstat").read_text().splitlines())
    return int(values[names.index("TCPSynRetrans")])


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7, choices=range(1, 257), metavar="1..256")
    rounds = parser.parse_args(arguments).rounds
    found: dict[str, list[list[float]]] = {"uncached": [], "cached": []}
    with clients(rounds) as (threads, listener), cpus.awake():
        for names in (list(hosts(n)) for n in range(rounds)):
            found["uncached"].append(rates(threads, listener, names))
            found["cached"].append(rates(threads, listener, names * 2))
        lost = [thread.submit(lost_syns).result() for thread in threads]
    rows = []
    for title, samples in found.items():
        rate = compare(*zip(*samples, strict=True))
        rows.append([f"connections/s, {title}", number(rate.ours), number(rate.theirs), str(rate)])
    rows.append(["lost SYNs", *map(str, lost), ""])
    print(markdown(("", "by name", "open gateway", RATIO_TITLE), rows))


if __name__ == "__main__":
    main()
