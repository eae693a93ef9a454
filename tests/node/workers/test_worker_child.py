"""A worker's process that is stopped while it starts."""

from __future__ import annotations

import asyncio
import signal
import threading

import pytest

from juneau.linux import namespaces
from juneau.supervision.child_process import ChildProcess
from tests.timing.waiting import until

pytestmark = pytest.mark.root


@pytest.fixture
def may_start(monkeypatch):
    """The process starts only when this event is set."""
    event, unshare = threading.Event(), namespaces.unshare
    monkeypatch.setattr(namespaces, "unshare", lambda flags: event.wait() and unshare(flags))
    yield event
    event.set()


async def test_a_process_that_is_killed_before_it_runs_exits(may_start):
    child = ChildProcess(["sleep", "infinity"], ())
    child.kill()
    may_start.set()
    assert await child.ended == -signal.SIGKILL


@pytest.mark.parametrize("cancelled", ["started", "ended"])
async def test_a_cancelled_future_causes_no_error(may_start, cancelled):
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    before = set(threading.enumerate())
    child = ChildProcess(["true"], ())
    (thread,) = set(threading.enumerate()) - before
    getattr(child, cancelled).cancel()
    may_start.set()
    await until(lambda: not thread.is_alive())
    await asyncio.sleep(0)
    assert child.started.done()
    assert child.ended.done()
    assert errors == []
