"""The queues and pools of services, under drawn schedules: all accepted work ends, and begins in order."""

import asyncio
import threading
from collections import defaultdict

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from waiting import until

from juneau.model.ids import TenantId
from juneau.services.hosting import wsgi_threads
from juneau.services.proxy import quotas
from juneau.services.udp_handler_task_queue import Job, JobQueue, JobTimeout
from juneau.testing.network import Network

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
@settings(max_examples=200, deadline=None)
@given(st.lists(st.tuples(iterations, st.integers(1, 3), st.sampled_from("ab"), st.booleans()), max_size=30))
def test_the_scheduler_of_the_proxy(steps):
    asked, served = defaultdict(list), defaultdict(list)

    async def step(scheduler, client, number, is_cancelled):
        if is_cancelled:
            asyncio.current_task().cancel()
        await scheduler.wait(client)
        if not is_cancelled:
            served[client].append(number)

    async def main():
        scheduler, tasks = quotas.FairScheduler(), []
        for number, (gap, vpc, pod, is_cancelled) in enumerate(steps):
            await pause(gap)
            client = quotas.Client(TenantId(vpc, vpc), pod)
            tasks.append(asyncio.create_task(step(scheduler, client, number, is_cancelled)))
            if not is_cancelled:
                asked[client].append(number)
        await until(lambda: all(task.done() for task in tasks))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(quotas, "STEPS", 2)
        asyncio.run(main())
    assert served == asked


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
        threads, tasks = wsgi_threads.Threads(), {}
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

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wsgi_threads, "MOST_PER_VPC", 1)
        asyncio.run(main())
    assert begun == sorted(begun)
