"""The handlers that `bench.workers` measures. As a program, it does their work in a plain process."""

from __future__ import annotations

import asyncio
import sys
import time
from typing import Final

from bench.handler import handle
from juneau.services import Listener, Protocol, VirtualService

OFFSET: Final = 5
PORTS: Final = {"anonymous": 9000, "identified": 9001, "busy": 9002}


def compute() -> int:
    """The work for one request: a few milliseconds."""
    return sum(number * number for number in range(50_000))


async def busy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readline()
    while data := await reader.read(1024):
        compute()
        writer.write(data)
        await writer.drain()


async def identified(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    pod = writer.get_extra_info("pod")
    if (pod.namespace, pod.service_account) != ("default", "default"):
        raise PermissionError(pod)
    await handle(reader, writer)


class Measured(VirtualService):
    offset, state_per_vpc = OFFSET, True

    def listeners(self) -> tuple[Listener, ...]:
        handlers = {"anonymous": handle, "identified": identified, "busy": busy}
        return tuple(Listener(Protocol.TCP, PORTS[name], each) for name, each in handlers.items())


def _plain_process(seconds: float) -> None:
    """Print the rate of `compute` after each line of input."""
    for _ in sys.stdin:
        began, count = time.monotonic(), 0
        while (took_s := time.monotonic() - began) < seconds:
            compute()
            count += 1
        print(count / took_s, flush=True)


if __name__ == "__main__":
    _plain_process(float(sys.argv[1]))
