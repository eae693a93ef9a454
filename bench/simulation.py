"""Measure the simulated network, with 3 and with 30 hosts: `python -m bench.simulation`.

Each host serves, and ten times in a virtual second it connects to the next host, has 1,000 bytes echoed, and
closes. Links have a delay of 1 ms. One program uses asyncio, the other blocking sockets in threads.

Figures are medians for each real second; in brackets, for each second of CPU time.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import socket
import statistics
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple

from bench.report import markdown
from juneau.testing.network import Network

HOSTS: Final = (3, 30)
PORT: Final = 7
PAUSE: Final = 0.1
MESSAGE: Final = bytes(1_000)

Program = Callable[[str, Callable[[], object]], Coroutine[Any, Any, None]]
"""Gets the name of its peer, and a function to call after each connection."""


async def with_asyncio(peer: str, done: Callable[[], object]) -> None:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.readexactly(len(MESSAGE)))
        writer.close()

    await asyncio.start_server(echo, None, PORT)
    while True:
        await asyncio.sleep(PAUSE)
        reader, writer = await asyncio.open_connection(peer, PORT)
        writer.write(MESSAGE)
        assert await reader.read() == MESSAGE
        writer.close()
        done()


async def with_threads(peer: str, done: Callable[[], object]) -> None:
    def serve() -> None:
        with socket.create_server(("", PORT)) as listener:
            while True:
                with listener.accept()[0] as sock:
                    sock.sendall(sock.recv(len(MESSAGE), socket.MSG_WAITALL))

    def ask() -> None:
        while True:
            time.sleep(PAUSE)
            with socket.create_connection((peer, PORT)) as sock:
                sock.sendall(MESSAGE)
                assert sock.recv(len(MESSAGE) + 1, socket.MSG_WAITALL) == MESSAGE
            done()

    await asyncio.gather(asyncio.to_thread(serve), asyncio.to_thread(ask))


PROGRAMS: Final[dict[str, Program]] = {"asyncio": with_asyncio, "threads": with_threads}


class Sample(NamedTuple):
    simulated: float
    connections: int
    real: float
    cpu: float


def measure(program: Program, count: int, seconds: float) -> Sample:
    connections = itertools.count()
    with Network() as net:
        boots = [partial(program, f"host{(n + 1) % count}", connections.__next__) for n in range(count)]
        hosts = [net.host(f"host{n}", boot=boot) for n, boot in enumerate(boots)]
        net.link(hosts, hosts, delay_ms=1)
        net.run(asyncio.sleep(0), on=hosts[0])  # the first run of a process searches its modules for clocks
        real, cpu = time.perf_counter(), time.process_time()
        net.run(asyncio.sleep(seconds), on=hosts[0])
        return Sample(seconds, next(connections), time.perf_counter() - real, time.process_time() - cpu)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5, help="virtual seconds of each round")
    args = parser.parse_args(arguments)
    rows = []
    for (name, program), count in itertools.product(PROGRAMS.items(), HOSTS):
        samples = [measure(program, count, args.seconds) for _ in range(args.rounds)]
        simulated, connections, real, cpu = map(statistics.median, zip(*samples, strict=True))
        speed = f"{simulated / real:.1f} ({simulated / cpu:.1f})"
        rows.append([name, str(count), speed, f"{connections / real:,.0f} ({connections / cpu:,.0f})"])
    print(markdown(("program", "hosts", "simulated seconds", "connections"), rows))


if __name__ == "__main__":
    main()
