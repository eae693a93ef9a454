"""Sends the messages of one Subnet to its sink, in order. Subnets share neither queue nor connection."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter, deque
from contextlib import closing, suppress
from operator import attrgetter
from typing import Final

from juneau.base.backoff import HEALTHY_S, RESTARTS
from juneau.services.built_in.syslog.settings import SyslogSettings
from juneau.services.built_in.syslog.sink_connection import Connection

log = logging.getLogger(__name__)

NODE_BYTES: Final = 2**27
"""The most bytes in all queues of a node together. Each Subnet's queue gets an equal share, and drops its
oldest messages above that.
"""
RETRY_S: Final = 5.0
"""The longest pause, in seconds, between a failed connection to the sink and the next attempt."""
IDLE_S: Final = 60.0
"""The number of seconds after which an unused connection is closed. That must happen before a firewall's
state for it expires, which would lose the next messages.
"""
# The limits of one batch. One batch is sent per event loop iteration.
_BATCH_MESSAGES: Final = 256
_BATCH_BYTES: Final = 2**16
_DESTINATION: Final = attrgetter("sink", "sink_framing", "sink_ca", "sink_client_certificate")


class Forwarder:
    def __init__(self, subnet: str, settings: SyslogSettings, events: Counter[str]) -> None:
        self.subnet = subnet
        self.settings = settings
        self.events = events
        self.queue: deque[bytes] = deque()
        self.queued_bytes = 0
        self.error = ""
        """The reason why the last connection to the sink failed or broke. It is "" before any failure, and
        again once a connection succeeds or the sink is changed.
        """
        self._share = NODE_BYTES
        self._writing = 0
        """The number of messages that have left the queue, but that the kernel has not taken completely."""
        self._logged = ""
        self._changed = asyncio.Event()
        self._all_sent = asyncio.Event()
        self._task = asyncio.create_task(self._run())

    def put(self, message: bytes) -> None:
        if not self.queue:
            self._changed.set()
        self.queue.append(message)
        self.queued_bytes += len(message)
        self._trim()

    def configure(self, settings: SyslogSettings) -> None:
        """Apply new settings. If the sink, its framing or its certificates have changed, the connection is
        replaced, and the waiting messages go to the new one. With lower queue limits, the oldest messages are
        dropped.
        """
        old = self.settings
        self.settings = settings
        if _DESTINATION(old) != _DESTINATION(settings):
            self._task.cancel()
            self.error = ""
            self._logged = ""
            self._task = asyncio.create_task(self._run())
        self._trim()

    def share_memory(self, forwarders: int) -> None:
        self._share = NODE_BYTES // forwarders
        self._trim()

    async def flush(self, timeout_s: float) -> None:
        if self.queue or self._writing:
            await _wait(self._all_sent, timeout_s)

    async def close(self) -> None:
        if self.queue:
            self.events["syslog.dropped_stopped"] += len(self.queue)
            log.warning("syslog of subnet %s stops: %d messages are lost", self.subnet, len(self.queue))
            self.queue.clear()
        self._all_sent.set()
        self._task.cancel()
        await asyncio.wait([self._task])

    def _trim(self) -> None:
        most_bytes = min(self.settings.queue_bytes, self._share)
        while self.queued_bytes > most_bytes or len(self.queue) > self.settings.queue_messages:
            self.queued_bytes -= len(self.queue.popleft())
            self.events["syslog.dropped_queue_full"] += 1

    async def _run(self) -> None:
        delay_s = 0.0
        while True:
            while not self.queue:
                await _wait(self._changed, None)
            with closing(Connection(self.settings, self._changed)) as connection:
                try:
                    await connection.open()
                except OSError as error:
                    connection.error = error
                opened = time.monotonic()
                if not connection.error:
                    await self._send(connection)
            if time.monotonic() - opened > HEALTHY_S:
                delay_s = 0.0
                self._logged = ""
            if connection.error:
                self._failed(connection.error)
                delay_s = min(RESTARTS.after(delay_s), RETRY_S)
                await asyncio.sleep(delay_s * random.uniform(0.5, 1))

    async def _send(self, connection: Connection) -> None:
        """Send the queued messages as they come, until the connection has ended or is idle."""
        self.error = ""
        try:
            while not connection.error:
                if not connection.is_writable:
                    await _wait(self._changed, None)
                elif not await self._send_next(connection):
                    return
        finally:
            if self._writing:
                self.events["syslog.dropped_in_transit"] += self._writing
                self._writing = 0

    async def _send_next(self, connection: Connection) -> bool:
        """Count the previous batch as forwarded, and send the next one. If the queue is empty, wait instead
        for a message or a change of the connection. Return False if nothing has happened for `IDLE_S`
        seconds.
        """
        self.events["syslog.forwarded"] += self._writing
        self._writing = 0
        if not self.queue:
            self._all_sent.set()
            return await _wait(self._changed, IDLE_S)
        batch: list[bytes] = []
        enough = max(self.queued_bytes - _BATCH_BYTES, 0)
        while self.queued_bytes > enough and len(batch) < _BATCH_MESSAGES:
            batch.append(self.queue.popleft())
            self.queued_bytes -= len(batch[-1])
        self._writing = len(batch)
        connection.send(batch)
        await asyncio.sleep(0)
        return True

    def _failed(self, error: Exception) -> None:
        self.events["syslog.sink_errors"] += 1
        if isinstance(error, TimeoutError):
            self.error = "no reply"
        else:
            self.error = str(error) or repr(error)
        if self.error != self._logged:
            self._logged = self.error
            sink = self.settings.sink
            log.warning("send syslog of subnet %s to %s: %s (trying again)", self.subnet, sink, self.error)


async def _wait(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Clear the event, and wait for it. Return whether it was set again within `timeout_s`, where None means
    no limit.
    """
    event.clear()
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    return False
