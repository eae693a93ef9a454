"""Runs a program, which is several downloads and busy tasks in two VPCs, on plain uvloop or as a worker does.

The upstream servers have kernel sockets, and run on the same loop outside all VPCs. Each sends one block in
each iteration of the loop, so its speed relative to the program does not depend on the machine.
"""

import asyncio
import random
import socket
import zlib
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from unittest.mock import Mock

import uvloop

from juneau.netstack.aio.cpu_account import TURN_S
from juneau.netstack.aio.shared_loop import SharedLoop
from juneau.worker.servers.loop import new_loop
from juneau.worker.servers.open_servers import OpenServers
from tests.services.like_uvloop.clients import HTTP_CLIENTS

BLOCK = 16 * 1024
BODY = random.Random(0).randbytes(128 * BLOCK)
HANG_S = 120


@dataclass(frozen=True)
class Job:
    client: Callable
    vpc: int = 0
    blocks: int = 96
    ending: str = "close"
    """The server can "close" after the body. It can also stall, until the client's "timeout" expires. Or it
    sends more than the client wants, so that a callback must "cancel" the client's task.
    """
    turns: float = 1
    """The cost of processing one piece of the body."""
    uses_lock: bool = False
    timers: tuple[tuple[int, bool], ...] = ()
    """For each timer, its delay in ms, and whether it cancels the next timer."""


@dataclass(frozen=True)
class BusyTask:
    vpc: int = 0
    turns: float = 8
    uses_lock: bool = False


@dataclass
class Result:
    ending: str = "close"
    size: int = 0
    checksum: int = 0
    fired_timers: list[int] = field(default_factory=list)
    peak_bytes: int = field(default=0, compare=False)
    """The most bytes that the server had sent, but the client had not processed."""


class Process:
    """What the tasks of both VPCs share: a lock, and the accounts' clock, which only `work` moves."""

    def __init__(self):
        self.now_s = 0.0
        self.lock = asyncio.Lock()
        self.lock_holder = None

    def work(self, turns):
        self.now_s += turns * TURN_S

    async def hold_lock(self):
        async with self.lock:
            assert self.lock_holder is None
            self.lock_holder = asyncio.current_task()
            try:
                await asyncio.sleep(0)
            finally:
                self.lock_holder = None

    async def stay_busy(self, busy):
        while True:
            self.work(busy.turns)
            await (self.hold_lock() if busy.uses_lock else asyncio.sleep(0))


class Download:
    """Both ends of one job."""

    def __init__(self, job, process):
        self.job = job
        self.result = Result()
        self._process = process
        self._size = job.blocks * BLOCK
        self._unprocessed = 0

        self._listener = socket.socket()
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BLOCK)
        # With loopback's segments of 64 KiB, such small buffers would stall until a delayed ACK.
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 4096)
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._listener.setblocking(False)
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen()
        self.address = self._listener.getsockname()
        self.url = f"http://127.0.0.1:{self.address[1]}/"

    async def serve(self):
        loop = asyncio.get_running_loop()
        with self._listener:
            sock, _ = await loop.sock_accept(self._listener)

        with sock, suppress(ConnectionError):
            request = b""
            while not request.endswith(b"\r\n\r\n"):
                request += await loop.sock_recv(sock, BLOCK)
            if self.job.client in HTTP_CLIENTS:
                await loop.sock_sendall(sock, b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")

            size = len(BODY) if self.job.ending == "cancel" else self._size
            for start in range(0, size, BLOCK):
                if self.result.size < self._size:  # afterwards, a client may drop data
                    self._unprocessed += BLOCK
                    self.result.peak_bytes = max(self.result.peak_bytes, self._unprocessed)
                await loop.sock_sendall(sock, BODY[start : start + BLOCK])
                await asyncio.sleep(0)
            if self.job.ending != "close":
                await loop.sock_recv(sock, 1)

    async def run_client(self):
        self.task = asyncio.current_task()
        last_timer = self._set_timers()
        try:
            async with asyncio.timeout(None) as self._timeout:
                await self.job.client(self)
        except TimeoutError:
            self.result.ending = "timeout"
        except asyncio.CancelledError as error:
            self.result.ending = str(error)
        await last_timer.wait()

    def _set_timers(self):
        """Timers fire in this order however long it takes to set them, because their delays ascend."""
        loop = asyncio.get_running_loop()
        handles = []

        def fire(index, cancels_next):
            self._process.work(self.job.turns)
            self.result.fired_timers.append(index)
            if cancels_next and index + 1 < len(handles):
                handles[index + 1].cancel()

        delay_ms = 0
        for index, (delay_ms, cancels_next) in enumerate(sorted(self.job.timers)):
            handles.append(loop.call_later(delay_ms / 1000, fire, index, cancels_next))
        last_timer = asyncio.Event()
        loop.call_later((delay_ms + 1) / 1000, last_timer.set)
        return last_timer

    async def process_in_task(self, data):
        self.process(data)
        if self.job.uses_lock:
            await self._process.hold_lock()

    def process(self, data):
        self._process.work(self.job.turns)
        self._unprocessed -= len(data)
        wanted = data[: self._size - self.result.size]
        self.result.size += len(wanted)
        self.result.checksum = zlib.crc32(wanted, self.result.checksum)

        if wanted and self.result.size == self._size:
            loop = asyncio.get_running_loop()
            if self.job.ending == "timeout":
                self._timeout.reschedule(loop.time() + 0.001)
            elif self.job.ending == "cancel":
                loop.call_soon(self.task.cancel, "cancel")


def run_on_plain_uvloop(jobs, busy_tasks):
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(_run(jobs, busy_tasks, Process(), [Context(), Context()]))


def run_in_throttled_vpcs(jobs, busy_tasks):
    async def main():
        process = Process()
        shared = SharedLoop(asyncio.get_running_loop(), lambda: process.now_s)
        scopes = [OpenServers(Mock()), OpenServers(Mock())]
        for scope in scopes:
            scope.account = shared.new_account()
        results = await _run(jobs, busy_tasks, process, [scope.context() for scope in scopes])
        assert any(scope.account.slow_callbacks for scope in scopes), "no VPC was throttled"
        return results

    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(main())


async def _run(jobs, busy_tasks, process, vpcs):
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, report: errors.append(report))
    downloads = [Download(job, process) for job in jobs]

    async with asyncio.timeout(HANG_S), asyncio.TaskGroup() as tasks:
        load = [
            tasks.create_task(process.stay_busy(each), context=vpcs[each.vpc].copy()) for each in busy_tasks
        ]
        clients = []
        for download in downloads:
            tasks.create_task(download.serve())
            clients.append(tasks.create_task(download.run_client(), context=vpcs[download.job.vpc].copy()))
        await asyncio.wait(clients)
        for task in load:
            task.cancel()

    assert not errors
    assert not process.lock.locked()
    return [download.result for download in downloads]
