"""`python -m bench.bandwidth`: what TCP gets under a Vpc's bandwidth limit, and beside it. Needs root.

Pods of a lab reach a server through their NATGateways and an emulated link, whose queue holds 50 ms.

alone: one connection of a Vpc with a limit of 20 Mbit/s, on a link of 100. The figure is its goodput as a
share of the limit, and should be 0.8 to 1.05.

neighbour: 32 connections of a Vpc with a limit of 5 Mbit/s, and one of an unlimited Vpc, on a link of 20. The
figure is the goodput of the latter as a share of the remaining 15, and should be at least 0.8. Beside
BBR downloads it should be at least 0.6: they send much more than passes, and that has crossed the link.

unlimited: the same without the limit, for comparison.

low: as alone, with a limit of 5 Mbit/s.

requests: 8 connections use up a Vpc's limit of 20 Mbit/s, while it makes 50 short requests a second. Each has
a new connection, and 200 bytes each way. The figure is the share of them that take over a second, and should
be at most 0.01.

The neighbour has had the link alone for a second, which does not count. The other Vpc's slow start and
first burst do. Four cases run at once, each with a Vpc and a link of its own.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import random
import selectors
import socket
import struct
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, suppress
from functools import partial
from io import FileIO
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import yaml

from bench.model import ROOT, Settings
from bench.netns import HOST, ip
from bench.peers.juneau import lab
from bench.report import markdown
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.settings import LabSettings
from juneau.lab.state import find_pod
from juneau.linux.namespaces import CLONE_NEWNET, set_netns, unshare
from juneau.netstack.aio import EmulatedLink, Impairment, open_tun

_QUEUE_S: Final = 0.05
_HEAD_START_S: Final = 1.0
_BLOCK: Final = bytes(65_536)
_NEIGHBOUR: Final = "neighbour"
_MESSAGE: Final = bytes(200)
_SLOW_REQUEST_S: Final = 1.0


class Scenario(NamedTuple):
    link_mbit_s: int
    limit_mbit_s: int
    connections: int
    has_neighbour: bool
    due_mbit_s: int
    """What the measured connection could get at best."""
    requests_per_s: int = 0
    """If not 0, short requests are measured instead of a connection."""


SCENARIOS: Final = {
    "alone": Scenario(100, 20, connections=1, has_neighbour=False, due_mbit_s=20),
    "neighbour": Scenario(20, 5, connections=32, has_neighbour=True, due_mbit_s=15),
    "unlimited": Scenario(20, 0, connections=32, has_neighbour=True, due_mbit_s=15),
    "low": Scenario(100, 5, connections=1, has_neighbour=False, due_mbit_s=5),
    "requests": Scenario(100, 20, connections=8, has_neighbour=False, due_mbit_s=20, requests_per_s=50),
}


class Case(NamedTuple):
    congestion: str
    direction: str
    rtt_ms: int

    @property
    def tenant(self) -> str:
        return f"{self.direction}-{self.rtt_ms}"


def _cases(congestion: str) -> list[Case]:
    return [Case(congestion, *path) for path in product(("egress", "ingress"), (1, 50))]


def _tenant(name: str, limit_mbit_s: int) -> list[dict[str, Any]]:
    """Return a Vpc with a NATGateway and a Pod, all with this name."""
    template = (ROOT / "bench" / "gateway.yaml").read_text()
    vpc, *others = yaml.safe_load_all(template.replace("client", name))
    if limit_mbit_s:
        vpc["spec"] = {"bandwidth": dict.fromkeys(("ingress", "egress"), f"{limit_mbit_s}M")}
    return [vpc, *others]


def _link_end(name: str, address: str) -> int:
    fd = open_tun(name, offload=False)
    ip(HOST, f"address add {address}/30 dev {name}")
    ip(HOST, f"link set {name} txqueuelen 10000 up")
    return fd


def _pass_on(read: Callable[[int], bytes | None], link: EmulatedLink) -> None:
    while packet := read(2_048):
        link.send(packet)


def _tcp_socket(case: Case) -> socket.socket:
    end = socket.socket()
    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, case.congestion.encode())
    end.setblocking(False)
    return end


async def _connect(netns: str, listener: socket.socket, case: Case) -> tuple[socket.socket, socket.socket]:
    """Connect from a Pod, and return the sending and the receiving socket."""
    loop = asyncio.get_running_loop()
    set_netns(f"/run/netns/{netns}")
    client = _tcp_socket(case)
    async with asyncio.timeout(20):
        await loop.sock_connect(client, listener.getsockname())
        server, _ = await loop.sock_accept(listener)
    return (client, server) if case.direction == "egress" else (server, client)


async def _transfer(
    sender: socket.socket, receiver: socket.socket, seconds: float, head_start_s: float = 0
) -> float:
    """Return the goodput in Mbit/s, in the `seconds` after the head start."""
    received_bytes = 0

    def receive() -> None:
        nonlocal received_bytes
        received_bytes += len(receiver.recv(len(_BLOCK)))

    loop = asyncio.get_running_loop()
    loop.add_writer(sender, sender.send, _BLOCK)
    loop.add_reader(receiver, receive)
    await asyncio.sleep(head_start_s)
    received_bytes = 0
    await asyncio.sleep(seconds)

    # Closing with a reset leaves no retransmissions, which would use the limit of the next round.
    for end in (sender, receiver):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return received_bytes * 8e-6 / seconds


async def _answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError, asyncio.CancelledError):
        writer.write(await reader.read(len(_MESSAGE)))


async def _is_request_slow(server: tuple[str, int], delay_s: float) -> bool:
    await asyncio.sleep(delay_s)
    try:
        async with asyncio.timeout(_SLOW_REQUEST_S):
            reader, writer = await asyncio.open_connection(*server)
            with closing(writer):
                writer.write(_MESSAGE)
                await reader.readexactly(len(_MESSAGE))
    except TimeoutError:
        return True
    return False


async def _share_of_slow_requests(listener: socket.socket, per_s: int, seconds: float) -> float:
    """Send requests from the current network namespace, at random times within `seconds`."""
    delays_s = [random.uniform(0, seconds) for _ in range(round(per_s * seconds))]
    with closing(await asyncio.start_server(_answer, sock=listener)):
        are_slow = await asyncio.gather(*(_is_request_slow(listener.getsockname(), s) for s in delays_s))
    return sum(are_slow) / len(are_slow)


async def _share(up: LabSettings, scenario: Scenario, seconds: float, number: int, case: Case) -> float:
    clients = [find_pod(up, case.tenant).netns] * scenario.connections
    if scenario.has_neighbour:
        clients.append(find_pod(up, _NEIGHBOUR).netns)

    set_netns(f"/run/netns/{node_netns(up.name)}")
    near = _link_end(f"bench{number}", f"10.9.2.{4 * number + 1}")
    unshare(CLONE_NEWNET)
    server = f"10.9.2.{4 * number + 2}"
    far = _link_end("tun0", server)
    listener = _tcp_socket(case)
    listener.bind((server, 0))
    listener.listen()

    rate = scenario.link_mbit_s * 10**6
    impairment = Impairment(delay_s=case.rtt_ms / 2_000, bandwidth=rate, queue_bytes=int(rate / 8 * _QUEUE_S))
    for source, target in ((near, far), (far, near)):
        link = EmulatedLink(partial(os.write, target), impairment)
        asyncio.get_running_loop().add_reader(source, _pass_on, FileIO(source, closefd=False).read, link)

    connections = [await _connect(netns, listener, case) for netns in clients]
    if scenario.requests_per_s:
        transfers = asyncio.gather(*(_transfer(*ends, seconds) for ends in connections))
        slow_share = await _share_of_slow_requests(listener, scenario.requests_per_s, seconds)
        await transfers
        return slow_share

    *competing, measured = connections
    head_start_s = _HEAD_START_S if competing else 0
    goodput = asyncio.create_task(_transfer(*measured, seconds, head_start_s))
    await asyncio.sleep(head_start_s)
    await asyncio.gather(*(_transfer(*ends, seconds) for ends in competing))
    return await goodput / scenario.due_mbit_s


def share(up: LabSettings, scenario: Scenario, seconds: float, number: int, case: Case) -> float:
    """Measure a case on the link `number`, which lasts until this process ends."""
    # The timeout of epoll is in milliseconds, that of select in microseconds.
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) as runner:
        return runner.run(_share(up, scenario, seconds, number, case))


def measure(
    scenario: Scenario, congestions: Sequence[str], rounds: int, seconds: float
) -> Iterator[list[str]]:
    """Yield a row for each case."""
    objects = _tenant(_NEIGHBOUR, 0)
    for case in _cases(congestions[0]):
        objects += _tenant(case.tenant, scenario.limit_mbit_s)

    shares = defaultdict(list)
    with TemporaryDirectory() as directory:
        manifests = Path(directory, "tenants.yaml")
        manifests.write_text(yaml.safe_dump_all(objects))
        with lab(Settings(pin=False), manifests, []) as up:
            for cases in map(_cases, [*congestions] * rounds):
                with ProcessPoolExecutor(len(cases), multiprocessing.get_context("fork")) as pool:
                    results = pool.map(partial(share, up, scenario, seconds), range(len(cases)), cases)
                    for case, result in zip(cases, results, strict=True):
                        shares[case].append(result)

    for case, values in shares.items():
        figures = median(values), min(values), max(values)
        yield [f"{case.congestion}, {case.direction}, {case.rtt_ms} ms", *(f"{x:.3f}" for x in figures)]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--congestion", nargs="+", default=["cubic", "bbr"], help="TCP's algorithms")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10)
    options = parser.parse_args(arguments)

    for name in options.scenarios:
        rows = measure(SCENARIOS[name], options.congestion, options.rounds, options.seconds)
        print(markdown((name, "share", "min", "max"), rows), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
