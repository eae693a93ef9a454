"""A program that ends in one VPC tidies up as if it had the event loop to itself. The other VPCs go on."""

import asyncio
import gc
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from unittest.mock import Mock

import pytest

from juneau.services import load_service
from juneau.testing.services import ServiceNetwork
from juneau.worker.servers.loop import new_loop
from juneau.worker.servers.open_servers import OpenServers
from juneau.worker.servers.task_exits import contain_exits


async def lines(reader):
    while line := await reader.readline():
        yield line


async def handle(reader, writer):
    with closing(writer):
        async for _ in lines(reader):
            name = await asyncio.to_thread(lambda: threading.current_thread().name)
            writer.write(name.encode() + b"\n")
            await writer.drain()


async def serve():
    server = await asyncio.start_server(handle, port=7)
    await server.serve_forever()


def ending_with(tidy_up, ended):
    async def main():
        ticker = asyncio.create_task(asyncio.Event().wait())
        try:
            await serve()
        finally:
            await tidy_up(asyncio.get_running_loop())
            ended.append(ticker.cancelled())
            ticker.cancel()

    return main


async def cancel_all(loop):
    tasks = asyncio.all_tasks()
    tasks.remove(asyncio.current_task())
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def stop(loop):
    loop.stop()


async def end_executor(loop):
    await loop.shutdown_default_executor()


async def end_generators(loop):
    await loop.shutdown_asyncgens()


async def close_own_executor(loop):
    with ThreadPoolExecutor() as executor:
        loop.set_default_executor(executor)


async def ask(connection=None):
    reader, writer = connection or await asyncio.open_connection("program", 7)
    writer.write(b"\n")
    line = await reader.readline()
    if connection is None:
        writer.close()
    return line


@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("tidy_up", [cancel_all, stop, end_executor, end_generators, close_own_executor])
def test_other_vpcs_go_on(tidy_up, is_blocking):
    ended = []
    main = ending_with(tidy_up, ended)

    def blocking():
        asyncio.run(main())

    with ServiceNetwork(load_service(blocking if is_blocking else main, name="program")) as net:
        green, blue = net.vpc("green"), net.pod("blue")
        connection = net.run(asyncio.open_connection("program", 7), on=blue)
        assert net.run(ask(connection), on=blue)
        net.remove(green)
        net.run(asyncio.sleep(1), on=blue)
        assert ended == [tidy_up is cancel_all]
        assert net.run(ask(connection), on=blue)
        assert net.run(ask(), on=blue)


def test_each_vpc_has_the_default_executor_that_it_has_set():
    names = iter(["first", "second"])

    async def main():
        with ThreadPoolExecutor(1, next(names)) as executor:
            asyncio.get_running_loop().set_default_executor(executor)
            try:
                await serve()
            finally:
                await asyncio.get_running_loop().shutdown_default_executor()

    with ServiceNetwork(load_service(main, name="program")) as net:
        pods = net.pod("blue"), net.pod("green")
        assert [net.run(ask(), on=pod) for pod in pods] == [b"first_0\n", b"second_0\n"]


def test_a_task_stops_the_loop_of_its_own_program():
    ended = []

    async def leave(reader, writer):
        await reader.readline()
        asyncio.get_running_loop().stop()
        writer.close()

    def main():
        loop = asyncio.new_event_loop()
        loop.run_until_complete(asyncio.start_server(leave, port=7))
        loop.run_forever()
        ended.append(True)

    with ServiceNetwork(load_service(main, name="program")) as net:
        blue, _ = net.pod("blue"), net.pod("green")
        assert net.run(ask(), on=blue) == b""
        net.run(asyncio.sleep(0.1), on=blue)
        assert ended == [True]


