"""The proxy's quotas: no Pod can monopolize the proxy or the node."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from juneau.services.built_in.proxy import quotas
from juneau.services.built_in.proxy.quotas import WINDOW_S
from tests.services.proxy.proxy_network import ProxyNetwork, connect, get, opened, talk


def test_a_pod_leaves_sockets_to_others_and_gets_its_own_back(monkeypatch: pytest.MonkeyPatch):
    async def hoard() -> list[int]:
        async with AsyncExitStack() as stack:
            found = []
            for _ in range(5):
                reader, _ = await stack.enter_async_context(opened(connect()))
                found.append(int((await reader.readline())[9:12]))
            for pod in (net.green, neighbour):
                assert (await pod.run(talk(get()))).endswith(b"ok")
        await asyncio.sleep(1)
        return found

    monkeypatch.setattr(quotas, "SOCKETS", 12)
    with ProxyNetwork() as net:
        neighbour = net.pod("blue")
        for failing in ("nobody.example", "127.0.0.1", "11.0.0.9"):
            assert net.status(get(failing)) >= 400
            assert net.run(hoard(), on=net.blue) == [200, 200, 200, 200, 503]
        assert net.count("too_many") == 3


def test_new_connections_have_a_rate_for_each_pod_and_vpc(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(quotas, "CONNECTS", 2)
    with ProxyNetwork() as net:
        pods = (net.blue, net.blue, net.pod("blue"), net.pod("blue"), net.green)
        assert [int(net.run(talk(get()), on=pod)[9:12]) for pod in pods] == [200, 429, 200, 429, 200]
        net.run(asyncio.sleep(WINDOW_S), on=net.blue)
        assert net.talk(get() * 3).count(b"200 OK") == 3


def test_slow_names_of_one_vpc_do_not_delay_another():
    async def main() -> None:
        slow = asyncio.gather(*(talk(get(f"n{number}.slow")) for number in range(40)))
        await asyncio.sleep(0.5)
        async with asyncio.timeout(0.5):
            assert (await net.green.run(talk(get()))).endswith(b"ok")
        await slow

    with ProxyNetwork() as net:
        net.run(main(), on=net.blue)
        assert net.count("no_address") == 40
