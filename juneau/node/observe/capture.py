"""Captures of a running node: packets as they enter and leave the stacks, and packets that are dropped
outside them. A packet's `path` identifies the interface where it was seen, such as that of a Pod.

The stacks never wait for the reader of a capture. If it is too slow, packets are missing, and the end of the
capture says how many. Without a capture, the stacks have no observer.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from aiohttp import web

from juneau.netstack.aio.io_scheduler import monotonic_us
from juneau.netstack.capture import Capture
from juneau.netstack.observer import Direction, Observer
from juneau.netstack.types import Buffer, Micros, Path
from juneau.netstack.wire.pcapng import LINKTYPE_ETHERNET, LINKTYPE_RAW
from juneau.node.workers.channel_to_worker import CaptureSink

if TYPE_CHECKING:
    from juneau.node.node import Node

QUEUE_BYTES: Final = 16 << 20
"""The most bytes queued for one reader, or half a second at 250 Mbit/s. Further packets are left out."""
WRITE_BYTES: Final = 1 << 20
"""The size at which a write to a capture's reader takes no further pcapng block, so that a capture takes only
a small part of an event loop iteration.
"""
ID_HEADER: Final = "Capture-Id"


class CapturePoint(NamedTuple):
    """Where a packet was seen. `name` becomes the name of an interface in the capture."""

    name: str
    vpc: str = ""
    pod: str = ""
    linktype: int = LINKTYPE_RAW


class CaptureReader:
    """One capture: a pcapng file as a queue of blocks."""

    def __init__(
        self,
        *,
        place: Callable[[Path], CapturePoint],
        wanted: Callable[[CapturePoint], bool] = lambda place: True,
        count: int = 0,
        queue_bytes: int = QUEUE_BYTES,
    ) -> None:
        """`place` maps a packet's path to its CapturePoint, and `wanted` selects the points to capture.

        The capture ends after `count` packets, or never if that is 0. Packets are left out while
        `queue_bytes` are unread.
        """
        self.lost: Counter[str] = Counter()
        """Packets that were left out because the reader was too slow, by interface."""
        self._place = place
        self._wanted = wanted
        self._count = count
        self._queue_bytes = queue_bytes
        self._blocks: deque[bytes] = deque()
        self._queued = 0
        self._observers: dict[Path, tuple[str, Observer] | None] = {}
        self._ended = False
        self._awake = asyncio.Event()
        self._capture = Capture(self._put, epoch_offset=time.time_ns() // 1_000 - monotonic_us())

    def see(
        self, direction: Direction, pieces: tuple[Buffer, ...], path: Path, now: Micros, comment: str | None
    ) -> None:
        """Add one packet to the capture, unless its `path` is not selected or the capture has ended. If the
        queue is full, count it as lost instead.

        `pieces` are the consecutive parts of its bytes, and `comment` is why it was dropped, or None. The
        method has the signature of an `Observer`.
        """
        found = self._observers[path] if path in self._observers else self._new_observer(path)
        if found is None or self._ended:
            return
        name, observer = found
        if self._queued + sum(map(len, pieces)) > self._queue_bytes:
            self.lost[name] += 1
            return
        observer(direction, pieces, path, now, comment)
        self._count -= 1
        if not self._count:
            self.end()

    def miss(self, path: Path, count: int) -> None:
        """Count `count` packets on `path` as lost, because a worker process left them out before they reached
        this reader.
        """
        found = self._observers[path] if path in self._observers else self._new_observer(path)
        if found is not None and not self._ended:
            self.lost[found[0]] += count

    def end(self) -> None:
        """Stop capturing. The queued blocks can still be read."""
        if not self._ended:
            self._ended = True
            self._awake.set()
            self._capture.finish(monotonic_us(), self.lost)

    async def blocks(self) -> AsyncIterator[bytes]:
        """Yield the file as it grows, a few whole blocks each time."""
        while True:
            while self._blocks:
                yield self._take()
            if self._ended:
                return
            await self._awake.wait()
            self._awake.clear()

    def _new_observer(self, path: Path) -> tuple[str, Observer] | None:
        place = self._place(path)
        found = None
        if self._wanted(place):
            found = (place.name, self._capture.observer(place.name, linktype=place.linktype))
        self._observers[path] = found
        return found

    def _put(self, block: bytes) -> None:
        self._blocks.append(block)
        self._queued += len(block)
        self._awake.set()

    def _take(self) -> bytes:
        taken: list[bytes] = []
        size = 0
        while self._blocks and size < WRITE_BYTES:
            block = self._blocks.popleft()
            taken.append(block)
            size += len(block)
        self._queued -= size
        return b"".join(taken)


class Captures:
    """All captures of a node, over HTTP: `GET` streams a capture until `DELETE`, or its `count` or
    `duration`, ends it.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._readers: dict[str, CaptureReader] = {}

    async def stream(self, request: web.Request) -> web.StreamResponse:
        key = secrets.token_hex(8)
        reader, duration = self._reader(request.query)
        headers = {ID_HEADER: key, "Content-Type": "application/x-pcapng"}
        response = web.StreamResponse(headers=headers)
        self._readers[key] = reader
        self._observe()
        timer = asyncio.create_task(self._end(reader, duration)) if duration else None
        try:
            await response.prepare(request)
            async for blocks in reader.blocks():
                await response.write(blocks)
            await response.write_eof()
        except ConnectionError:
            pass  # the client closed the connection
        finally:
            if timer is not None:
                timer.cancel()
            self._readers.pop(key, None)
            self._observe()
        return response

    async def end(self, request: web.Request) -> web.Response:
        reader = self._readers.get(request.match_info["key"])
        if reader is not None:
            await self._end(reader)
        return web.json_response({"ended": reader is not None})

    async def _end(self, reader: CaptureReader, after_s: float = 0) -> None:
        await asyncio.sleep(after_s)
        await self._node.workers.show_captured()
        reader.end()

    def close(self) -> None:
        for reader in self._readers.values():
            reader.end()

    def _reader(self, query: Mapping[str, str]) -> tuple[CaptureReader, float]:
        """Return the reader that `query` describes, and its time limit in seconds, which is 0 for none."""
        pod = query.get("pod", "")
        vpc = query.get("vpc", "")
        try:
            count = int(query.get("count", 0))
            duration = float(query.get("duration", 0))
        except ValueError as error:
            raise web.HTTPBadRequest(text=str(error)) from None
        if vpc and vpc not in self._node.view.vpcs:
            known = ", ".join(sorted(self._node.view.vpcs))
            raise web.HTTPNotFound(text=f"no vpc {vpc} (vpcs: {known})")

        def wanted(place: CapturePoint) -> bool:
            return pod in ("", place.pod) and vpc in ("", place.vpc)

        return CaptureReader(place=self._place, wanted=wanted, count=count), duration

    def _place(self, path: Path) -> CapturePoint:
        """Return the CapturePoint for packets on `path`, named `VPC/POD`, or `VPC/NAMESPACE/POD` outside
        namespace `default`.

        If the Pod is unknown, the name is that of its interface, or of the TAP if the interface is unknown
        too.
        """
        nic = getattr(path, "nic", None)
        if nic is None:
            return CapturePoint(self._node.plane.settings.tap_name, linktype=LINKTYPE_ETHERNET)
        pod = self._node.view.pod_at(nic.tenant.vpc_id, nic.ip)
        if pod is None:
            return CapturePoint(nic.ifname)
        key = f"{pod.namespace}/{pod.name}"
        return CapturePoint(f"{pod.vpc}/{pod.name if pod.namespace == 'default' else key}", pod.vpc, key)

    # Observers

    def _observe(self) -> None:
        """Observe the workers and the packet plane only while there is a reader, because it costs time.
        Meanwhile DNS queries bypass the kernel cache, so that they are captured.
        """
        observer = self._see if self._readers else None
        self._node.plane.drop_observer = observer
        self._node.plane.dns_cache.set_bypass(observer is not None)
        self._node.workers.observe(CaptureSink(self._see, self._miss) if self._readers else None)

    def _see(
        self, direction: Direction, pieces: tuple[Buffer, ...], path: Path, now: Micros, comment: str | None
    ) -> None:
        for reader in self._readers.values():
            reader.see(direction, pieces, path, now, comment)

    def _miss(self, path: Path, count: int) -> None:
        for reader in self._readers.values():
            reader.miss(path, count)
