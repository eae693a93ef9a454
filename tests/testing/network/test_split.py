"""The fault `Split` cuts TCP streams, so that clients are fuzzed too."""

import asyncio
import socket

import pytest
from hypothesis import find, given, settings
from hypothesis import strategies as st

from juneau.netstack.types import Misuse
from juneau.testing.network import Loss, Network, Schedule, Split, fault_schedules
from tests.harness.example_counts import scaled


def reads(data, schedule, *, ipv6=False):
    def handle(reader, writer):
        writer.write(data)
        writer.close()

    with Network() as net:
        net.host("server", boot=lambda: asyncio.start_server(handle, None, 7), ipv6=ipv6)
        client = net.host("client", ipv6=ipv6)
        net.inject(schedule)
        with net.entered(client), socket.create_connection(("server", 7)) as sock:
            return list(iter(lambda: sock.recv(10_000), b""))


@settings(max_examples=scaled(15))
@given(st.binary(min_size=1, max_size=60), st.integers(1, 9), st.booleans())
def test_each_piece_is_a_read_of_its_own(data, size, ipv6):
    schedule = Schedule(Split("server", "client", at=0, size=size))
    assert reads(data, schedule, ipv6=ipv6) == [data[at : at + size] for at in range(0, len(data), size)]


def test_lost_pieces_are_retransmitted():
    data, sides = bytes(range(251)) * 20, ("server", "client")
    assert b"".join(reads(data, Schedule(Split(*sides, at=0, size=50), Loss(*sides, at=0, rate=0.1)))) == data


@pytest.mark.slow
def test_a_drawn_schedule_breaks_a_client_that_reads_once():
    schedules = fault_schedules(["server", "client"], until=1, kinds=[Split], max_faults=1)
    [fault] = find(schedules, lambda drawn: reads(b"hello", drawn)[0] != b"hello", settings=settings())
    assert (type(fault), fault.size) == (Split, 2)


def test_a_size_of_0_is_refused():
    with pytest.raises(Misuse, match="1 or more"):
        Split("a", "b", at=0, size=0)
