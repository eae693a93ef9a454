"""Executors on simulated hosts. What a single process can show is in test_like_cpython.py."""

from __future__ import annotations

import asyncio
import concurrent.futures
import multiprocessing.pool
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import anyio.to_thread
import pytest

from juneau.testing.network import Deadlock, Network


@pytest.fixture
def net():
    with Network(seed=1) as network:
        yield network


@pytest.fixture(params=["unused", "used"])
def older_pool(request):
    """A pool of one worker, as at module level."""
    with ThreadPoolExecutor(1) as pool:
        if request.param == "used":
            pool.submit(int).result()
        yield pool


def nap():
    time.sleep(1)
    return socket.gethostname(), time.monotonic()


async def naps(executor, count):
    loop = asyncio.get_running_loop()
    return await asyncio.gather(*(loop.run_in_executor(executor, nap) for _ in range(count)))


def test_a_job_of_an_older_pool_cannot_reach_a_kernel_socket(net, older_pool):
    with socket.create_server(("127.0.0.1", 0)) as real:
        address = real.getsockname()
        with net.entered(net.host("app")):
            error = older_pool.submit(socket.create_connection, address).exception()
        real.setblocking(False)
        with pytest.raises(BlockingIOError):
            real.accept()
    assert isinstance(error, ConnectionRefusedError)


def test_a_stored_submit_of_an_older_pool_is_refused(net, older_pool):
    submit = older_pool.submit
    with net.entered(net.host("app")), pytest.raises(NotImplementedError, match=r"call pool\.submit"):
        submit(nap)


def test_each_host_has_its_own_workers_of_an_older_pool(net, older_pool):
    async def main():
        return await asyncio.gather(*(host.run(naps(older_pool, 2)) for host in hosts))

    hosts = net.host("a"), net.host("b")
    assert net.run(main(), on=hosts[0]) == [[("a", 1), ("a", 2)], [("b", 1), ("b", 2)]]


def test_a_host_shuts_down_only_its_own_workers_of_an_older_pool(net, older_pool):
    host = net.host("app")
    for _ in range(2):
        with net.entered(host):
            job = older_pool.submit(nap)
            older_pool.shutdown()
            assert job.done()
            with pytest.raises(RuntimeError, match="after shutdown"):
                older_pool.submit(nap)
        host.restart()
    assert older_pool.submit(socket.gethostname).result(60) == socket.gethostname()


def test_the_creator_of_a_pool_waits_for_the_jobs_of_all_hosts(net):
    with net.entered(net.host("a")):
        with ThreadPoolExecutor(1) as pool, net.entered(net.host("b")):
            job = pool.submit(nap)
        assert job.result(0) == ("b", 1)


def test_a_pool_of_a_closed_network_works_in_the_next_and_outside():
    pool = None
    for name in ("first", "second"):
        with Network() as net, net.entered(net.host(name)):
            pool = pool or ThreadPoolExecutor(1)  # as when a host's code imports a module
            assert pool.submit(nap).result() == (name, 1)
            pool.submit(nap)
    with pool:
        assert pool.submit(socket.gethostname).result(60) == socket.gethostname()


def test_a_pool_can_be_shut_down_between_runs(net):
    async def start():
        pool = ThreadPoolExecutor(1)
        return pool, pool.submit(nap)

    pool, job = net.run(start(), on=net.host("app"))
    pool.shutdown()
    assert job.result(0) == ("app", 1)


def test_a_crash_drops_the_queued_jobs(net, older_pool):
    began, host = [], net.host("app")
    with net.entered(host):
        for number in range(3):
            older_pool.submit(lambda n=number: (began.append(n), nap()))
    with net.entered(net.host("test")):
        time.sleep(1.5)
        host.restart()
        time.sleep(5)
    with net.entered(host):
        assert older_pool.submit(nap).result() == ("app", 7.5)
    assert began == [0, 1]


def test_the_default_executor_has_32_workers_on_each_host_and_machine(net):
    async def main():
        return await asyncio.gather(*(host.run(naps(None, 33)) for host in hosts))

    hosts = net.host("a"), net.host("b")
    assert net.run(main(), on=hosts[0]) == [[(name, 1)] * 32 + [(name, 2)] for name in "ab"]


def test_a_full_default_executor_delays_the_lookups_of_its_host_only(net):
    async def connect(to):
        (await asyncio.open_connection(to, 7))[1].close()
        return round(net.now)

    async def main():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        loop.run_in_executor(None, time.sleep, 5)
        return await asyncio.gather(connect("server"), connect(server.ip), other.run(connect("server")))

    server = net.host("server", boot=lambda: asyncio.start_server(lambda _, writer: writer.close(), None, 7))
    other = net.host("other")
    assert net.run(main(), on=net.host("busy")) == [5, 0, 0]


