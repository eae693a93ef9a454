"""`/healthz`, `/readyz` and `/livez` of a node daemon with a real packet plane."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import aiohttp
import pytest

from juneau.control.store.interface import Unavailable
from juneau.node.observe import health
from juneau.packetplane import PlaneError, tc_filters
from juneau.packetplane.io.tap import Tap
from tests.cni.cni_harness import CniHarness, cni_harness
from tests.cni.fake_node import FakeNode
from tests.stand_ins.ports import reserved_port
from tests.timing.waiting import until

pytestmark = [pytest.mark.root, pytest.mark.parametrize("program", ["static"], indirect=True)]

OK = "200 ok\n"


async def restart(world: CniHarness) -> None:
    await world.stop()
    with reserved_port() as port:
        world.settings = replace(world.settings, metrics=("127.0.0.1", port))
        await world.start()


async def probe(world: CniHarness, path: str) -> str:
    assert world.settings.metrics is not None
    async with aiohttp.request("GET", f"http://127.0.0.1:{world.settings.metrics[1]}/{path}") as answer:
        return f"{answer.status} {await answer.text()}"


async def becomes(world: CniHarness, path: str, begin: str) -> None:
    async def begins() -> bool:
        return (await probe(world, path)).startswith(begin)

    await until(begins)


async def test_only_the_first_contact_with_the_api_server_counts(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
):
    asked = asyncio.Event()

    async def away(*_: Any, **__: Any) -> None:
        asked.set()
        raise Unavailable("it is away")

    async def watch(*_: Any, **__: Any) -> AsyncIterator[None]:
        yield await away()

    async with cni_harness(node) as world:
        await world.stop_controllers()
        monkeypatch.setattr(world.store, "watch", watch)
        with monkeypatch.context() as first:
            first.setattr(world.store, "list", away)
            await restart(world)
            assert (await probe(world, "readyz")).startswith("503 caches: not all objects")
            assert [await probe(world, path) for path in ("healthz", "livez")] == [OK, OK]
        await becomes(world, "readyz", OK)
        monkeypatch.setattr(world.store, "list", away)
        asked.clear()
        await asked.wait()
        assert [await probe(world, path) for path in ("healthz", "readyz", "livez")] == [OK, OK, OK]


async def test_a_failed_check_is_named(node: FakeNode, monkeypatch: pytest.MonkeyPatch):
    def refuse(*_: Any) -> None:
        raise PlaneError("open tap: refused")

    monkeypatch.setattr(health, "_TICK_S", 0.3)
    async with cni_harness(node) as world:
        with monkeypatch.context() as broken:
            broken.setattr(tc_filters, "attach", lambda _, nics, __: dict.fromkeys(nics, "refused"))
            await restart(world)
            await becomes(world, "readyz", "503 bpf: the program could not be attached to j")
        await restart(world)
        await becomes(world, "readyz", OK)
        with monkeypatch.context() as broken:
            broken.setattr(Tap, "open", refuse)
            await asyncio.to_thread(tc_filters.remove_link, world.settings.plane.tap_name)
            await becomes(world, "readyz", "503 tap: ")
        await becomes(world, "readyz", OK)

        monkeypatch.setattr(health, "MAX_LAG_S", 0.2)
        monkeypatch.setattr(health, "_TICK_S", 60)  # so that the late tick stays the latest one
        time.sleep(0.6)  # noqa: ASYNC251
        assert (await probe(world, "livez")).startswith("503 loop: the event loop stood still")
        assert await probe(world, "healthz") == OK
