"""A `ServerMachine` learns which tasks and threads its server keeps in a pool, and still finds leaks."""

import asyncio
import threading

import pytest
from hypothesis.stateful import rule

from juneau.testing.fuzz import ServerMachine

pytestmark = pytest.mark.slow


@pytest.fixture
def machine_class():
    class Machine(ServerMachine):
        server = pooling_server
        tcp = 80
        work = 0
        """The iterations of the event loop in the whole example."""

        @rule()
        def unused(self):
            pass

        def _outcome(self):
            outcome = super()._outcome()
            self.work = outcome.work
            return outcome

    return Machine


def run_example(machine_class, request):
    machine = machine_class()
    try:
        assert machine.connection.ask(request).endswith(b"OK\r\n")
    finally:
        machine.teardown()
    return machine.work


async def pooling_server():
    """Its pool and its other tasks run one function, and wait in the same line."""
    pool = []
    others = []

    async def work(seconds):
        await asyncio.sleep(seconds)

    async def handle(reader, writer):
        request = await reader.readline()
        while b"pool" in request and len(pool) < 8:
            pool.append(asyncio.create_task(work(10**6)))
        if b"leak" in request:
            others.append(asyncio.create_task(work(10**6)))
        if b"job" in request:
            others.append(asyncio.create_task(work(600)))
        if b"fail" in request:
            asyncio.get_running_loop().call_later(600, {}.pop, "late")
        writer.write(b"OK\r\n")
        writer.close()

    await asyncio.start_server(handle, "0.0.0.0", 80)
    while True:  # noqa: ASYNC110 (a timer, as web servers have)
        await asyncio.sleep(0.5)


@pytest.mark.parametrize("request_", [b"leak\n", b"pool leak\n"])
def test_a_leak_is_found_although_it_is_smaller_than_a_known_pool(machine_class, request_):
    run_example(machine_class, b"pool\n")
    with pytest.raises(AssertionError, match=r"leaks: task .*work"):
        run_example(machine_class, request_)


def test_a_task_that_ends_late_is_no_leak_and_does_not_replace_the_known_pool(machine_class):
    first = run_example(machine_class, b"pool\n")
    run_example(machine_class, b"job\n")
    assert run_example(machine_class, b"pool\n") < first / 3


def test_a_late_exception_of_the_first_example_can_be_repeated(machine_class):
    for _ in range(2):
        with pytest.raises(AssertionError, match="KeyError"):
            run_example(machine_class, b"pool fail\n")


def test_fastapis_thread_is_awaited_only_once_and_a_stuck_one_is_a_leak(machine_class):
    fastapi = pytest.importorskip("fastapi")
    uvicorn = pytest.importorskip("uvicorn")
    app = fastapi.FastAPI()

    @app.get("/")
    def endpoint(background: fastapi.BackgroundTasks, stuck: bool = False):
        if stuck:
            background.add_task(threading.Event().wait)

    machine_class.server = lambda: uvicorn.run(app, host="0.0.0.0", port=80, log_level="error")
    request = b"GET /?stuck=%d HTTP/1.1\r\nHost: server\r\n\r\n"

    # uvicorn has ten timers a second, so waiting twice for 650 s takes at least 13,000 iterations. The first
    # example is no measure of that, because the idle threads of anyio 4.17 end by themselves.
    run_example(machine_class, request % 0)
    assert run_example(machine_class, request % 0) < 1_300

    with pytest.raises(AssertionError, match="leaks: "):
        run_example(machine_class, request % 1)
