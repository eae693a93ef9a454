"""The queues and pools of services, under drawn schedules: all accepted work ends, and begins in order."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import closing

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from juneau.services.built_in.dns import forwarder, names
from juneau.services.built_in.dns.message import Type, build_query, parse_query
from juneau.services.built_in.dns.settings import ResolverSettings, Upstream
from juneau.services.built_in.dns.upstream_cache import UpstreamConfig
from juneau.services.built_in.syslog import forwarder as syslog_forwarder
from juneau.services.built_in.syslog.settings import SyslogSettings
from juneau.services.udp_handler_task_queue import Job, JobQueue, JobTimeout
from juneau.testing.network import Network
from juneau.worker.servers import vpc_threads
from tests.timing.waiting import until

iterations = st.integers(0, 3)


async def pause(count):
    for _ in range(count):
        await asyncio.sleep(0)


ENDINGS = "returns", "raises", "own timeout", "hangs", "cancels its task"


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(
    st.integers(1, 3),
    st.integers(0, 4),
    st.lists(st.tuples(iterations, iterations, st.sampled_from(ENDINGS)), max_size=12),
)
@example(1, 1, [(0, 0, "returns"), (1, 0, "returns")])
def test_the_queue_of_udp_handlers(at_once, depth, jobs):
    accepted, begun, running, outcomes = [], [], set(), {}

    async def work(number, length, ending):
        begun.append(number)
        running.add(number)
        try:
            assert len(running) <= at_once
            await pause(length)
            if ending == "cancels its task":
                outcomes[number] = None
                asyncio.current_task().cancel()
            if ending in ("hangs", "cancels its task"):
                await asyncio.Event().wait()
            if ending != "returns":
                raise TimeoutError if ending == "own timeout" else LookupError
        finally:
            running.remove(number)

    async def main():
        queue = JobQueue(at_once=at_once, depth=depth, timeout_s=1)
        for number, (gap, length, ending) in enumerate(jobs):
            await pause(gap)

            def end(result, number=number):
                outcomes[number] = result and type(result)

            if queue.submit(Job(work(number, length, ending), end, end)):
                accepted.append(number)
        await asyncio.sleep(len(jobs) + 1)

    with Network() as net:
        net.run(main(), on=net.host("node"))
    expected = dict(zip(ENDINGS, (None, LookupError, TimeoutError, JobTimeout, None), strict=True))
    assert begun == accepted
    assert outcomes == {number: expected[jobs[number][2]] for number in accepted}


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(st.lists(st.tuples(iterations, st.booleans()), max_size=12))
def test_the_threads_of_wsgi(calls):
    """With one thread, the order of the calls can be seen. Some callers leave while they wait."""
    begun, release = [], threading.Semaphore(0)

    def call(number):
        begun.append(number)
        release.acquire()
        return number

    async def main():
        threads, tasks = vpc_threads.Threads(limit=1), {}
        for number, (gap, leaves) in enumerate(calls):
            task = asyncio.create_task(threads.run(lambda number=number: call(number)))
            await pause(gap)
            release.release()
            if leaves:
                task.cancel()
            else:
                tasks[number] = task
        await until(lambda: all(task.done() for task in tasks.values()))
        threads.close()
        assert [task.result() for task in tasks.values()] == list(tasks)

    asyncio.run(main())
    assert begun == sorted(begun)


@pytest.mark.slow
@pytest.mark.interpreted  # the compiled forwarder would not call the fake `Exchange`
@settings(max_examples=100, deadline=None)
@given(st.lists(st.tuples(iterations, iterations, st.integers(1, 2), st.sampled_from("ab")), max_size=25))
def test_the_queues_of_the_dns_forwarder(queries):
    """Each query is answered once, and those of a Pod that are not refused are forwarded in their order."""
    forwarded, answered, refused = [], [], set()
    numbers = {names.encode(f"q{number}.example"): number for number in range(len(queries))}

    class Exchange:
        """It fails after some iterations. Health probes get no result."""

        is_sent = True

        def __init__(self, poller, query, server, count, done, **options):
            self._task = None
            if (number := numbers.get(query.qname)) is not None and count is not forwarder.uncounted:
                forwarded.append(number)
                self._task = asyncio.create_task(self._fail(queries[number][1], done))

        async def _fail(self, length, done):
            await pause(length)
            done(ConnectionRefusedError())

        def close(self):
            pass

    async def main():
        limits = ResolverSettings(in_flight=4, in_flight_per_vpc=2, queued=12, queued_per_vpc=8)
        with closing(forwarder.Forwarder(limits, clock=time.monotonic)) as upstream:
            for (name, number), (gap, _, vpc, pod) in zip(numbers.items(), queries, strict=True):
                await pause(gap)
                upstream.ask(
                    parse_query(build_query(name, Type.A)),
                    UpstreamConfig(vpc, (Upstream("127.0.0.1", 53),)),
                    pod,
                    lambda event, number=number: "too_many" in event and refused.add(number),
                    False,
                    lambda reply, age, number=number: answered.append(number),
                )
            await until(lambda: len(answered) >= len(queries))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forwarder, "Exchange", Exchange)
        asyncio.run(main())
    assert sorted(answered) == list(range(len(queries)))

    def client_of(number):
        return queries[number][2:]

    accepted = [number for number in range(len(queries)) if number not in refused]
    assert sorted(forwarded, key=client_of) == sorted(accepted, key=client_of)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.lists(st.tuples(iterations, st.sampled_from(["put", "put", "block", "unblock"])), max_size=25))
def test_the_queue_of_the_syslog_forwarder(steps):
    queued, sent, connections = [], [], []

    class Connection:
        error, is_writable = None, True

        def __init__(self, settings, changed):
            self.changed = changed
            connections.append(self)

        async def open(self):
            await pause(2)

        def send(self, batch):
            sent.extend(batch)

        def close(self):
            pass

    async def main():
        sink = syslog_forwarder.Forwarder("blue", SyslogSettings(), Counter())
        for gap, step in [*steps, (0, "unblock")]:
            await pause(gap)
            if step == "put":
                queued.append(b"%d" % len(queued))
                sink.put(queued[-1])
            elif connections:
                connections[-1].is_writable = step == "unblock"
                connections[-1].changed.set()
        await until(lambda: sink.events["syslog.forwarded"] == len(queued))
        await sink.close()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(syslog_forwarder, "Connection", Connection)
        asyncio.run(main())
    assert sent == queued
