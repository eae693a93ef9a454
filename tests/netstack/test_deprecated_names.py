"""The names that earlier releases had for GSO sizes and batches of datagrams still work, with a warning."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from juneau.netstack.aio import AsyncStack
from juneau.netstack.types import Endpoint, Link
from juneau.testing import packets
from tests.netstack.ip_sim import ME, Sim

QUERY = packets.udp(b"query")


def test_max_superframe():
    with pytest.warns(DeprecationWarning, match="gso_max_size"):
        assert Link(max_superframe=9000) == replace(Link(), max_superframe=9000) == Link(gso_max_size=9000)
    with pytest.warns(DeprecationWarning, match="gso_max_size"):
        assert Link(gso_max_size=9000).max_superframe == 9000


def test_trains_of_a_socket():
    sim = Sim(link=Link(checksum_offload=True, uso=True))
    socket = sim.stack.udp_bind(Endpoint(ME, 53))
    socket.unordered = True

    def echo(payloads: list[bytes], flow: Any) -> list[bytes]:
        assert socket.send_train(flow, payloads)
        return []

    with pytest.warns(DeprecationWarning, match="on_batch"):
        socket.on_train = echo
    with pytest.warns(DeprecationWarning, match="_batch"):
        assert sim.stack.receive_train([QUERY], 0, "pod-a", sim.now)
    assert [packets.decode(reply).udp.payload for reply in sim.sent()] == [b"query"]


async def test_trains_of_a_protocol():
    class Echo(asyncio.DatagramProtocol):
        def on_train(self, payloads: list[bytes], flow: Any) -> list[bytes]:
            transport.answer_train(payloads, flow)
            return []

    sim = Sim()
    astack = AsyncStack(sim.stack, lambda _: None)
    transport, _ = await astack.create_datagram_endpoint(Echo, ("", 53))
    with pytest.warns(DeprecationWarning, match="_batch"):
        assert astack.receive_train([QUERY], 0, "pod-a", sim.now)
    assert [packets.decode(reply).udp.payload for reply in sim.sent()] == [b"query"]
    with pytest.warns(DeprecationWarning, match="resources"):
        assert list(astack.ends) == [transport]
    astack.close()
