"""The path of a packet through user space, on a real event loop; the kernel at both ends is faked.

Real: TapReader, Dispatcher, AsyncStack, registry, service host, handlers, Sender. Faked: the queue that
frames are read from, the socket they are sent to, the clock, and the loop's timers (by that clock).
"""

from __future__ import annotations

import asyncio
import random
import select
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv4Network
from operator import attrgetter
from typing import Any, Final, cast

import uvloop

from juneau.base.packet_event_counter import Counts
from juneau.model.cluster import ClusterView, Service, ServicePort, Subnet, Vpc
from juneau.model.ids import Mac, Protocol, TenantId
from juneau.netstack.aio import AsyncStack
from juneau.netstack.aio.shared_loop import SharedLoop
from juneau.netstack.stack import Stack
from juneau.netstack.types import Link
from juneau.packetplane.io.dispatcher import Dispatcher
from juneau.packetplane.io.reader import TapReader
from juneau.packetplane.io.sender import Sender
from juneau.packetplane.types import Nic, PlaneSettings, ReturnPath
from juneau.services import Registry, VirtualService
from juneau.worker.host.service_manager import ServiceManager
from juneau.worker.servers.complete_uvloop import CompleteUvloop
from juneau.worker.servers.loop import ServiceLoop
from juneau.worker.servers.task_exits import contain_exits

TENANT: Final = TenantId(1, 100)
POD_IP, VIP, DNS_VIP = "10.80.0.10", "10.80.0.3", "10.80.0.2"
NIC: Final = Nic(5, "jv5", TENANT, IPv4Address(POD_IP), Mac("02:00:0a:50:00:0a"))
_MAC: Final = Mac("0a:00:00:00:00:01")
_NET: Final = IPv4Network("10.80.0.0/24")
FRAME_BYTES: Final = 10 + 14
"""vnet header and Ethernet"""
EXCHANGE_US: Final = 500
"""Time between two batches of frames: shorter than every timer, but a hundred exceed the short timers."""
LINK: Final = Link(1450, True, True, gso_max_size=65_521, uso=True)
VIEW: Final = ClusterView(
    vpcs={"a": Vpc("a", TENANT.vpc_id, consume=True, settings={"dns": {"allow": ["*"]}})},
    subnets={"a": Subnet("a", "a", TENANT.subnet_id, _NET, _NET[1], _MAC, _NET[2])},
    services={
        ("default", "web"): Service(
            "default", "web", "a", IPv4Address("10.96.0.10"), (ServicePort("http", 80, Protocol.TCP),)
        )
    },
)


class Clock:
    """`time.monotonic_ns` while `patched`: what the stack does by the clock is then the same each time."""

    def __init__(self) -> None:
        self.ns = 10**12
        self.loop: Any = None

    def advance(self, us: int) -> None:
        self.ns += us * 1000
        time.monotonic_ns = self.ns.conjugate  # a C function, as the real one: profilers see no difference
        if self.loop is not None:
            self.loop.time = (self.ns / 1e9).conjugate

    @contextmanager
    def patched(self) -> Iterator[None]:
        original = time.monotonic_ns
        try:
            self.advance(0)
            yield
        finally:
            time.monotonic_ns = original


