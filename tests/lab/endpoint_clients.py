"""Many clients of one endpoint, as a program: ADDRESS PORT CLIENTS.

Each connects, reads its backend's name, and sends it requests. It prints `up` when all are
connected, and a Report when its stdin is closed.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable
from random import Random
from typing import NamedTuple, TypeVar

T = TypeVar("T")

PAUSE_S = 0.2
GIVE_UP_S = 60.0


class Failure(NamedTuple):
    at: float
    """CLOCK_MONOTONIC, in seconds; it is the same for all processes."""
    backend: str
    """"": the client did not know it yet."""
    error: str


class Report(NamedTuple):
    answers: int
    wrong: list[str]
    failures: list[Failure]
    backends: list[str]
    slowest_s: float
    """The longest time until a client had a connection, an answer, or an error."""


class Clients:
    def __init__(self, address: str, port: int) -> None:
        self._at, self._is_over = (address, port), False
        self._connected: asyncio.Queue[None] = asyncio.Queue()
        self._answers, self._slowest_s = 0, 0.0
        self._wrong: list[str] = []
        self._failures: list[Failure] = []
        self._backends: set[str] = set()

    async def run(self, count: int) -> Report:
        clients = asyncio.gather(*(self._client(Random(number)) for number in range(count)))
        for _ in range(count):
            await self._connected.get()
        print("up", flush=True)
        await asyncio.to_thread(sys.stdin.read)
        self._is_over = True
        await clients
        return Report(self._answers, self._wrong, self._failures, sorted(self._backends), self._slowest_s)

    async def _client(self, random: Random) -> None:
        await asyncio.sleep(random.uniform(0, PAUSE_S))
        while not self._is_over:
            backend = ""
            try:
                reader, writer = await self._timed(asyncio.open_connection(*self._at))
                backend = (await self._timed(reader.readuntil())).decode().strip()
                self._backends.add(backend)
                self._connected.put_nowait(None)
                await self._ask(reader, writer, random, backend)
                writer.close()
            except (OSError, EOFError) as error:
                self._failures.append(Failure(time.monotonic(), backend, type(error).__name__))

    async def _ask(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, random: Random, backend: str
    ) -> None:
        for _ in range(random.randrange(100)):
            if self._is_over:
                return
            question = f"{random.getrandbits(64):x}"
            writer.write(f"{question}\n".encode())
            answer = (await self._timed(reader.readuntil())).decode().strip()
            self._answers += 1
            if answer != f"{backend} {question}":
                self._wrong.append(f"asked {backend} for {question}, got {answer}")
            await asyncio.sleep(random.uniform(0, 2 * PAUSE_S))

    async def _timed(self, step: Awaitable[T]) -> T:
        began = time.monotonic()
        try:
            return await asyncio.wait_for(step, GIVE_UP_S)
        finally:
            self._slowest_s = max(self._slowest_s, time.monotonic() - began)


def main() -> None:
    address, port, count = sys.argv[1:]
    clients = Clients(address, int(port))
    print(json.dumps(asyncio.run(clients.run(int(count)))))


if __name__ == "__main__":
    main()
