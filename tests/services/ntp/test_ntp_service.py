"""The NTP service for Pods of two VPCs with the same addresses, in a simulated network."""

from __future__ import annotations

import asyncio
import struct
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.model.virtual_service_settings import InvalidSettings, read
from juneau.services.built_in.ntp import reference_clocks, service
from juneau.services.built_in.ntp.service import REFERENCE_ID, REQUESTS, WINDOW_S, NtpService
from juneau.services.built_in.ntp.settings import NtpSettings
from juneau.testing.services import ServiceNetwork
from tests.services.ntp.time_server import FORMAT, Reply, TimeServer, ask, exchange, request

SERVER = "192.0.2.1"
BOTH = "blue", "green"


def network(*upstreams: str) -> ServiceNetwork:
    net = ServiceNetwork(NtpService(), seed=1)
    for name in BOTH:
        net.vpc(name, settings={"ntp": {"enabled": True, "upstreams": list(upstreams)}})
        net.pod(name)
    return net


def test_it_is_off_until_a_vpc_enables_it():
    with ServiceNetwork(NtpService()) as net:
        pod = net.pod("blue")
        with pytest.raises(OSError):
            net.run(exchange(request()), on=pod)


@pytest.mark.parametrize("ahead_s", [0.0, 1000.0, -86_400 * 365.0])
def test_the_time_comes_from_the_upstream_server(ahead_s: float):
    """The node's own clock may be wrong by a year."""
    with network(SERVER) as net:
        server = TimeServer(ahead_s)
        net.host("time", SERVER, boot=server.boot)
        for pod in (net.hosts["blue-pod-1"], net.hosts["green-pod-1"]):
            reply = net.run(ask(), on=pod)
            assert (reply.leap, reply.flags & 0x3F, reply.stratum, reply.poll) == (0, 0x24, 3, 6)
            assert reply.originate == 0x1234_5678_9ABC_DEF0
            assert reply.reference_id == REFERENCE_ID
            assert abs(reply.ahead_s - ahead_s) < reply.dispersion_s + reply.root_delay / 2**17
            assert 0 < reply.receive < reply.transmit < reply.receive + 2**32
            assert reply.reference <= reply.receive
            assert 0.01 < reply.dispersion_s < 0.02
        assert len(server.asked) == 1, "both VPCs share one client"


def test_the_error_bound_grows_until_the_time_is_unknown():
    with network(SERVER) as net:
        pod, host = net.hosts["blue-pod-1"], net.host("time", SERVER, boot=TimeServer(5).boot)
        first = net.run(ask(), on=pod)
        host.crash()

        async def later(seconds: float) -> Reply:
            await asyncio.sleep(seconds)
            return await ask()

        second = net.run(later(1000), on=pod)
        assert second.dispersion_s == pytest.approx(first.dispersion_s + 0.05, abs=0.001)
        assert abs(second.ahead_s - 5) < 0.01
        last = net.run(later(2700), on=pod)
        assert (last.leap, last.stratum, last.reference_id) == (3, 0, b"INIT")


def test_without_a_reply_the_time_is_marked_unsynchronised():
    with network(SERVER) as net:
        reply = net.run(ask(), on=net.hosts["blue-pod-1"])
        assert (reply.leap, reply.stratum, reply.dispersion_s) == (3, 0, 16)
        assert reply.transmit > reply.receive > 0
        assert net.metrics.total("ntp.unsynchronised") == 1


@pytest.mark.parametrize(
    ("state", "expected"),
    [(0, (0, 5)), (1, (1, 5)), (2, (2, 5)), (5, (3, 0)), (-1, (3, 0))],
)
def test_the_node_clock(monkeypatch: pytest.MonkeyPatch, state: int, expected: tuple[int, int]):
    monkeypatch.setattr(reference_clocks, "adjtimex", lambda: (state, 250_000))
    with network() as net:
        reply = net.run(ask(), on=net.hosts["blue-pod-1"])
        assert (reply.leap, reply.stratum) == expected
        assert reply.dispersion_s == pytest.approx(0.2505 if reply.stratum else 16, abs=0.0001)
        assert abs(reply.ahead_s) < 0.001


