"""Receives the syslog messages of one Subnet's Pods, with a rate limit for each Pod."""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections.abc import Callable
from functools import lru_cache
from ipaddress import IPv4Address
from itertools import islice
from typing import Final

from juneau.base.rate_limit import RateLimit
from juneau.model.cluster import ClusterView
from juneau.services.built_in.syslog import tls
from juneau.services.built_in.syslog.forwarder import Forwarder
from juneau.services.built_in.syslog.framing import FrameSplitter, escaped
from juneau.services.built_in.syslog.message_normalization import Origin, with_origin
from juneau.services.built_in.syslog.settings import MAX_MESSAGE_BYTES, TLS_PORT

log = logging.getLogger(__name__)

BURST_S: Final = 5.0
"""The size of a Pod's token bucket: a Pod may send at once what its rate limit allows in this many seconds.
"""
_REFILL_S: Final = 0.01
HANDSHAKE_S: Final = 0.05
"""The cost of a TLS handshake in a Pod's token bucket: as much as the Pod's rate limit allows in this many
seconds.
"""
READ_BYTES: Final = 2**13
PER_ITERATION: Final = 32
"""The most messages that all TCP connections of a node together deliver per event loop iteration."""
_DATAGRAM_BYTES: Final = 60_000
"""The most bytes of a message that are kept if the sink uses UDP, even if `maxMessageBytes` is higher. It
leaves space in the datagram for the structured data that names the Pod.
"""
_ENDS: Final = b"\r\n\0"
_address: Final = lru_cache(1024)(IPv4Address)


class Receiver:
    def __init__(
        self, vpc: str, forwarder: Forwarder, view: Callable[[], ClusterView], loop_slot: asyncio.Lock
    ) -> None:
        """Create the receiver of one Subnet. All receivers of the node share `loop_slot`, so that only one
        connection works in each event loop iteration.
        """
        self.vpc = vpc
        self.forwarder = forwarder
        self._view = view
        self._loop_slot = loop_slot
        self.is_open = True
        self._number = 0
        self._logged = ""
        self._limit = RateLimit(_REFILL_S, _REFILL_S, burst=BURST_S)
        """The token bucket of each Pod, by its IP address, which it cannot spoof. Tokens are seconds: with a
        limit of 2,000 messages per second, a message costs 1/2,000 s, or more if its share of the limit of
        bytes is larger.
        """

    def datagram(self, data: bytes, client: str) -> None:
        if not self._limit.take(time.monotonic(), client, self._cost_s(1, len(data))):
            self.forwarder.events["syslog.dropped_rate_limited"] += 1
            return
        self._accept(data, self._origin(client))

    async def connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        origin = self._origin(writer.get_extra_info("peername")[0])
        has_tls = writer.get_extra_info("sockname")[1] == TLS_PORT
        frames = FrameSplitter(MAX_MESSAGE_BYTES + 1)  # one more shows that a message is too long
        data = b""
        try:
            await self._pause(origin.ip)
            decrypter = self._decrypter(origin.ip, writer.write) if has_tls else None
            while decrypter is None or not decrypter.has_ended:
                data = await reader.read(READ_BYTES)
                if not data:
                    break
                await self._pause(origin.ip)
                frames.feed(decrypter.decrypt(data) if decrypter else data)
                if not origin.pod:  # otherwise keep it: a new Pod may get the address while data still waits
                    origin = self._origin(origin.ip)
                await self._deliver(frames, origin, len(data))
                data = b""
                if not self.is_open:
                    return
            last, is_cut = frames.rest()
            self._limit.charge(time.monotonic(), origin.ip, self._cost_s(1 if last else 0, 0))
            self._accept(last, origin, is_cut=is_cut)
        except (ssl.SSLError, tls.NoCertificate):
            self.forwarder.events["syslog.tls_errors"] += 1
        finally:
            if frames or data or reader.exception():  # a reset discards what was not read
                self.forwarder.events["syslog.interrupted"] += 1

    def _origin(self, client: str) -> Origin:
        view = self._view()
        pod = view.pods_by_vpc_ip.get((self.vpc, _address(client)))
        namespace = pod.namespace if pod else ""
        name = pod.name if pod else ""
        return Origin(self.vpc, self.forwarder.subnet, namespace, name, client, view.node)

    def _decrypter(self, client: str, write: Callable[[bytes], None]) -> tls.Decrypter:
        """Charge the Pod at `client` for a TLS handshake, and return the server's side of its TLS connection,
        which sends with `write`. Raises NoCertificate if the configured certificate cannot be read.
        """
        self._limit.charge(time.monotonic(), client, HANDSHAKE_S)
        try:
            return tls.Decrypter(tls.server_context(self.forwarder.settings.certificate), write)
        except tls.NoCertificate as error:
            if str(error) != self._logged:
                self._logged = str(error)
                log.warning("syslog of subnet %s refuses TLS: %s", self.forwarder.subnet, error)
            raise

    async def _deliver(self, frames: FrameSplitter, origin: Origin, size: int) -> None:
        """Pass all complete messages in `frames` to the forwarder, and pause as the Pod's rate limit
        requires. `size` is the number of bytes that have just arrived, which are charged to the Pod.
        """
        while True:
            messages = list(islice(iter(frames.take, None), PER_ITERATION))
            for message in messages:
                self._accept(message, origin)
            is_last = len(messages) < PER_ITERATION
            used = size if is_last else min(size, sum(map(len, messages)))
            self._limit.charge(time.monotonic(), origin.ip, self._cost_s(len(messages), used))
            if is_last:
                return
            size -= used
            await self._pause(origin.ip)

    async def _pause(self, client: str) -> None:
        """Wait for the Pod's rate limit, then for an event loop iteration that no other connection uses."""
        wait_s = self._limit.wait_s(time.monotonic(), client)
        if wait_s:
            self.forwarder.events["syslog.slowed"] += 1
            await asyncio.sleep(wait_s)
        async with self._loop_slot:
            await asyncio.sleep(0)

    def _accept(self, data: bytes, origin: Origin, *, is_cut: bool = False) -> None:
        events = self.forwarder.events
        settings = self.forwarder.settings
        most = settings.max_message_bytes
        if settings.sink.startswith("udp:"):
            most = min(most, _DATAGRAM_BYTES)
        elif settings.sink_framing == "Lines":  # the limit is for what the sink gets
            is_cut |= len(data) > most
            data = escaped(data.rstrip(_ENDS))
        is_cut |= len(data) > most
        data = data[:most].rstrip(_ENDS)
        if not data:
            return
        events["syslog.received"] += 1
        if not self.is_open:
            events["syslog.dropped_stopped"] += 1
            return
        self._number += 1
        message, is_valid = with_origin(data, origin, self._number, is_cut=is_cut)
        if is_cut:
            events["syslog.truncated"] += 1
        if not is_valid:
            events["syslog.parse_errors"] += 1
        self.forwarder.put(message)

    def _cost_s(self, messages: int, size: int) -> float:
        settings = self.forwarder.settings
        return max(messages / settings.messages_per_second, size / settings.bytes_per_second)