class Timer:
    """A handle that costs less than uvloop's, so that the rig adds nothing to a count."""

    __slots__ = ("args", "armed", "callback", "when")

    def __init__(
        self, armed: dict[Timer, None], when: float, callback: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        self.armed, self.when, self.callback, self.args = armed, when, callback, args
        armed[self] = None

    def cancel(self) -> None:
        self.armed.pop(self, None)

    def cancelled(self) -> bool:
        """The rig calls no timer that was cancelled."""
        return False


class LoopMixin:
    """The rig, not the loop, calls readers and timers."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.clock, clock.loop = clock, self
        self.time = (clock.ns / 1e9).conjugate
        self.readers: dict[int, tuple[Callable[..., object], tuple[Any, ...]]] = {}
        self.soon = self.timers = 0
        self._armed: dict[Timer, None] = {}

    def add_reader(self, fd: int, callback: Callable[..., object], *args: Any) -> None:
        self.readers[fd] = callback, args

    def remove_reader(self, fd: int) -> bool:
        return self.readers.pop(fd, None) is not None

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> Timer:
        self.timers += 1
        return Timer(self._armed, self.clock.ns / 1e9 + delay, callback, args)

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Timer:
        self.timers += 1
        return Timer(self._armed, when, callback, args)

    def fire_timers(self) -> None:
        now = self.clock.ns / 1e9
        for timer in sorted((each for each in self._armed if each.when <= now), key=attrgetter("when")):
            if timer in self._armed:  # else an earlier one cancelled it
                timer.cancel()
                timer.callback(*timer.args)


class AsyncioLoop(LoopMixin, asyncio.SelectorEventLoop):
    pass


class UvLoop(LoopMixin, uvloop.Loop):
    pass


class WorkerLoop(LoopMixin, ServiceLoop, CompleteUvloop, uvloop.Loop):
    """With all that a worker adds."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock)
        contain_exits(self)


class CountingMixin:
    """Counts `call_soon`. It is a separate class, because a Python method allocates objects of its own."""

    soon: int

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        self.soon += 1
        return super().call_soon(callback, *args, context=context)


class CountingAsyncioLoop(CountingMixin, AsyncioLoop):
    pass


class CountingUvLoop(CountingMixin, UvLoop):
    pass


class CountingWorkerLoop(CountingMixin, WorkerLoop):
    pass


LOOPS: Final[dict[str, tuple[type[Any], type[Any]]]] = {
    "asyncio": (AsyncioLoop, CountingAsyncioLoop),
    "uvloop": (UvLoop, CountingUvLoop),
}


class Queue:
    """The TAP, with one queue. Counts are of one exchange: integers above 256 would be objects to count."""

    ifindex, vnet_header, uso, name = 1, True, True, "guard"

    def __init__(self) -> None:
        self.fds = [1000]
        self.frames: deque[bytes] = deque()
        self.taken = self.empty = 0

    def reads(self) -> list[tuple[int, Callable[[], bytes | None]]]:
        return [(self.fds[0], self.read)]

    def read(self) -> bytes | None:
        if self.frames:
            self.taken += 1
            return self.frames.popleft()
        self.empty += 1
        return None

    def close(self) -> None: ...


class PodSocket:
    """The packet socket of the Pod's interface."""

    def __init__(self) -> None:
        self.sent: deque[tuple[bytes, ...]] = deque()
        self.sends = 0

    def send(self, data: bytes, *_: object) -> None:
        self.sends += 1
        self.sent.append((data,))

    def sendmsg(self, buffers: tuple[bytes, ...], *_: object) -> None:
        self.sends += 1
        self.sent.append(buffers)

    def take(self) -> list[bytes]:
        """The IPv4 packets sent, GSO packets in one piece."""
        packets = [b"".join(pieces)[FRAME_BYTES:] for pieces in self.sent]
        self.sent.clear()
        return packets

    def close(self) -> None: ...


class NoMaps:
    def bind_service(self, spec: object) -> None: ...
    def unbind_service(self, spec: object) -> None: ...
    def add_vip(self, vip: object) -> None: ...
    def remove_vip(self, vip: object) -> None: ...


def _take_turns(stack: Any) -> None:
    """Let the stack share its loop as in a worker."""
    # The account's clock stands still, because callgrind would make each callback slow.
    stack.scheduler.use_account(SharedLoop(stack.loop, (0.0).conjugate).new_account())


class Rig:
    """Made on the loop that runs it."""

    def __init__(self, service: VirtualService) -> None:
        self.loop: Any = asyncio.get_running_loop()
        self._call_reader_soon = self.loop.call_soon  # a real loop calls readers past any `SharedLoop`
        settings, counters = PlaneSettings(busy_poll_us=0), Counts()
        path = ReturnPath(NIC)
        self.queue, self.socket = Queue(), PodSocket()
        self.sender = Sender(settings, counters, lambda *_: _MAC)
        self.sender._sockets[path] = cast(Any, self.socket)
        self.stack = AsyncStack(
            Stack(link=LINK, rng=random.Random(1), secret=bytes(32)),
            self.sender.send,
            loop=self.loop,
            route=lambda _: path,
        )
        if isinstance(self.loop, WorkerLoop):
            _take_turns(self.stack)
        self.dispatcher = Dispatcher(lambda _: self.stack, counters, vnet_header=True)
        self.dispatcher.paths = {NIC.ifindex: path}
        self.counters = counters
        self.reader = TapReader(cast(Any, self.queue), self.dispatcher, settings, counters, lambda _: None)
        self.registry = Registry(NoMaps(), lambda _: self.stack)
        self.host = ServiceManager(self.registry, [service])
        self.fires = self.iterations = 0
        self._readable: list[int] = []
        """Real sockets of a service, whose readers the next iteration calls."""

    async def __aenter__(self) -> Rig:
        await self.host.update(VIEW)
        self.reader.start(self.loop)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.reader.stop()
        await self.host.close()
        await self.registry.close()
        self.stack.close()
        self.sender.close()

    def begin(self, frames: Sequence[bytes]) -> None:
        """The kernel has `frames` for us; nothing else has happened for a while."""
        self.loop.clock.advance(EXCHANGE_US)
        self.queue.frames.extend(frames)
        self.queue.taken = self.queue.empty = self.socket.sends = 0
        self.fires = self.iterations = 0
        if real := self.loop.readers.keys() - set(self.queue.fds):
            self._readable = select.select(real, (), (), 0)[0]

    async def iterate(self) -> None:
        """Run one loop iteration. The TAP is readable while it has frames, as with epoll."""
        if self.queue.frames:
            self.fires += 1
            callback, args = self.loop.readers[self.queue.fds[0]]
            self._call_reader_soon(callback, *args)
        while self._readable:
            callback, args = self.loop.readers[self._readable.pop()]
            self._call_reader_soon(callback, *args)
        self.iterations += 1
        await asyncio.sleep(0)

    async def run(self) -> None:
        """Run loop iterations until nothing is left to do. Needs a counting loop."""
        self.loop.fire_timers()
        while True:
            before = self.loop.soon + bool(self.queue.frames) + 1  # what `iterate` itself schedules
            await self.iterate()
            if self.loop.soon == before and not self.queue.frames:
                return

    async def run_again(self, iterations: int) -> None:
        self.loop.fire_timers()
        for _ in range(iterations):
            await self.iterate()