def test_a_pause_while_reading_the_node_clock_is_part_of_the_error_bound(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(reference_clocks, "adjtimex", lambda: (0, 1))
    monkeypatch.setattr(reference_clocks, "steady_ns", iter((0, 5_000_000)).__next__)
    found = reference_clocks.node_clock()
    assert found is not None
    assert found.distance == 5_001_000


def test_the_kernel_reports_the_state_of_the_clock():
    state, error_us = reference_clocks.adjtimex()
    assert 0 <= state <= 5
    assert 0 <= error_us <= 16_000_000


@settings(max_examples=30, deadline=None)
@given(
    st.lists(
        st.one_of(
            st.binary(max_size=200),
            st.builds(
                lambda flags, rest, more: bytes([flags]) + rest + more,
                st.integers(0, 255),
                st.binary(min_size=47, max_size=47),
                st.binary(max_size=60),
            ),
        ),
        min_size=1,
        max_size=REQUESTS,
    )
)
def test_only_clients_get_an_answer_that_is_not_longer(datagrams: list[bytes]):
    with network() as net:

        async def check() -> None:
            answers = await asyncio.gather(*map(exchange, datagrams))
            for sent, answer in zip(datagrams, answers, strict=True):
                mode, version = (sent[0] & 7, sent[0] >> 3 & 7) if sent else (0, 0)
                is_client = (mode == 3 and version > 0) or (mode == 0 and version == 1)
                assert (answer is not None) == (is_client and len(sent) >= 48)
                if answer is not None:
                    reply = Reply(*struct.unpack(FORMAT, answer))
                    assert len(answer) <= len(sent)
                    assert sent[40:48] == answer[24:32]
                    assert (reply.flags >> 3 & 7, reply.flags & 7) == (min(version, 4), 4)

        net.run(check(), on=net.hosts["blue-pod-1"])


def test_a_server_that_looks_like_an_old_client_gets_no_answer():
    with network() as net:
        assert net.run(exchange(request(0x08), port=123), on=net.hosts["blue-pod-1"]) is None
        assert net.metrics.total("ntp.ignored") == 1


def test_a_pod_above_the_rate_limit_gets_one_kiss_of_death():
    with network() as net:
        pods = [net.hosts["blue-pod-1"], net.hosts["green-pod-1"]]

        async def burst() -> list[bytes | None]:
            return await asyncio.gather(*(exchange(request()) for _ in range(REQUESTS + 5)))

        async def later() -> Reply:
            await asyncio.sleep(WINDOW_S)
            return await ask()

        answers = [answer for answer in net.run(burst(), on=pods[0]) if answer]
        codes = [Reply(*struct.unpack(FORMAT, answer)).reference_id for answer in answers]
        assert len(codes) == REQUESTS + 1
        assert codes.count(b"RATE") == 1
        assert net.metrics.total("ntp.rate_limited") == 5
        assert net.run(ask(), on=pods[1]).reference_id != b"RATE", "the same address in another VPC"
        assert net.run(later(), on=pods[0]).reference_id != b"RATE"


def test_new_settings_apply_at_once():
    with network(SERVER) as net:
        net.host("one", SERVER, boot=TimeServer(10).boot)
        net.host("two", "192.0.2.2", boot=TimeServer(20).boot)
        pod = net.hosts["blue-pod-1"]
        assert abs(net.run(ask(), on=pod).ahead_s - 10) < 0.01
        changed = {"ntp": {"enabled": True, "upstreams": ["192.0.2.2"]}}
        net.put(replace(net.view.vpcs["blue"], settings=changed))
        assert abs(net.run(ask(), on=pod).ahead_s - 20) < 0.01
        assert abs(net.run(ask(), on=net.hosts["green-pod-1"]).ahead_s - 10) < 0.01


@pytest.mark.parametrize("server", ["time.example", "192.0.2.1:123", "0.0.0.0", "224.0.1.1", 7])
def test_wrong_settings_are_refused(server: object):
    with pytest.raises(InvalidSettings, match=r"^upstreams\.0: NTP server .* allowed"):
        read(NtpSettings, {"upstreams": [server]})


def test_the_reference_id_is_no_address_of_a_pod():
    """A client that finds an address of its own there suspects a loop."""
    assert service.REFERENCE_ID[0] == 127
