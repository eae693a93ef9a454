"""The NTP service at `.3` of a Subnet: the server mode of RFC 5905, without authentication."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from juneau.base.rate_limit import RateLimit
from juneau.model import addressing
from juneau.model.addressing import PodFile
from juneau.model.ids import ServiceId
from juneau.services.built_in.ntp.message import (
    MAX_DISPERSION,
    SECOND,
    UNSYNCHRONISED,
    VERSION,
    Mode,
    Packet,
    parse,
    to_timestamp,
)
from juneau.services.built_in.ntp.reference_clocks import ClockReading, agreeing, node_clock, steady_ns
from juneau.services.built_in.ntp.settings import NtpSettings
from juneau.services.built_in.ntp.upstream import PORT, REPLY_S, Upstream, Upstreams
from juneau.services.framework import QuestionError, VirtualService
from juneau.services.udp_handler_runner import PacketRequest, Responder

REFERENCE_ID: Final = bytes((127, 127, 1, 1))
"""The reference id in our replies with a valid time that is not leap-smeared. It is not the address of our
upstream server, because a Pod may have the same address, and would see a loop.
"""
SMEARED_ID: Final = bytes((127, 127, 1, 255))
"""The reference id in our replies if `leapSmear` is set. chrony marks leap-smeared time with the same id."""
LATENCY: Final = SECOND // 2000
"""The assumed largest asymmetry of the delay between a Pod and this code, in nanoseconds. It is added to the
root dispersion in our replies.
"""
WINDOW_S: Final = 16.0
REQUESTS: Final = 32
"""The most requests of one Pod that get the time in `WINDOW_S` seconds. Further ones are dropped, except for
one in that period, which gets the Kiss-o'-Death RATE.
"""
FIRST_REPLY_S: Final = 1.5 * REPLY_S
"""The most seconds that a Pod's request waits for the first poll of its upstream servers to end. It is then
answered with the clocks that are known.
"""
_BELOW_PRECISION: Final = 2**12
"""The number of values of a timestamp's lowest 12 bits. They are below the clock's precision, so they are
random in the receive and transmit timestamps.
"""


class NtpService(VirtualService):
    name = "ntp"
    _juneau_built_in_id = ServiceId.NTP
    offset = addressing.NTP
    udp_ports = (PORT,)
    settings_class = NtpSettings
    pod_file = PodFile("/etc/chrony/chrony.conf", "server {address} iburst\n")

    def __init__(self) -> None:
        self._upstreams = Upstreams()
        # The limits are per Pod. BPF drops spoofed addresses, so there are at most as many keys as Pods.
        self._replies = RateLimit(REQUESTS, WINDOW_S)
        self._kisses = RateLimit(1, WINDOW_S)

    async def stop(self) -> None:
        await self._upstreams.close()

    def _juneau_questions(self) -> Mapping[str, Callable[..., Awaitable[Any]]]:
        return {"sources": self.sources}

    def handle_udp(self, request: PacketRequest, responder: Responder) -> Awaitable[bytes] | bytes | None:
        received = steady_ns()
        events = responder.binding.events
        packet = parse(request.payload)
        if packet is None or not _is_client(packet, request.client[1]):
            events["ntp.ignored"] += 1
            return None
        now = time.monotonic()
        client = (request.tenant, request.client[0])
        if not self._replies.take(now, client):
            events["ntp.rate_limited"] += 1
            return _answer(packet, received, None, b"RATE") if self._kisses.take(now, client) else None
        settings = self.settings_of(request.tenant)
        upstreams = self._upstreams.of(settings.upstreams)
        serve = partial(_serve, packet, received, upstreams, settings, events)
        if all(upstream.was_asked.is_set() for upstream in upstreams):
            return serve()
        return _serve_later(upstreams, serve)

    async def sources(self, vpc: str = "") -> list[dict[str, Any]]:
        """Return a row for each clock that is configured for the Subnets of one VPC, or of all: an upstream
        server, or "node" for the node's clock.

        Times are in seconds. `used` tells whether that clock's time is served. `error` says why its last poll
        failed, why it cannot be used, or why clients ignore its time.
        """
        if vpc and vpc not in self.view.vpcs:
            raise QuestionError(f"no Vpc {vpc} (Vpcs: {', '.join(sorted(self.view.vpcs))})")
        chosen: dict[tuple[str, NtpSettings], None] = {}
        for number, subnet in enumerate(list(self.view.subnets.values())):
            if number % 64 == 63:
                await asyncio.sleep(0)
            with suppress(KeyError, ValueError):  # deleted meanwhile, or with invalid settings
                settings = self.settings_of(self.view.tenant(subnet))
                if settings.enabled and vpc in ("", subnet.vpc):
                    chosen[subnet.vpc, settings] = None
        return [row for name, each in chosen for row in self._rows(name, each)]

    def _rows(self, vpc: str, settings: NtpSettings) -> list[dict[str, Any]]:
        clocks: dict[str, tuple[ClockReading | None, str]] = {}
        for server in settings.upstreams:
            known = self._upstreams.known(server)
            if known:
                clocks[server] = (known.reference(), known.error)
            else:
                clocks[server] = (None, "no Pod has asked yet")
        if not clocks:
            found = node_clock()
            clocks["node"] = (found, "" if found else "not synchronised")
        best = _usable((found for found, _ in clocks.values()), settings)
        rows = []
        for server, (found, error) in clocks.items():
            why = ""
            if found and not _usable([found], settings):
                why = "announces a leap second, but leapSmear is set"
            elif found and found not in best:
                why = "disagrees with the other servers"
            elif found:
                why = found.warning
            rows.append(_row(vpc, server, found, used=found in best[:1], error=error or why))
        return rows


def _row(vpc: str, server: str, found: ClockReading | None, *, used: bool, error: str) -> dict[str, Any]:
    row: dict[str, Any] = {"vpc": vpc, "server": server, "used": used, "error": error}
    if found:
        now = steady_ns()
        row |= {
            "stratum": found.stratum - 1,
            "offset": (now + found.offset - time.time_ns()) / SECOND,
            "delay": found.root_delay / SECOND,
            "dispersion": found.root_dispersion / SECOND,
            "age": (now - found.updated) / SECOND,
        }
    return row


def _is_client(packet: Packet, port: int) -> bool:
    """Return whether the packet, which came from this source port, is a client's request.

    Answering modes 6 and 7 would allow amplification attacks, and mode 4 a packet loop between two servers.
    """
    is_old = packet.version == 1 and packet.mode == Mode.UNDEFINED and port != PORT
    return is_old or (packet.version > 0 and packet.mode == Mode.CLIENT)


def _usable(clocks: Iterable[ClockReading | None], settings: NtpSettings) -> list[ClockReading]:
    """Return the clocks whose time may be served, smallest error bound first: those that agree with each
    other, if they are a majority. None entries are ignored, and with `leapSmear` so are clocks that announce
    a leap second.
    """
    return agreeing([each for each in clocks if each and not (settings.leap_smear and each.leap)])


def _serve(
    packet: Packet, received: int, upstreams: list[Upstream], settings: NtpSettings, events: Counter[str]
) -> bytes:
    readings = [upstream.reference() for upstream in upstreams] if upstreams else [node_clock()]
    best = _usable(readings, settings)
    if best:
        return _answer(packet, received, best[0], SMEARED_ID if settings.leap_smear else REFERENCE_ID)
    events["ntp.unsynchronised"] += 1
    return _answer(packet, received, None, b"INIT")


async def _serve_later(upstreams: list[Upstream], serve: Callable[[], bytes]) -> bytes:
    with suppress(TimeoutError):
        async with asyncio.timeout(FIRST_REPLY_S):
            for upstream in upstreams:
                await upstream.was_asked.wait()
    return serve()


def _answer(packet: Packet, received: int, reference: ClockReading | None, code: bytes) -> bytes:
    """Return the reply to the request `packet`, with the time of `reference`, or marked as unsynchronised if
    that is None. `received` is the value of `steady_ns` when the request arrived.

    `code` is the reference id, or the kiss code that says why there is no time (RFC 5905 section 7.4).
    """
    answer = Packet(
        UNSYNCHRONISED,
        min(packet.version, VERSION),
        Mode.SERVER,
        0,
        max(packet.poll, 0),
        root_dispersion=MAX_DISPERSION,
        reference_id=code,
        originate=packet.transmit,
    )
    offset = time.time_ns() - steady_ns()
    if reference is not None:
        offset = reference.offset
        answer = answer._replace(
            leap=reference.leap,
            stratum=reference.stratum,
            root_delay=reference.root_delay,
            root_dispersion=reference.root_dispersion + LATENCY,
            reference=to_timestamp(min(reference.updated, received) + offset) & -_BELOW_PRECISION,
        )
    transmit_noise, receive_noise = divmod(random.getrandbits(24), _BELOW_PRECISION)
    receive = to_timestamp(received + offset) ^ receive_noise
    transmit = to_timestamp(steady_ns() + offset) ^ transmit_noise
    return answer._replace(receive=receive or 1, transmit=max(transmit, receive + 2)).encode()
