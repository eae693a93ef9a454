"""Helm's hooks wait for all healthy nodes. tests/e2e has them on a cluster without a node that is down."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest

from juneau.control import daemonset_wait
from juneau.control.store.interface import StoreError


def server(second_node: str) -> Any:
    """The Pod on node `b` is not ready. `second_node`: whether that node is."""

    def item(node: str, ready: str) -> Any:
        status = {"conditions": [{"type": "Ready", "status": ready}]}
        return {"metadata": {"name": node}, "spec": {"nodeName": node}, "status": status}

    counts = {"desiredNumberScheduled": 2, "currentNumberScheduled": 2, "numberReady": 1}
    answers = {
        "task": {"status": {"observedGeneration": 1} | counts},
        "pods": {"items": [item("a", "True"), item("b", "False")]},
        "nodes": {"items": [item("a", "True"), item("b", second_node)]},
    }
    return AsyncMock(request=AsyncMock(side_effect=lambda _, path, **__: answers[path.rpartition("/")[2]]))


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(daemonset_wait, "_POLL_S", 0.01)


async def test_a_node_that_is_down_is_named_and_left_out(caplog: pytest.LogCaptureFixture):
    await daemonset_wait.wait_for_nodes(server("Unknown"), "juneau-system", "task", 10)
    assert "node b is left out" in caplog.text


async def test_a_healthy_node_needs_a_ready_pod():
    with pytest.raises(StoreError, match=r"not done after 0\.2 s: its Pod is not ready on b "):
        await daemonset_wait.wait_for_nodes(server("True"), "juneau-system", "task", 0.2)
