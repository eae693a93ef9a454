"""The time from a change to its effect."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import EndpointSlice, Key, Service
from juneau.node.observe.metrics import written
from juneau.node.sync import programming_latency
from juneau.node.sync.programming_latency import TRIGGER_TIME, TimedQueue
from tests.node.observe.scraped_metrics import total


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    made = SimpleNamespace(now=0, time=lambda: made.now, monotonic=lambda: made.now)
    monkeypatch.setattr(programming_latency, "time", made)
    return made


async def test_waiting_and_failed_attempts_count(clock: SimpleNamespace):
    queue, key = TimedQueue(Objects()), Key("Subnet", "a")
    for end in (queue.failed, queue.done):
        queue.add(key)
        clock.now += 2
        end(await queue.take())
    text = (await written(queue.families())).decode()
    assert total(text, "programming_duration_seconds_count", kind="Subnet") == 1
    assert total(text, "programming_duration_seconds_sum", kind="Subnet") == 4


async def test_the_trigger_time_of_an_endpointslice_counts_once(clock: SimpleNamespace):
    objects, name = Objects(), {"name": "db", "namespace": "default"}
    objects.put(Service.model_validate({"metadata": name, "spec": {"clusterIP": "None", "selector": name}}))
    queue = TimedQueue(objects)
    clock.now = 10
    for noted in ("1970-01-01T00:00:03.5Z", "1970-01-01T00:00:03.5Z", "nonsense"):
        more = {"labels": {"kubernetes.io/service-name": "db"}, "annotations": {TRIGGER_TIME: noted}}
        changed = EndpointSlice.model_validate({"metadata": name | more})
        objects.put(changed)
        queue.add(changed.key)
        queue.done(await queue.take())
    text = (await written(queue.families())).decode()
    assert total(text, "dns_programming_duration_seconds_count", service_kind="headless_with_selector") == 3
    assert total(text, "dns_programming_duration_seconds_sum") == 6.5
