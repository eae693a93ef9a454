"""When buffers grow, and when they shrink. tests/lab/test_proxy_memory.py counts real bytes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack

import pytest

from juneau.model.ids import TenantId
from juneau.services.built_in.proxy import quotas
from juneau.services.built_in.proxy.buffer_sizing import CONNECTION_BYTES, LARGE_BYTES, QUIET_S
from tests.services.proxy.proxy_network import ProxyNetwork, connect, get, opened, talk

BODY = 4_000_000
LONG_HEADER = get(more=f"Cookie: {'a' * 30_000}\r\n")


def response(size: int) -> bytes:
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (size, bytes(size))


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch) -> Counter:
    """By Pod and by VPC."""
    memory = quotas.MemoryQuota()
    monkeypatch.setattr(quotas, "MemoryQuota", lambda: memory)
    return memory._held


@pytest.fixture
def net(held: Counter, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProxyNetwork]:
    """A Pod's quota allows large buffers for one direction."""
    monkeypatch.setattr(quotas, "POD_BYTES", 2 * (LARGE_BYTES + 2 * CONNECTION_BYTES))
    with ProxyNetwork() as made:
        yield made
        made.run(asyncio.sleep(400), on=made.blue, timeout=1000)
        assert not held


def test_beside_a_stalled_download_another_is_slower_but_whole(net: ProxyNetwork):
    async def main() -> None:
        async with opened(get()):
            await asyncio.sleep(10)
            net.response = response(300_000)
            for pod, slowed in ((net.pod("blue"), 0), (net.green, 0), (net.blue, 1)):
                assert (await pod.run(talk(get()))).endswith(b"\n" + bytes(300_000))
                assert net.count("slowed") == slowed
            assert (await talk(LONG_HEADER)).startswith(b"HTTP/1.1 503")
            assert net.count("no_memory") == 1

    net.response = response(BODY)
    net.run(main(), on=net.blue)


def test_an_idle_connection_shrinks_its_buffers_and_grows_them_again(net: ProxyNetwork, held: Counter):
    async def main() -> None:
        async with opened() as (reader, writer):
            for _ in range(2):
                writer.write(get())
                await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(300_000)
                assert max(held.values()) == CONNECTION_BYTES + LARGE_BYTES
                await asyncio.sleep(3 * QUIET_S)
                assert max(held.values()) == CONNECTION_BYTES

    net.response = response(300_000)
    net.run(main(), on=net.blue)


def test_a_long_header_is_counted_as_long_as_it_may_be_kept(net: ProxyNetwork, held: Counter):
    async def main() -> None:
        async with opened(LONG_HEADER) as (reader, _):
            assert b"200" in await reader.readline()
            await asyncio.sleep(3 * QUIET_S)
            assert max(held.values()) == CONNECTION_BYTES + LARGE_BYTES

    net.run(main(), on=net.blue)


def test_connections_beyond_the_memory_of_a_pod_or_a_vpc_get_503(
    net: ProxyNetwork, monkeypatch: pytest.MonkeyPatch
):
    async def tunnels(stack: AsyncExitStack) -> list[int]:
        streams = [await stack.enter_async_context(opened(connect())) for _ in range(3)]
        return sorted([int((await reader.readline())[9:12]) for reader, _ in streams])

    async def main() -> list[list[int]]:
        async with AsyncExitStack() as stack:
            return [await pod.run(tunnels(stack)) for pod in (net.blue, net.pod("blue"), net.green)]

    monkeypatch.setattr(quotas, "POD_BYTES", 2 * CONNECTION_BYTES)
    monkeypatch.setattr(quotas, "VPC_BYTES", 3 * CONNECTION_BYTES)
    assert net.run(main(), on=net.blue) == [[200, 200, 503], [200, 503, 503], [200, 200, 503]]
    assert net.count("no_memory") == 4


def test_the_unread_end_of_a_response_stays_counted_until_it_is_dropped(net: ProxyNetwork, held: Counter):
    """The proxy has written all of it, and could leave the connection to the stack."""

    async def main() -> None:
        async with opened(get(more="Connection: close\r\n")) as (reader, _):
            await asyncio.sleep(300)
            assert net.count("bytes_down") > 2_000_000
            assert max(held.values()) == CONNECTION_BYTES + LARGE_BYTES
            await asyncio.sleep(100)
            assert (net.count("idle"), held) == (1, Counter())
            with pytest.raises(ConnectionResetError):
                await reader.read()

    net.response = response(2_000_000)
    net.run(main(), on=net.blue, timeout=1000)


def test_the_large_buffers_of_all_vpcs_have_one_limit():
    def take_all(vpc_id):
        pods = [quotas.Client(TenantId(vpc_id, vpc_id), f"10.0.0.{number}") for number in range(100)]
        return [pod for pod in pods if memory.take_large(pod, LARGE_BYTES)]

    # 512 MiB are 170 buffers of 3 MiB. Each VPC gets half of what is left.
    memory = quotas.MemoryQuota()
    taken = [take_all(vpc_id) for vpc_id in range(1, 10)]
    assert [len(pods) for pods in taken] == [85, 42, 21, 11, 5, 3, 1, 1, 0]
    assert memory.take(quotas.Client(TenantId(9, 9), "10.0.0.1"), CONNECTION_BYTES)  # small buffers still fit

    for pod in taken[0]:
        memory.release_large(pod, LARGE_BYTES)
    assert len(take_all(9)) == 43
