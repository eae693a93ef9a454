"""NTP client: polls upstream servers from the node. VPCs with the same server share one client."""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from juneau.services.built_in.ntp.message import (
    MAX_DISPERSION,
    MAX_STRATUM,
    SECOND,
    UNSYNCHRONISED,
    VERSION,
    Mode,
    Packet,
    from_timestamp,
    parse,
)
from juneau.services.built_in.ntp.reference_clocks import ClockReading, steady_ns

log = logging.getLogger(__name__)

PORT: Final = 123
REPLY_S: Final = 1.0
"""The number of seconds that a server has to reply."""
FIRST_S: Final = 2.0
"""The number of seconds from a usable reply to the next query, while fewer than four (`ENOUGH`) replies of
that server are kept.
"""
ENOUGH: Final = 4
POLL_S: Final = 64.0
"""The number of seconds between queries once four (`ENOUGH`) replies of a server are kept. Without a usable
reply the interval doubles each time, up to 256 s (`LONGEST_S`). Each Kiss-o'-Death RATE doubles it
permanently, up to an hour.
"""
LONGEST_S: Final = 256.0
REFUSED_S: Final = 3600.0
"""The number of seconds until the next query to a server that has refused queries."""
HOLDOVER_S: Final = 3600.0
"""A server that has sent no usable reply for this many seconds is not used."""
UNUSED_S: Final = 3600.0
"""A server is no longer polled when no Pod has needed its time for this many seconds."""
KEPT: Final = 8
"""The number of replies that are kept for each server. The one with the smallest possible error is used."""
DRIFT_PPM: Final = 50
"""The assumed largest rate error of a node's clock, in parts per million. The error bound of a reading grows
at this rate with its age.
"""


class UnusableReply(Exception):
    """A server has replied, but not with a time that can be used. The text says why."""


class KissOfDeathRate(UnusableReply):
    """Kiss-o'-Death RATE: the client must poll less often (RFC 5905 section 7.4)."""


class KissOfDeathDeny(UnusableReply):
    """Kiss-o'-Death DENY or RSTR: the server refuses our queries. It is polled again only after about an
    hour.
    """


class Reply(NamedTuple):
    packet: Packet
    sent: int
    """The time at which the query was sent, as a value of `steady_ns`."""
    received: int
    """The time at which the reply arrived, as a value of `steady_ns`."""

    def reference(self) -> ClockReading:
        """Return the reading of the server's clock (RFC 5905 section 8). Raises UnusableReply for a
        Kiss-o'-Death, an unsynchronised server, a stratum of 15 or more, contradictory timestamps, or a
        possible error of 16 s or more.
        """
        packet = self.packet

        # With stratum 0, the reference id is a kiss code (RFC 5905, 7.4).
        if packet.stratum == 0 and packet.reference_id == b"RATE":
            raise KissOfDeathRate("the server limits the rate of queries (RATE)")
        if packet.stratum == 0 and packet.reference_id in (b"DENY", b"RSTR"):
            raise KissOfDeathDeny(f"the server refuses queries ({packet.reference_id.decode()})")
        if packet.leap == UNSYNCHRONISED or packet.stratum == 0:
            raise UnusableReply("the server's clock is not synchronised")
        if packet.stratum >= MAX_STRATUM:
            raise UnusableReply(f"the server's stratum is {packet.stratum}, allowed less than {MAX_STRATUM}")

        # The delay is the round trip without the server's own time. The clocks' precision can make it
        # slightly negative, so allow 1 ms.
        receive = from_timestamp(packet.receive)
        transmit = from_timestamp(packet.transmit)
        delay = self.received - self.sent - (transmit - receive)
        if not packet.receive or not packet.transmit or transmit < receive or delay < -SECOND // 1000:
            raise UnusableReply("the server's timestamps contradict each other")
        if packet.root_delay // 2 + packet.root_dispersion >= MAX_DISPERSION:
            raise UnusableReply("the server's time may be wrong by more than 16 s")

        # The offset assumes that both directions take equally long.
        offset = (receive - self.sent + transmit - self.received) // 2
        return ClockReading(
            offset,
            self.received,
            packet.stratum + 1,
            packet.leap,
            packet.root_delay + max(delay, 0),
            packet.root_dispersion + _precision(packet.precision),
        )


def _text(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "no reply"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error)


def _precision(exponent: int) -> int:
    return int(SECOND * 2.0 ** min(exponent, 0))


