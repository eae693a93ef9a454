"""A worker's event loop goes on between the starts of its VPCs."""

import asyncio
from dataclasses import replace

from juneau.services import VpcService
from juneau.testing.services import ServiceNetwork


def test_only_one_start_begins_in_an_iteration_of_the_loop():
    events = []

    class Shop(VpcService):
        tcp_ports = (7000,)

        async def start(self):
            events.append("start")
            asyncio.get_running_loop().call_soon(events.append, "next iteration")

        async def handle_tcp(self, reader, writer):
            pass

    with ServiceNetwork(Shop) as net:
        disabled = [net.vpc(name, settings={"shop": {"enabled": False}}) for name in ("blue", "green", "red")]
        assert events == []
        net.put(*(replace(vpc, settings={}) for vpc in disabled))

    assert events == ["start", "next iteration"] * 3
