"""What the clients of a worker get between the exit of one process and the start of the next."""

import asyncio
from unittest.mock import MagicMock, Mock

import pytest

from juneau.node.workers.worker_lifecycle import Worker
from juneau.testing.network import Network


@pytest.mark.parametrize(
    ("start_s", "iterations_later", "expected"),
    [
        (0.5, 0, ["move_to"]),
        (1.5, 0, ["pause", "move_to"]),
        # The outage's timeout of 1 s takes some iterations of the event loop to reach the task that waits.
        *((1.0, iterations, None) for iterations in range(5)),
    ],
)
def test_connections_are_refused_only_until_a_successor_serves(
    start_s, iterations_later, expected, monkeypatch
):
    monkeypatch.setattr("juneau.node.workers.worker_diagnostics.version_of", str)
    assignments = Mock(specs=[])

    async def restart():
        worker = Worker(MagicMock(exports_metrics=False), MagicMock(identities={}), 10)
        worker._assignments = assignments
        worker.wake_clients = Mock()
        outage = asyncio.create_task(worker._refuse_during_outage())

        await asyncio.sleep(start_s)
        for _ in range(iterations_later):
            await asyncio.sleep(0)
        worker._processes.add(process := Mock(identified=set(), requests={}))
        worker._promote(process)
        worker._processes.notify()
        await outage

    with Network() as net:
        net.run(restart())

    calls = [name for name, _, _ in assignments.method_calls if name in ("pause", "move_to")]
    assert calls[-1] == "move_to"
    if expected is not None:
        assert calls == expected