class Exchange(asyncio.DatagramProtocol):
    """One query to a server.

    Its transmit timestamp is a random number, which only that server can send back.
    """

    def __init__(self) -> None:
        self.reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._cookie = secrets.randbits(64) | 1
        self._sent = 0

    def connection_made(self, transport: Any) -> None:
        query = Packet(0, VERSION, Mode.CLIENT, 0, precision=0, transmit=self._cookie).encode()
        self._sent = steady_ns()
        transport.sendto(query)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        received = steady_ns()
        packet = parse(data)
        if packet is None or self.reply.done():
            return
        if packet.mode == Mode.SERVER and packet.originate == self._cookie:
            self.reply.set_result(Reply(packet, self._sent, received))

    def error_received(self, exc: Exception) -> None:
        if not self.reply.done():
            self.reply.set_exception(exc)


async def ask(server: str) -> ClockReading:
    """Query the server at this IP address once, and return the reading of its clock. Raises UnusableReply if
    the reply has no usable time, TimeoutError if none comes in `REPLY_S` seconds, or another OSError.
    """
    transport, exchange = await asyncio.get_running_loop().create_datagram_endpoint(
        Exchange, remote_addr=(server, PORT)
    )
    try:
        async with asyncio.timeout(REPLY_S):
            return (await exchange.reply).reference()
    finally:
        exchange.reply.cancel()
        transport.close()


class Upstream:
    """One upstream server. It is polled in a task from the creation of this object on, until no Pod has
    needed it for `UNUSED_S` seconds.
    """

    def __init__(self, server: str) -> None:
        self.server = server
        self.error = ""
        self.used = steady_ns()
        self.was_asked = asyncio.Event()
        """An event that is set when the first query has got a reply or has failed."""
        self._kept: deque[ClockReading] = deque(maxlen=KEPT)
        self._poll_s = POLL_S
        self._has_warned = False
        self.task = asyncio.create_task(self._run())

    def reference(self) -> ClockReading | None:
        """Return the kept reading of the server's clock that has the smallest error bound, which grows with a
        reading's age. Return None if no usable reply has come in the last `HOLDOVER_S` seconds.
        """
        now = steady_ns()
        if not self._kept or now - self._kept[-1].updated > HOLDOVER_S * SECOND:
            return None

        def drift(kept: ClockReading) -> int:
            return (now - kept.updated) * DRIFT_PPM // 1_000_000

        best = min(self._kept, key=lambda kept: kept.distance + drift(kept))
        return best._replace(leap=self._kept[-1].leap, root_dispersion=best.root_dispersion + drift(best))

    async def _run(self) -> None:
        delay_s = FIRST_S / 2
        while steady_ns() - self.used < UNUSED_S * SECOND:
            try:
                self._keep(await ask(self.server))
                self._warn_if_inaccurate()
                self.error = ""
                delay_s = FIRST_S if len(self._kept) < ENOUGH else self._poll_s
            except (UnusableReply, OSError) as error:
                self.error = _text(error)
                delay_s = self._longer(delay_s, error)
            self.was_asked.set()
            await asyncio.sleep(delay_s * random.uniform(0.9, 1.1))

    def _warn_if_inaccurate(self) -> None:
        """Log it once, each time that the server's time becomes too inaccurate for clients."""
        reading = self.reference()
        warning = reading.warning if reading else ""
        if warning and not self._has_warned:
            log.warning("NTP server %s: %s", self.server, warning)
        self._has_warned = bool(warning)

    def _longer(self, delay_s: float, error: Exception) -> float:
        match error:
            case KissOfDeathDeny():
                return REFUSED_S
            case KissOfDeathRate():
                self._poll_s = min(2 * self._poll_s, REFUSED_S)
                return self._poll_s
            case _:
                return max(min(2 * delay_s, LONGEST_S), self._poll_s if self._kept else 0)

    def _keep(self, new: ClockReading) -> None:
        current = self.reference()
        if current and abs(current.offset - new.offset) > current.distance + new.distance:
            self._kept.clear()  # one of the clocks was stepped, or there was a leap second
        self._kept.append(new)


class Upstreams:
    """The clients that poll upstream servers for all VPCs, one for each server address."""

    def __init__(self) -> None:
        self._known: dict[str, Upstream] = {}

    def of(self, servers: Sequence[str]) -> list[Upstream]:
        """Return a client for each distinct address in `servers`, and start those that do not run yet. A
        server is polled until an hour has passed without a call of this method that names it.
        """
        now = steady_ns()
        found = []
        for server in dict.fromkeys(servers):
            upstream = self._known.get(server)
            if upstream is None or upstream.task.done():
                upstream = self._known[server] = Upstream(server)
                upstream.task.add_done_callback(partial(self._forget, upstream))
            upstream.used = now
            found.append(upstream)
        return found

    def known(self, server: str) -> Upstream | None:
        return self._known.get(server)

    def _forget(self, upstream: Upstream, _: object) -> None:
        if self._known.get(upstream.server) is upstream:
            del self._known[upstream.server]

    async def close(self) -> None:
        tasks = [upstream.task for upstream in self._known.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