def test_shutdown_of_the_default_executor_waits_for_its_jobs(net):
    async def main():
        loop = asyncio.get_running_loop()
        loop.run_in_executor(None, nap)
        await loop.shutdown_default_executor()
        with pytest.raises(RuntimeError, match="shutdown"):
            await asyncio.to_thread(int)

    net.run(main(), on=net.host("a"))
    assert net.run(naps(None, 1), on=net.host("b")) == [("b", 2)]


def test_a_task_that_a_job_starts_lasts_as_long_as_the_submitter(net):
    """The worker was started by the test's run, whose tasks are cancelled at its end."""

    async def boot():
        await asyncio.sleep(2)
        loop = asyncio.get_running_loop()
        started.append(
            await loop.run_in_executor(None, asyncio.run_coroutine_threadsafe, asyncio.sleep(9, "ok"), loop)
        )

    started, host = [], net.host("app", boot=boot)
    for step in (naps(None, 1), asyncio.sleep(2), asyncio.sleep(9)):
        net.run(step, on=host)
    assert started[0].result(0) == "ok"


def test_jobs_of_a_process_pool_run_in_threads_of_the_host(net):
    with ProcessPoolExecutor(2) as pool:
        assert net.run(naps(pool, 3), on=net.host("app")) == [("app", 1), ("app", 1), ("app", 2)]
    with (
        net.entered(net.hosts["app"]),
        ProcessPoolExecutor(1, initializer=print) as pool,
        pytest.warns(RuntimeWarning, match="initializer of ProcessPoolExecutor"),
    ):
        job = pool.submit(nap)
    assert job.result(0) == ("app", 3)


def test_jobs_of_an_interpreter_pool_run_in_threads_of_the_host(net):
    """Before Python 3.14, a process pool takes its place."""
    kind = getattr(concurrent.futures, "InterpreterPoolExecutor", ProcessPoolExecutor)
    with kind(1, initializer=print) as pool, pytest.warns(RuntimeWarning, match=kind.__name__):
        assert net.run(naps(pool, 2), on=net.host("app")) == [("app", 1), ("app", 2)]


def test_anyio_gives_no_host_the_worker_threads_of_another(net):
    async def main():
        await asyncio.sleep(2)
        net.loop.call_later(0.5, crashing.crash)
        return await anyio.to_thread.run_sync(nap)

    async def boot():
        await anyio.to_thread.run_sync(nap)
        await asyncio.sleep(100)

    crashing = net.host("crashing", boot=boot)
    assert net.run(main(), on=net.host("app")) == ("app", 3)


def test_anyio_gives_no_host_a_worker_thread_from_outside_the_network():
    asyncio.run(anyio.to_thread.run_sync(int))
    with Network() as net:
        assert net.run(anyio.to_thread.run_sync(nap), on=net.host("app")) == ("app", 1)


def test_an_older_pool_of_multiprocessing_is_refused(net):
    with (
        multiprocessing.pool.ThreadPool(1) as pool,
        net.entered(net.host("app")),
        pytest.raises(NotImplementedError, match="real network"),
    ):
        pool.apply(nap)


def test_without_shims_each_job_has_a_thread():
    with Network(real=True) as net:
        ident = net.run(asyncio.to_thread(threading.get_ident), on=net.host("app"))
    assert ident != threading.get_ident()


def test_a_function_that_was_looked_up_before_the_run_is_simulated(net):
    assert net.run(asyncio.to_thread(socket.gethostname), on=net.host("app")) == "app"
    assert net.run(asyncio.to_thread(time.monotonic)) == 0


def test_a_host_sees_only_its_own_tasks_and_threads(net):
    async def boot():
        threading.Thread(target=time.sleep, args=[100], name=f"of {socket.gethostname()}").start()
        await asyncio.sleep(100)

    async def main():
        await asyncio.sleep(1)
        threads = [thread.name for thread in threading.enumerate() if thread.name.startswith("of ")]
        return {task.get_name() for task in asyncio.all_tasks() - {asyncio.current_task()}}, threads

    host, _ = net.host("a", boot=boot), net.host("b", boot=boot)
    assert net.run(main(), on=host) == ({"a boot"}, ["of a"])


def test_a_deadlock_names_the_workers_that_wait_but_not_idle_ones(net):
    async def main():
        await naps(None, 3)
        await asyncio.to_thread(threading.Event().wait)

    with pytest.raises(Deadlock) as caught:
        net.run(main(), on=net.host("app"))
    assert [line for line in caught.value.tasks if "thread asyncio" in line] == [
        "app: thread asyncio_0 waits for a threading primitive"
    ]


def test_python_exits_while_a_network_with_workers_is_open():
    program = (
        "import asyncio; from juneau.testing.network import Network\n"
        "net = Network(); print(net.run(asyncio.to_thread(int), on=net.host('app')))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=120, check=True)
    assert (done.stdout, done.stderr) == (b"0\n", b"")
