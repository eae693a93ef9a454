"""Measure NetworkPolicy in a lab: `python -m bench.policy [--rounds 40] [--seconds 0.05] [--changes 10]`.

Three namespaces have a client, a server, and 0, 10 or 1,000 policies. Each policy selects both Pods, in both
directions. One thread plays both ends, so there is no waiting that could hide a cost. The namespaces are
interleaved in short rounds, and `bench.ratios` compares them. Rates are per second of that
thread's CPU time, which includes the kernel's work for its packets, and which other load hardly changes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import mmap
import select
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from bench import ratios
from bench.model import BenchError, Settings
from bench.peers.juneau import lab
from bench.report import markdown, number
from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.store.api_requests import SocketConnection
from juneau.control.store.client import ApiStore
from juneau.lab.settings import LabSettings
from juneau.lab.state import StateDir, find_pod
from juneau.linux.namespaces import set_netns

COUNTS: Final = (0, 10, 1_000)
PORT, SWITCHED_PORT, CLOSED_PORT = 7_000, 7_001, 7_002
_SERVER: Final = "10.80.0.11"
_CHUNK: Final = bytes(32 << 10)
_RECEIVED: Final = mmap.mmap(-1, len(_CHUNK))
"""One buffer for all: its alignment can change the speed of copying by more than a third."""
_WAIT_S: Final = 120.0
_PAUSE_S: Final = 0.001

Item = dict[str, Any]


def objects(count: int) -> Iterator[Item]:
    """Yield a VPC, a namespace, two Pods, and policies. The last one allows PORT."""
    name = f"with-{count}"
    for kind, spec in (("Vpc", {}), ("Subnet", {"vpc": name, "cidr": "10.80.0.0/24"})):
        yield {"apiVersion": res.API_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}
    yield {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}
    for role, address in (("client", "10.80.0.10"), ("server", _SERVER)):
        notes = {f"{res.ANNOTATION}subnet": name, f"{res.ANNOTATION}address": address}
        metadata = {"name": role, "namespace": name, "labels": {"app": role}, "annotations": notes}
        containers = [{"name": "idle", "image": "none", "command": ["sleep", "infinity"]}]
        yield {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers}}
    for index in range(1, count + 1):
        yield policy(count, f"p{index}", PORT if index == count else 10_000 + 2 * index)


def policy(count: int, name: str, port: int) -> Item:
    """Each has a port and an address of its own, so that the entries of no two are the same."""
    peers = [{"podSelector": {}}, {"ipBlock": {"cidr": f"10.200.{port >> 8}.{port & 255}/32"}}]
    ports = [{"port": port, "protocol": protocol} for protocol in ("TCP", "UDP")]
    rules = {"ingress": [{"from": peers, "ports": ports}], "egress": [{"to": peers, "ports": ports}]}
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": f"with-{count}"},
        "spec": {"podSelector": {}, **rules},
    }


class Pair:
    """The sockets of a client and a server. Its methods move the calling thread into their namespaces."""

    def __init__(self, up: LabSettings, count: int, closing: ExitStack) -> None:
        self._closing = closing
        self._client, self._server = (
            find_pod(up, f"with-{count}/{role}").netns for role in ("client", "server")
        )
        self.datagrams = {port: self._open_datagrams(port) for port in (PORT, SWITCHED_PORT, CLOSED_PORT)}
        set_netns(f"/run/netns/{self._server}")
        self._listener = closing.enter_context(socket.create_server(("", PORT)))
        self._listener.settimeout(_WAIT_S)
        self.enter()
        self._stream = [closing.enter_context(each) for each in self._connect(is_bulk=True)]

    def enter(self) -> None:
        set_netns(f"/run/netns/{self._client}")

    def _open_datagrams(self, port: int) -> tuple[socket.socket, socket.socket]:
        set_netns(f"/run/netns/{self._server}")
        server = self._closing.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        server.bind(("", port))
        server.settimeout(_WAIT_S)
        self.enter()
        client = self._closing.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        client.connect((_SERVER, port))
        return client, server

    def _connect(self, *, is_bulk: bool = False) -> tuple[socket.socket, socket.socket]:
        client = socket.socket()
        if is_bulk:  # BBR would send from timers, whose time is not the thread's
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client.connect((_SERVER, PORT))
        return client, self._listener.accept()[0]

    def send_chunk(self) -> None:
        self._stream[0].sendall(_CHUNK)
        self._stream[1].recv_into(_RECEIVED, 0, socket.MSG_WAITALL)

    def send_datagram(self) -> None:
        client, server = self.datagrams[PORT]
        client.send(b"x")
        server.recv(1)

    def open_connection(self) -> None:
        client, server = self._connect()
        server.close()  # first, so that TIME-WAIT holds no port of the client
        client.close()

    def gets_through(self, port: int) -> bool:
        client, server = self.datagrams[port]
        client.send(b"x")
        return bool(select.select([server], [], [], _PAUSE_S)[0] and server.recv(1))


class Workload(NamedTuple):
    step: Callable[[Pair], None]
    per_step: float


WORKLOADS: Final = {
    "TCP, Gbit/s": Workload(Pair.send_chunk, len(_CHUNK) * 8 / 1e9),
    "datagrams, 1,000/s": Workload(Pair.send_datagram, 1e-3),
    "connections, 1,000/s": Workload(Pair.open_connection, 1e-3),
}


def rate(pair: Pair, workload: Workload, seconds: float) -> float:
    pair.enter()
    started, steps = time.thread_time(), 0
    while (used := time.thread_time() - started) < seconds:
        for _ in range(20):
            workload.step(pair)
        steps += 20
    return steps * workload.per_step / used


def compare(pairs: Mapping[int, Pair], rounds: int, seconds: float) -> Iterator[list[str]]:
    """Yield a row for each workload: the rate without policies, and the ratios to it."""
    none, few, many = COUNTS
    for name, workload in WORKLOADS.items():
        rates: dict[int, list[float]] = {count: [] for count in pairs}
        for round_number in range(rounds):
            for count in ratios.in_turn((few, none, many), round_number):
                rates[count].append(rate(pairs[count], workload, seconds))

        cells = (f"× {ratios.compare(rates[count], rates[none])}" for count in (few, many))
        yield [name, number(ratios.average(rates[none])), *cells]


def wait_for(pair: Pair, port: int, *, passes: bool) -> float:
    """Return when the first datagram passed or, with `passes` False, the last before 50 losses in a row."""
    give_up, last, lost = time.monotonic() + _WAIT_S, time.monotonic(), 0
    while time.monotonic() < give_up:
        if pair.gets_through(port):
            last, lost = time.monotonic(), 0
            if passes:
                return last
            time.sleep(_PAUSE_S)
        elif not passes and (lost := lost + 1) == 50:
            return last
    raise BenchError(f"datagrams to port {port} {'do not' if passes else 'still'} pass after {_WAIT_S:g} s")


async def time_changes(up: LabSettings, count: int, pair: Pair, changes: int) -> dict[str, list[float]]:
    """Return the ms from each request to the store until a running flow gets or loses its permission."""
    [manifest] = manifest_reader.parse(json.dumps(policy(count, "switch", SWITCHED_PORT)))
    switch, times = manifest.resource, dict[str, list[float]](allow=[], revoke=[])
    async with ApiStore(SocketConnection(StateDir(up.state_dir).api, print)) as store:
        for passes in (True, False) * changes:
            started = time.monotonic()
            await (
                store.create(switch) if passes else store.delete(type(switch), switch.name, switch.namespace)
            )
            took_s = wait_for(pair, SWITCHED_PORT, passes=passes) - started
            times["allow" if passes else "revoke"].append(took_s * 1e3)
    return times


@contextmanager
def running_lab(settings: Settings) -> Iterator[LabSettings]:
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        file.write("\n---\n".join(json.dumps(item) for count in COUNTS for item in objects(count)))
        file.flush()
        with lab(settings, Path(file.name), []) as up:
            yield up


def measure(up: LabSettings, options: argparse.Namespace) -> None:
    with ExitStack() as closing:
        pairs = {count: Pair(up, count, closing) for count in COUNTS}
        for count, pair in pairs.items():  # results are valid only if the policies are enforced
            wait_for(pair, CLOSED_PORT, passes=not count)
        rows = list(compare(pairs, options.rounds, options.seconds))
        times = [asyncio.run(time_changes(up, count, pairs[count], options.changes)) for count in COUNTS[1:]]
    for what in times[0]:
        cells = (f"{median(each[what]):.0f} ({max(each[what]):.0f})" for each in times)
        rows.append([f"{what} a flow, ms: median (max)", "", *cells])
    print(markdown(("policies", *(f"{count:,}" for count in COUNTS)), rows))
    print("\nEach ratio is followed by its 95 % confidence interval.")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--seconds", type=float, default=0.05, help="of CPU time for each measurement")
    parser.add_argument("--changes", type=int, default=10)
    options = parser.parse_args(arguments)
    with running_lab(Settings(pin=False)) as up, ThreadPoolExecutor(1) as thread:
        thread.submit(measure, up, options).result()


if __name__ == "__main__":
    main()
