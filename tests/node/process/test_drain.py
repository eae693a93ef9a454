"""How long a node daemon waits for connections and accepted work. tests/e2e has it with a real one."""

from __future__ import annotations

import asyncio
import logging
import time
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from juneau.node.process.handover import Handovers, drain
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.testing.network import Network
from juneau.worker.process import draining


def node_with(rows: Any, work: Any = set) -> Any:
    """Return a node whose worker reports the next of `rows`, and of `work`, each time."""
    next_rows = Mock(side_effect=rows)
    ask = AsyncMock(side_effect=lambda what: {"shop": next_rows(what)})
    workers = SimpleNamespace(ask=ask, accepted_work=AsyncMock(side_effect=work))
    return SimpleNamespace(workers=workers)


async def test_new_connections_do_not_delay_the_exit(caplog: pytest.LogCaptureFixture):
    await drain(node_with([{"remote": port}] for port in count()), 20)
    assert "are cut" not in caplog.text


async def test_a_connection_that_stays_gets_the_set_time(caplog: pytest.LogCaptureFixture):
    began = asyncio.get_running_loop().time()
    await drain(node_with([{"remote": 1}, {"remote": 2, "finished": True}] for _ in count()), 0.4)
    assert asyncio.get_running_loop().time() - began > 0.39
    assert "1 connections to services did not end within 0.4 s" in caplog.text


async def test_a_successor_that_is_still_starting_gets_more_than_the_drain_time():
    def forever(*_):
        return asyncio.Event().wait()

    lock = Mock(is_settled=False)
    handovers = Handovers(
        lock,
        Mock(keep_touching=forever),
        lambda: AsyncMock(start=lambda **_: forever()),
        forever,
        0.1,
    )
    signalled = asyncio.Event()
    signalled.set()
    began = asyncio.get_running_loop().time()
    assert await handovers.run(signalled) == 0
    assert asyncio.get_running_loop().time() - began > 0.19


def virtual_seconds_of(work):
    async def measure():
        clock = asyncio.get_running_loop().time
        began = clock()
        await work(lambda: clock() - began)
        return round(clock() - began)

    with Network() as net:
        return net.run(measure(), timeout=600)


@pytest.mark.parametrize(("work_s", "expected_s"), [(14, 14), (99, 20)])
def test_an_upgrade_waits_for_the_work_that_its_connections_leave(work_s, expected_s, caplog):
    async def upgrade(now):
        def work():
            if 5 < now() < 7:
                raise NoAnswer("blocked")
            of_new_client = {("other", now())}
            return of_new_client | {("shop", 1)} if 2 < now() < work_s else of_new_client

        await drain(node_with(lambda *_: [{"remote": 1}] if now() < 3 else [], work), 20)

    assert virtual_seconds_of(upgrade) == expected_s
    assert ("['shop'] still run" in caplog.text) == (work_s == 99)


@pytest.mark.parametrize(
    ("blocked_from", "blocked_until", "expected_s"), [(0, 4, 9), (0.1, 4, 9), (5, 12, 12), (0, 99, 20)]
)
def test_an_upgrade_waits_for_the_connections_of_a_blocked_worker(
    blocked_from, blocked_until, expected_s, caplog
):
    async def upgrade(now):
        def rows(_):
            if blocked_from <= now() < blocked_until:
                return None
            return [{"remote": 1}] if now() < 9 else []

        await drain(node_with(rows), 20)

    assert virtual_seconds_of(upgrade) == expected_s
    assert ("worker shop has not responded" in caplog.text) == (blocked_until == 99)


async def drain_a_worker(monkeypatch, connections, work, seconds):
    """`connections` returns rows like those of "conns", which stand for the connections of one stack."""
    monkeypatch.setattr(draining, "is_finished", lambda row: row.get("finished"))
    stacks = [(1, Mock(stack=Mock(tcp=Mock(connections=connections))))]
    await draining.wait_until_drained("worker shop", stacks, work, time.monotonic() + seconds, seconds)


@pytest.mark.parametrize(
    ("drain_s", "connections_s", "work_s", "expected_s", "logged"),
    [
        (20, 0, 0, 0, "has cut 0 connections"),
        (20, 0, 14, 14, "has cut 0 connections"),
        (20, 0, 99, 20, "['shop'] still run"),
        (20, 99, 0, 20, "2 connections to services did not end within 20 s"),
        (60, 45, 0, 45, "has cut 0 connections"),
        (60, 99, 0, 60, "2 connections to services did not end within 60 s"),
    ],
)
def test_the_drain_of_a_replaced_worker(
    drain_s, connections_s, work_s, expected_s, logged, caplog, monkeypatch
):
    async def replace(now):
        def connections():
            return [{"state": "ESTABLISHED"}] * 2 if now() < connections_s else []

        await drain_a_worker(
            monkeypatch, connections, lambda: [("shop", 1)] if now() < work_s else [], drain_s
        )

    caplog.set_level(logging.INFO)
    assert virtual_seconds_of(replace) == expected_s
    assert logged in caplog.text


FINISHED = {"remote": 1, "state": "ESTABLISHED", "finished": True}  # with TLS, which sends no FIN at first
HALF_CLOSED = {"remote": 2, "state": "FIN_WAIT_2", "finished": False}


@pytest.mark.parametrize("who", ["daemon", "worker"])
@pytest.mark.parametrize(
    ("rows", "waits", "logged"),
    [
        ([FINISHED], False, "has cut 0 connections"),
        ([FINISHED, HALF_CLOSED], True, "1 connections to services"),
    ],
)
def test_a_finished_connection_holds_no_drain_open(who, rows, waits, logged, caplog, monkeypatch):
    async def run(now):
        if who == "daemon":
            await drain(node_with(lambda *_: rows), 20)
        else:
            await drain_a_worker(monkeypatch, lambda: rows, list, 20)

    caplog.set_level(logging.INFO)
    assert (virtual_seconds_of(run) == 20) == waits
    assert logged in caplog.text
