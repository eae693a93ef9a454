"""A daemon takes the node back from a failed successor. tests/lab/test_failed_starts.py has real daemons."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from juneau.node.process import handover
from juneau.node.process.handover import Handovers
from juneau.packetplane import PlaneError
from juneau.testing.network import Network


@pytest.fixture(autouse=True)
def without_flow_log_or_gc_tuning(monkeypatch):
    monkeypatch.setattr(handover, "python_gc_tuning", Mock(rare_collections=nullcontext))
    monkeypatch.setattr(handover, "write_drained_records", AsyncMock())


def forever(*_):
    return asyncio.Event().wait()


class Process:
    """A daemon's process with a fake lock and fake Daemons. Each of its successors fails after a second."""

    def __init__(self):
        self.problem = ""
        self.start_error = None
        self.daemons = []
        self.reported = []
        self._successors = asyncio.Queue()
        self.lock = Mock(wait_for_successor=self._successors.get, stand_by=lambda: asyncio.sleep(1))
        readiness = Mock(keep_touching=forever, set=self.reported.append)
        self._handovers = Handovers(self.lock, readiness, self._make, forever, 0)

    def _make(self):
        daemon = AsyncMock(start=AsyncMock(side_effect=self.start_error))
        type(daemon).why_not_ready = property(lambda _: self.problem)
        self.daemons.append(daemon)
        return daemon

    async def start(self):
        self.running = asyncio.create_task(self._handovers.run(asyncio.Event()))
        await asyncio.sleep(1)

    async def meet_failing_successor(self, leaves=None):
        self._successors.put_nowait(None)
        await asyncio.sleep(0.5)
        self.problem = leaves or self.problem
        await asyncio.sleep(20)


def simulate(story):
    async def run():
        process = Process()
        try:
            await story(process)
        finally:
            process.running.cancel()
            await asyncio.wait([process.running])

    with Network() as net:
        net.run(run(), timeout=600)


def test_it_stays_ready_until_its_checks_have_passed_and_then_reports_problems_again():
    async def story(process):
        await process.start()
        for _ in range(2):
            await process.meet_failing_successor(leaves="encryption: the overlay is not removed yet")
        assert set(process.reported) == {True}

        for process.problem in ("", "firewall: no memory"):
            await asyncio.sleep(1)
        assert process.reported[-1] is False

    simulate(story)


def test_a_daemon_that_was_never_ready_does_not_become_so():
    async def story(process):
        process.problem = "cni: the plugin is not installed yet"
        await process.start()
        process.lock.configure_mock(is_held=False, take_over=AsyncMock())  # the successor only leaves
        await process.meet_failing_successor()
        assert len(process.daemons) == 2
        assert True not in process.reported

    simulate(story)


def test_a_start_that_fails_is_repeated_and_a_further_successor_gets_the_lock_meanwhile(caplog):
    async def story(process):
        await process.start()
        process.start_error = PlaneError("the port is in use")
        for _ in range(2):
            await process.meet_failing_successor()
        assert process.lock.hand_over.call_count == 2
        assert "take the node back: the port is in use" in caplog.text

        process.start_error = None
        await asyncio.sleep(5)
        first, *failed, latest = process.daemons
        for daemon in (first, *failed):
            daemon.close.assert_awaited_once_with(keep_kernel_state=True, keep_services=True)
        assert latest.start.await_args.kwargs["earlier"] is first.node.workers
        assert set(process.reported) == {True}
        latest.close.assert_not_awaited()

    simulate(story)


def test_a_first_start_that_fails_ends_the_process():
    async def story(process):
        process.start_error = PlaneError("the port is in use")
        await process.start()
        with pytest.raises(PlaneError, match="the port is in use"):
            process.running.result()

    simulate(story)