def test_a_plain_network_after_the_first_service_network_keeps_the_tasks_of_hosts_apart():
    program = """
import asyncio
from juneau.testing.network import Network
from juneau.testing.services import ServiceNetwork

async def names():
    await asyncio.sleep(1)
    return [task.get_name() for task in asyncio.all_tasks() - {asyncio.current_task()}]

with ServiceNetwork() as net:
    net.run(asyncio.sleep(1), on=net.pod("blue"))
with Network() as net:
    one, _ = (net.host(name, boot=lambda: asyncio.sleep(100)) for name in "ab")
    print(*net.run(names(), on=one))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "a boot\n"


def test_other_code_has_the_whole_loop():
    with asyncio.Runner(loop_factory=new_loop) as runner, ThreadPoolExecutor(1, "mine") as executor:
        loop = runner.get_loop()
        loop.set_default_executor(executor)
        assert runner.run(asyncio.to_thread(lambda: threading.current_thread().name)) == "mine_0"
        loop.call_soon(loop.stop)
        loop.run_forever()


async def tidy_up_slowly(ended):
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.1)
        ended.append("task")


@pytest.mark.parametrize("is_blocking", [False, True])
def test_tasks_that_are_left_end_with_the_last_service(is_blocking):
    ended, tasks = [], []

    async def main():
        tasks.append(asyncio.create_task(tidy_up_slowly(ended)))
        await serve()

    def blocking():
        asyncio.run(main())

    with ServiceNetwork(load_service(blocking if is_blocking else main, name="program")) as net:
        green, blue = net.vpc("green"), net.pod("blue")
        net.remove(green)
        net.run(asyncio.sleep(10), on=blue)
        assert ended == []  # blue may depend on green's task
    assert ended == ["task", "task"]


@pytest.mark.parametrize(
    "last_step", [lambda loop: None, lambda loop: sys.exit(), lambda loop: loop.run_forever()]
)
def test_the_code_after_run_forever_runs_once(last_step):
    ended = []

    def main():  # as aiorun does it
        loop = asyncio.new_event_loop()
        made = {loop.create_task(serve()), loop.create_task(tidy_up_slowly(ended))}
        loop.run_forever()
        assert asyncio.all_tasks(loop) == made
        for task in made:
            task.cancel()
        loop.run_until_complete(asyncio.wait(made))
        ended.append("main")
        last_step(loop)

    with ServiceNetwork(load_service(main, name="program")) as net:
        green, blue = net.vpc("green"), net.pod("blue")
        net.remove(green)
        net.run(asyncio.sleep(60), on=blue)
        assert ended == ["task", "main"]
        assert net.run(ask(), on=blue)
    assert ended == ["task", "main"] * 2


def with_own_hooks(errors, made):
    """A program that sets both hooks, and then has errors in a task, in a callback and by its own report."""
    numbers = count()

    async def main():
        loop, number = asyncio.get_running_loop(), next(numbers)
        assert loop.get_exception_handler() is None
        former = loop.get_task_factory()

        def factory(loop, coro, **options):
            if coro.__name__ == "fail_in_task":
                made.append(number)
            if former is None:
                return asyncio.Task(coro, loop=loop, **options)
            return former(loop, coro, **options)

        def fail(where):
            raise KeyError(number, where)

        async def fail_in_task():
            fail("task")

        loop.set_exception_handler(lambda loop, context: errors.append((number, *context["exception"].args)))
        loop.set_task_factory(factory)
        await asyncio.sleep(0)  # another VPC may set its own
        loop.call_soon(fail, "callback")
        await asyncio.wait([asyncio.create_task(fail_in_task())])
        loop.call_exception_handler({"message": "", "exception": KeyError(number, "report")})

    return main


OWN_ERRORS = [(number, number, where) for number in (0, 1) for where in ("callback", "report", "task")]


def test_a_vpc_gets_its_own_errors_and_makes_its_own_tasks():
    errors, made = [], []
    program = with_own_hooks(errors, made)

    async def main():
        await program()
        await serve()

    with ServiceNetwork(load_service(main, name="program")) as net:
        before = net.loop.get_exception_handler(), net.loop.get_task_factory()
        for vpc in "blue", "green":
            assert net.run(ask(), on=net.pod(vpc))
        assert (net.loop.get_exception_handler(), net.loop.get_task_factory()) == before
        gc.collect()
    assert (sorted(errors), made) == (OWN_ERRORS, [0, 1])


def test_so_it_does_on_the_loop_of_a_worker():
    errors, made, others = [], [], []
    program = with_own_hooks(errors, made)

    async def main():
        loop = asyncio.get_running_loop()
        contain_exits(loop)
        loop.set_exception_handler(lambda loop, context: others.append(type(context["exception"])))
        scopes = [OpenServers(Mock(), router=Mock()) for _ in range(2)]
        await asyncio.gather(*(loop.create_task(program(), context=each.context()) for each in scopes))
        loop.call_soon(int, "an error outside the VPCs")
        await asyncio.sleep(0)
        gc.collect()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
    assert (sorted(errors), made, others) == (OWN_ERRORS, [0, 1], [ValueError])
