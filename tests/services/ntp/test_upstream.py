"""Which upstream NTP servers are trusted, and how often they are polled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.services.built_in.ntp.message import Packet, from_timestamp, parse, to_timestamp
from juneau.services.built_in.ntp.reference_clocks import ClockReading, agreeing
from juneau.services.built_in.ntp.service import NtpService
from juneau.testing.services import ServiceNetwork
from tests.services.ntp.time_server import Reply, TimeServer, ask

SERVERS = "192.0.2.1", "192.0.2.2", "192.0.2.3"


class World:
    """A Pod whose VPC uses these time servers."""

    def __init__(self, *servers: TimeServer, **settings: object) -> None:
        self.service = NtpService()
        self.net = ServiceNetwork(self.service, seed=1)
        addresses = SERVERS[: len(servers)]
        for address, server in zip(addresses, servers, strict=True):
            self.net.host(address, address, boot=server.boot)
        self.net.vpc("blue", settings={"ntp": {"enabled": True, "upstreams": addresses, **settings}})
        self.pod = self.net.pod("blue")

    def __enter__(self) -> World:
        self.net.__enter__()
        return self

    def __exit__(self, *args: Any) -> None:
        self.net.__exit__(*args)

    def ask(self, after_s: float = 0.0) -> Reply:
        async def later() -> Reply:
            await asyncio.sleep(after_s)
            return await ask()

        return self.net.run(later(), on=self.pod)

    def sources(self) -> list[dict[str, Any]]:
        return self.net.run(self.service.sources("blue"), on=self.net.node)


WRONG: dict[str, Callable[[Reply], Reply]] = {
    "no reply": lambda good: good._replace(originate=good.originate ^ 1),
    "no reply ": lambda good: good._replace(flags=0x25),
    "the server's clock is not synchronised": lambda good: good._replace(flags=0xE4),
    "the server's clock is not synchronised ": lambda good: good._replace(stratum=0),
    "the server's stratum is 15, allowed less than 15": lambda good: good._replace(stratum=15),
    "the server's timestamps contradict each other": lambda good: good._replace(transmit=good.receive - 9),
    "the server's timestamps contradict each other ": lambda good: good._replace(receive=0),
    "the server's time may be wrong by more than 16 s": lambda good: good._replace(root_dispersion=2**20),
    "the server refuses queries (DENY)": lambda good: good._replace(stratum=0, reference_id=b"DENY"),
}  # fmt: skip


@pytest.mark.parametrize("error", WRONG)
def test_wrong_replies_are_not_used(error: str):
    with World(TimeServer(7, lambda good: [WRONG[error](good)])) as world:
        assert world.ask().stratum == 0
        (row,) = world.sources()
        assert (row["used"], row["error"]) == (False, error.strip())


@pytest.mark.parametrize(("dispersion_s", "warnings"), [(2.9, 0), (3.1, 1), (10, 1)])
def test_a_server_that_chronyd_would_ignore_is_reported_once(dispersion_s, warnings, caplog):
    server = TimeServer(change=lambda good: [good._replace(root_dispersion=int(dispersion_s * 2**16))])
    with World(server) as world:
        assert [world.ask(after_s).stratum for after_s in (0, 300)] == [3, 3]
        (row,) = world.sources()
    cause = f"its root distance is {dispersion_s:.1f} s, and chronyd takes no time above 3 s"
    assert row["used"]
    assert row["error"].count(cause) == caplog.text.count(f"NTP server {SERVERS[0]}: {cause}") == warnings


def test_a_forged_reply_does_not_hide_the_right_one():
    def forged_first(good: Reply) -> list[Reply]:
        return [good._replace(originate=1, transmit=good.transmit + 2**40), good]

    with World(TimeServer(7, forged_first)) as world:
        assert abs(world.ask().ahead_s - 7) < 0.01


def test_most_servers_must_agree():
    with World(TimeServer(7), TimeServer(7.001), TimeServer(500)) as world:
        assert abs(world.ask().ahead_s - 7) < 0.01
        rows = world.sources()
        assert [row["error"] for row in rows] == ["", "", "disagrees with the other servers"]
        assert sorted(row["used"] for row in rows) == [False, False, True]
        assert rows[2]["offset"] == pytest.approx(500, abs=0.01)
    with World(TimeServer(7), TimeServer(500)) as world:
        assert world.ask().stratum == 0


def test_smeared_time_is_marked_and_not_mixed_with_leap_seconds():
    announcing = TimeServer(change=lambda good: [good._replace(flags=0x64, root_dispersion=0)])
    with World(announcing, TimeServer()) as world:
        assert world.ask().leap == 1
    with World(announcing, TimeServer(), leapSmear=True) as world:
        reply = world.ask()
        assert (reply.leap, reply.reference_id) == (0, bytes((127, 127, 1, 255)))
        assert world.sources()[0]["error"] == "announces a leap second, but leapSmear is set"


def test_servers_are_polled_less_often_after_a_kiss_of_death_or_no_reply():
    silent = TimeServer(change=lambda good: [])
    busy = TimeServer(change=lambda good: [good._replace(stratum=0, reference_id=b"RATE")])
    closed = TimeServer(change=lambda good: [good._replace(stratum=0, reference_id=b"DENY")])
    with World(silent, busy, closed) as world:
        world.ask()
        world.ask(after_s=3000)
        assert len(silent.asked) < 22
        assert len(busy.asked) < 7
        assert len(closed.asked) == 1


def test_a_server_is_polled_until_no_pod_needs_it():
    server = TimeServer()
    with World(server) as world:
        world.ask()
        world.ask(after_s=640)
        assert 10 < len(server.asked) < 16
        world.net.run(asyncio.sleep(10_000), on=world.pod)
        asked = len(server.asked)
        world.net.run(asyncio.sleep(10_000), on=world.pod)
        assert len(server.asked) == asked
        assert world.ask().stratum == 3


def test_a_server_whose_clock_was_stepped_is_followed():
    """Even if its older replies have a smaller error bound."""
    server = TimeServer(3)
    server.change = lambda good: [good._replace(root_dispersion=2**12 if server.ahead_s == 4 else 0)]
    with World(server) as world:
        assert abs(world.ask(after_s=0).ahead_s - 3) < 0.01
        server.ahead_s = 4
        assert abs(world.ask(after_s=80).ahead_s - 4) < 0.01


@given(st.integers(0, 2**32 * 10**9 - 1))
def test_timestamps_keep_the_time(ns: int):
    assert ns - 1 <= from_timestamp(to_timestamp(ns)) <= ns


@given(st.binary(min_size=48, max_size=48))
def test_packets_are_read_and_written_alike(data: bytes):
    packet = parse(data)
    assert packet is not None
    again = parse(packet.encode())
    assert isinstance(again, Packet)
    assert again._replace(root_delay=0, root_dispersion=0) == packet._replace(root_delay=0, root_dispersion=0)
    assert again.encode() == packet.encode()


errors = st.tuples(st.integers(0, 50), st.integers(-20, 20))


@given(st.lists(errors, min_size=1, max_size=4), st.lists(st.integers(1000, 9000), max_size=3))
def test_a_majority_of_truechimers_wins(right: list[tuple[int, int]], wrong: list[int]):
    """A right clock's error is within its bound, whatever the wrong ones show."""
    good = [ClockReading(error, 0, 1, root_dispersion=abs(error) + slack) for slack, error in right]
    bad = [ClockReading(offset, 0, 1, root_dispersion=10) for offset in wrong]
    found = agreeing([*bad, *good])
    if len(good) > len(bad):
        assert set(found) == set(good)
        assert found[0].distance == min(each.distance for each in good)
    elif len(set(wrong)) == len(wrong) and found:
        assert len(found) * 2 > len(good) + len(bad)
