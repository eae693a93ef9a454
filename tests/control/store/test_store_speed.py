"""The work for each object does not grow with their number."""

from __future__ import annotations

import asyncio
import sys

import pytest

from juneau.control.api.resources import ObjectMeta, Subnet, SubnetSpec
from juneau.control.store.api_requests import SocketConnection
from juneau.control.store.client import ApiStore
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.informer import Informer
from juneau.control.store.server import ApiServer


async def create_and_follow(store, count):
    synced = asyncio.Event()
    informer = Informer(store, (Subnet,), lambda old, new: new.name == f"s{count - 1}" and synced.set())
    running = asyncio.create_task(informer.run())
    await informer.wait_synced()
    for number in range(count):
        spec = SubnetSpec(vpc="blue", cidr=f"10.{number >> 8}.{number & 255}.0/24")
        await store.create(Subnet(metadata=ObjectMeta(name=f"s{number}"), spec=spec))
    await synced.wait()
    running.cancel()


async def embedded(count):
    await create_and_follow(EmbeddedStore(), count)


async def over_a_socket(count, path):
    server = ApiServer(EmbeddedStore())
    await server.start(path)
    async with ApiStore(SocketConnection(path)) as client:
        await create_and_follow(client, count)
    await server.stop()


def calls(main):
    """Return how many functions `main` calls."""
    count = 0

    def profile(*_):
        nonlocal count
        count += 1

    sys.setprofile(profile)
    try:
        asyncio.run(main)
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.parametrize("where", ["embedded", "over a socket"])
def test_500_subnets_take_ten_times_the_work_of_50(where, tmp_path):
    run = embedded if where == "embedded" else lambda count: over_a_socket(count, tmp_path / "x")
    asyncio.run(run(10))  # imports and caches
    few, many = calls(run(50)), calls(run(500))
    assert many < 11 * few
