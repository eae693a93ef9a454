"""Wherever the process pauses, the timers of tests/timing/steady_loops.py do not fire because of it."""

from __future__ import annotations

import asyncio
import selectors
import socket
import time
from contextlib import closing

import pytest

from tests.timing.steady_loops import SteadyAsyncio, SteadyUvloop

PAUSE_S = 0.15


@pytest.mark.parametrize("kind", [SteadyAsyncio, SteadyUvloop])
def test_a_pause_in_a_callback(kind):
    async def main():
        async with asyncio.timeout(PAUSE_S):
            loop.call_soon(time.sleep, PAUSE_S)
            await asyncio.sleep(0.005)

    with closing(kind()) as loop:
        loop.run_until_complete(main())


@pytest.mark.parametrize("finds_it", [True, False])
def test_a_pause_while_the_loop_waits_for_an_answer(monkeypatch, finds_it):
    def select(self, timeout):
        if not timeout:
            return real(self, 0)
        monkeypatch.undo()
        time.sleep(PAUSE_S)
        theirs.send(b"x")
        return real(self, 0) if finds_it else []

    async def main():
        async with asyncio.timeout(PAUSE_S):
            return await loop.sock_recv(ours, 1)

    real, (ours, theirs) = selectors.EpollSelector.select, socket.socketpair()
    with ours, theirs, closing(SteadyAsyncio()) as loop:
        ours.setblocking(False)
        monkeypatch.setattr(selectors.EpollSelector, "select", select)
        assert loop.run_until_complete(main()) == b"x"
