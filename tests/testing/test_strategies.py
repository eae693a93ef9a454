"""The strategies draw what their docstrings say, and the stack copes with every packet that they draw."""

from __future__ import annotations

from random import Random

from hypothesis import HealthCheck, find, given, settings
from hypothesis import strategies as st
from hypothesis.errors import NoSuchExample

from juneau.netstack.limits import Limits
from juneau.netstack.stack import Stack
from juneau.netstack.types import SECOND, Endpoint, parse_ip
from juneau.testing import packets, strategies
from juneau.testing.machine import TwoStacks
from juneau.testing.packets import to_wire
from juneau.testing.strategies import Abort, Pause, Send, Shutdown
from tests.harness.example_counts import scaled

SERVER, PEER = "10.0.0.1", "10.0.0.2"

TestTwoStacks = TwoStacks.TestCase
TestTwoStacks.settings = settings(stateful_step_count=20, deadline=None)


class TwoIpv6Stacks(TwoStacks):
    client_ip, server_ip = "2001:db8::1", "2001:db8::2"


TestTwoIpv6Stacks = TwoIpv6Stacks.TestCase
TestTwoIpv6Stacks.settings = settings(TestTwoStacks.settings, max_examples=scaled(10))


@given(strategies.any_packets(src=PEER, dst=SERVER))
def test_drawn_packets_are_valid(raw: bytes):
    head, body = packets.Ipv4.decode(raw), raw[20:]
    pseudo = (
        b""
        if head.proto == packets.ICMP
        else packets.pseudo_header(head.src, head.dst, head.proto, len(body))
    )
    assert (head.checksum_ok, head.total_length) == (True, len(raw))
    assert packets.internet_checksum(pseudo + body) == 0


@given(strategies.tcp_packets(dport=80, flags="S"))
def test_fixed_fields_keep_their_value(raw: bytes):
    assert int.from_bytes(raw[22:24], "big") == 80
    assert raw[33] == 2


def test_the_strategies_reach_edge_cases():
    def reaches(strategy: st.SearchStrategy[bytes], condition: object) -> bool:
        try:
            find(strategy, condition, settings=settings(max_examples=2_000, database=None))  # type: ignore[arg-type]
        except NoSuchExample:
            return False
        return True

    assert reaches(strategies.tcp_packets(), lambda raw: raw[33] & 0x3F == 0x3F)
    assert reaches(strategies.tcp_packets(), lambda raw: int.from_bytes(raw[24:28], "big") > 2**32 - 2_000)
    assert reaches(strategies.damaged(strategies.udp_packets()), lambda raw: len(raw) < 20)


@given(steps=strategies.conversations())
def test_only_the_last_step_of_a_conversation_ends_it(steps: list[strategies.Step]):
    assert [isinstance(step, Shutdown | Abort) for step in steps] == [False] * (len(steps) - 1) + [True]


@given(steps=strategies.conversations(st.sampled_from([b"GET key\n", b"QUIT\n"])))
def test_conversations_send_complete_messages_unless_they_end_with_abort(steps: list[strategies.Step]):
    sent = b"".join(step.data for step in steps if isinstance(step, Send))
    lines = sent.splitlines(keepends=True)
    if isinstance(steps[-1], Abort):
        lines = lines[:-1]
    assert set(lines) <= {b"GET key\n", b"QUIT\n"}
    assert all(step.data for step in steps if isinstance(step, Send))


def test_conversations_cut_messages_anywhere_and_pause():
    messages = strategies.conversations(st.just(b"abc"))
    for first in (b"a", b"ab"):
        found = find(messages, lambda steps, first=first: steps[0] == Send(first) and len(steps) > 3)
        assert isinstance(found[1], Pause)
    find(messages, lambda steps: isinstance(steps[-1], Abort) and steps[-2:-1] == [Send(b"a")])


LIMITS = Limits(rcv_buffer=8_192, min_rcv_buffer=2_048, buffered_bytes=65_536, half_open=8, connections=16)
one = strategies.any_packets(src=PEER, dst=SERVER)
busy = strategies.tcp_packets(src=PEER, dst=SERVER, sport=7, dport=80)
trains = st.lists(
    st.one_of(
        one.map(lambda raw: [raw]),
        busy.map(lambda raw: [raw]),
        strategies.damaged(one).map(lambda raw: [raw]),
        strategies.fragmented(strategies.udp_packets(src=PEER, dst=SERVER)),
        st.binary(max_size=60).map(lambda raw: [raw]),
    ),
    max_size=30,
)


@given(trains, st.integers(0, 5 * SECOND))
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])
def test_a_stack_accepts_any_packets_and_sends_valid_ones(batch: list[list[bytes]], gap: int):
    stack = Stack(limits=LIMITS, rng=Random(1), secret=bytes(16))
    stack.add_address(parse_ip(SERVER))
    stack.tcp_listen(Endpoint(parse_ip(SERVER), 80), backlog=2)
    stack.udp_bind(Endpoint(parse_ip(SERVER), 53))
    now = 1 * SECOND
    for pieces in batch:
        for raw in pieces:
            stack.receive(raw, "path", now)
        for tx in stack.take_packets(now):
            for sent in to_wire(tx):
                seen = packets.decode(sent)
                assert seen.ip.checksum_ok
                assert seen.l4_checksum_ok
                assert len(sent) <= stack.link.mtu
        now += gap
        stack.handle_timeout(now)
    assert stack.tcp.half_open <= LIMITS.half_open
    assert stack.tcp.buffered <= LIMITS.buffered_bytes
