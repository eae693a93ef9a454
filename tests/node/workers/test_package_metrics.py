"""A package's own metrics: as `prometheus_client` writes them, and harmless whatever its worker sends."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
import threading
from contextlib import asynccontextmanager

import prometheus_client as library
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from prometheus_client import core
from prometheus_client.parser import text_string_to_metric_families

from juneau.node.observe.package_metrics_text import written
from juneau.node.workers import metrics_reader
from juneau.node.workers.metrics_reader import MetricsReader
from juneau.worker.process.metrics_collector import MetricsCollector, collect
from juneau.worker_protocol import messages
from juneau.worker_protocol.package_metrics import SUFFIXES, Quota, checked
from juneau.worker_protocol.shard import Shard
from tests.node.workers.worker_channels import channels, next_request

OURS = {"package": "shop", "worker": "1"}
GOOD = [("family", "good", "gauge", "Help."), ("sample", "good", {}, 1)]


@pytest.fixture
def registry(monkeypatch):
    monkeypatch.setattr(library, "REGISTRY", made := library.CollectorRegistry())
    made.register(library.PROCESS_COLLECTOR)
    return made


class Collector:
    def __init__(self, collect):
        self.collect = collect


async def check(rows, ours=OURS, quota=Quota()):  # noqa: B008 - immutable
    return await checked(json.loads(json.dumps(rows)), ours, quota)


def parsed(text, **more):
    return {
        (family.name, family.type, sample.name, frozenset((sample.labels | more).items())): sample.value
        for family in text_string_to_metric_families(text.decode())
        for sample in family.samples
    }


async def test_the_text_is_that_of_the_library_with_our_labels(registry):
    library.Counter("orders", "Two\nlines \\.", ["item"], registry=registry).labels('"ü\\\n').inc(3)
    library.Gauge("queue.length", "", registry=registry).set(float("inf"))
    library.Histogram("wait_seconds", "Help.", buckets=(1e-7, 1, 1e12), registry=registry).observe(0.5)
    library.Summary("size_bytes", "Help.", registry=registry).observe(7)
    library.Info("build", "Help.", registry=registry).info({"version": "2"})
    library.Enum("phase", "Help.", states=["a", "b"], registry=registry)
    custom = (
        core.UnknownMetricFamily("other", "Help.", 4),
        core.GaugeHistogramMetricFamily("ages", "Help.", [("1.0", 2), ("+Inf", 3)], 9),
    )
    registry.register(Collector(lambda: custom))
    found = await check(collect(library, Quota()))
    registry.unregister(library.PROCESS_COLLECTOR)
    assert found.problems == []
    assert parsed(await written(found.families)) == parsed(library.generate_latest(registry), **OURS)


@pytest.mark.parametrize(
    ("quota", "values", "problem"),
    [
        (Quota(series=20), map(str, range(20)), "paths: its 20 series exceed the quota of 20"),
        (Quota(bytes=3000), ["a" * 1500, "b" * 1500], "bytes exceed the quota of 3000"),
        (Quota(), ["a" * 5000], "allowed 4096"),
    ],
)
async def test_the_largest_metric_is_left_out_whole(registry, quota, values, problem):
    paths = library.Gauge("paths", "Help.", ["path"], registry=registry)
    for value in values:
        paths.labels(value).set(1)
    library.Gauge("good", "Help.", registry=registry)
    found = await check(collect(library, quota))
    assert [each.name for each in found.families] == ["good"]
    assert problem in found.problems[0]


def family(name, kind, *samples):
    return [("family", name, kind, ""), *(("sample", *each) for each in samples)]


@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        (family("juneau_ready", "gauge", ("juneau_ready", {}, 0)), "reserved"),
        (family("juneau", "summary", ("juneau_sum", {}, 0)), "reserved"),
        (family("process_open_fds", "gauge", ("process_open_fds", {}, 0)), "reserved"),
        (family("up", "gauge", ("up", {}, 0)), "reserved"),
        (family("a", "gauge", ("juneau_ready", {}, 0)), "has no sample"),
        (family("a 1\nup", "gauge"), "not a valid name"),
        (family("a", "gauge\nup 0"), "not a valid type"),
        (family("a", "gauge", ("a", {"__name__": "up"}, 0)), "invalid name"),
        (family("a", "gauge", ("a", {}, 0), ("a", {"b": ""}, 1)), "the same labels"),
        (family("a", "gauge", ("a", {}, "1")), "is no sample"),
        (family("a", "gauge", ("a", {}, 10**400)), "too large"),
        (family("a", "histogram", ("a_bucket", {"le": "x"}, 1)), "wrong label le"),
        (family("a", "histogram", ("a_count", {}, -1)), "allowed 0 and up"),
        (family("a", "gauge", *(("a", {"n": str(n)}, 1) for n in range(6))), "quota of 5 series"),
        ([7], "has sent 7"),
    ],
)
async def test_a_wrong_family_is_refused_and_the_next_is_taken(rows, problem):
    found = await check([*rows, *GOOD], quota=Quota(series=5))
    assert [each.name for each in found.families] == ["good"]
    assert problem in found.problems[0]


async def test_a_package_cannot_give_itself_the_labels_of_another():
    labels = {"package": "bank", "exported_package": "x", "instance": "node"}
    found = await check(family("a", "gauge", ("a", labels, 1)))
    [(*_, kept)] = parsed(await written(found.families))
    assert dict(kept) == OURS | {
        "exported_exported_package": "bank",
        "exported_package": "x",
        "exported_instance": "node",
    }


async def test_packages_that_disagree_about_a_name_keep_all_samples():
    shop = await check([*family("wait", "summary", ("wait_count", {}, 1)), *GOOD])
    bank = await check([*family("wait_count", "gauge", ("wait_count", {}, 2)), *GOOD], {"package": "bank"})
    text = (await written(shop.families + bank.families)).decode()
    assert [line for line in text.splitlines() if not line.startswith("# HELP")] == [
        "# TYPE wait_count untyped",
        'wait_count{package="shop",worker="1"} 1.0',
        'wait_count{package="bank"} 2.0',
        "# TYPE good gauge",
        'good{package="shop",worker="1"} 1.0',
        'good{package="bank"} 1.0',
    ]


texts = st.text(st.sampled_from('a"\\\n\r\0 #{},=ü\u2028\ud800'), max_size=4)


@st.composite
def families(draw):
    name = draw(st.sampled_from(["a", "a_sum", "a_count", "a_bucket", "a_total", "a_sum_count"]))
    kind = draw(st.sampled_from(sorted(SUFFIXES)))
    rows = [("family", name, kind, draw(texts))]
    for suffix in draw(st.lists(st.sampled_from(SUFFIXES[kind]), min_size=1, max_size=3)):
        labels = draw(st.dictionaries(st.sampled_from(["b", "package", "le", "quantile"]), texts, max_size=1))
        if kind in ("histogram", "summary") and suffix in ("", "_bucket"):
            bound = draw(st.sampled_from(["1", "0.5", "+Inf", "1e+09", "x"]))
            labels["le" if kind == "histogram" else "quantile"] = bound
        rows.append(("sample", name + suffix, labels, draw(st.floats() | st.integers(0, 9))))
    return rows


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("promtool"), reason="no promtool (scripts/setup test)")
@settings(max_examples=40, deadline=None)
@given(st.lists(st.lists(families(), min_size=1, max_size=4), min_size=2, max_size=4))
def test_prometheus_reads_whatever_packages_send(packages):
    async def scrape():
        found = [await check(sum(each, []), {"package": str(n)}) for n, each in enumerate(packages)]  # noqa: RUF017
        accepted = [family for each in found for family in each.families]
        return await written(accepted), sum(len(family.samples) for family in accepted)

    text, count = asyncio.run(scrape())
    done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, timeout=60)
    assert done.returncode in (0, 3), done.stderr  # 3: advice about names
    assert len({line.rpartition(b" ")[0] for line in text.split(b"\n") if line[:1] not in b"#"}) == count


async def test_a_collector_that_raises_or_blocks_is_reported_and_the_event_loop_goes_on(registry):
    def blocks():
        entered.set()
        release.wait(60)
        sys.exit("no database")

    async def rows():
        return [row async for row in collector.rows()]

    entered, release, collector = threading.Event(), threading.Event(), MetricsCollector(Quota())
    library.Gauge("good", "Help.", registry=registry)
    registry.register(Collector(blocks))
    first = asyncio.create_task(rows())
    await asyncio.to_thread(entered.wait, 60)
    assert await rows() == [("problem", "a collector has not returned since an earlier scrape")]
    release.set()
    found = await check(await first)
    assert [each.name for each in found.families] == ["good"]
    assert found.problems == ["a collector has raised SystemExit('no database')"]


@asynccontextmanager
async def worker():
    """Yield a channel, and a function that responds to its next request."""
    async with channels() as (channel, reader, writer):
        listening = asyncio.create_task(channel.listen())

        async def respond(*pieces):
            _, number, *_ = await next_request(reader)
            for piece in (*pieces, None):
                writer.write(messages.packed_report(("answer", number, piece)))

        yield channel, respond
        listening.cancel()


async def test_a_late_worker_shows_its_previous_values_but_its_successor_does_not(monkeypatch):
    reader = MetricsReader("shop", Shard(1, 2))
    async with worker() as (channel, respond), worker() as (successor, _):
        monkeypatch.setattr(metrics_reader, "_WAIT_S", 60)
        first, _ = await asyncio.gather(reader.read(channel), respond(GOOD))
        assert first.families[0].samples == {("good", 'package="shop",worker="2"'): 1}
        monkeypatch.setattr(metrics_reader, "_WAIT_S", 0)
        assert await reader.read(channel) == first
        assert await reader.read(successor) == ([], ["the worker has not responded yet"])
        await respond(GOOD)
        assert await reader.read(None) == ([], ["the worker does not run"])


async def test_a_worker_that_sends_too_much_or_nothing_has_no_metrics(monkeypatch, caplog):
    reader = MetricsReader("shop", Shard(0, 16))
    monkeypatch.setattr(metrics_reader, "_WAIT_S", 60)
    async with worker() as (channel, respond):
        found, _ = await asyncio.gather(reader.read(channel), respond(GOOD, *[["x" * 30_000]] * 30))
        assert found == ([], ["its response is too long"])
        monkeypatch.setattr(metrics_reader, "_COLLECT_S", 0.01)
        for _ in range(2):
            assert await reader.read(channel) == ([], ["it has not responded in 0.01 s"])
    assert len(caplog.messages) == 2
