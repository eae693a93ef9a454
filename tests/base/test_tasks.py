"""Steps of long operations: cancellation must not lose what a step made."""

from __future__ import annotations

import asyncio
import gc
import inspect
import threading

import anyio
import pytest
import uvloop

from juneau.base.asyncio_helpers import attempt, finish, in_thread
from juneau.worker.servers.loop import new_loop
from juneau.worker.servers.task_exits import TaskExit, contain_exits


async def test_finish_returns_the_result_and_passes_it_on():
    results: list[int] = []
    assert await finish(asyncio.sleep(0, 7), results.append) == 7
    assert results == [7]


async def test_finish_completes_the_step_before_it_is_cancelled():
    gate, results = asyncio.Event(), []

    async def step() -> str:
        await gate.wait()
        return "done"

    task = asyncio.create_task(finish(step(), results.append))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.sleep(0)
    assert not task.done(), "finish still awaits the step"
    gate.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert results == ["done"]


async def test_in_thread_awaits_its_thread_even_if_cancelled():
    begun, gate, ended = threading.Event(), threading.Event(), threading.Event()

    def work() -> None:
        begun.set()
        gate.wait(60)
        ended.set()

    task = asyncio.create_task(in_thread(work))
    await asyncio.to_thread(begun.wait, 60)
    task.cancel()
    asyncio.get_running_loop().call_soon(gate.set)
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended.is_set()


async def test_finish_raises_the_error_of_the_step():
    async def step() -> None:
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await finish(step())


async def test_attempt_logs_an_error_and_does_not_raise_it(caplog: pytest.LogCaptureFixture):
    async def step() -> None:
        raise ValueError("no")

    await attempt("stop it", step())
    assert [r.getMessage() for r in caplog.records] == ["stop it"]


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt()])
def test_system_exit_in_a_task_does_not_end_the_loop(loop_factory, error):
    async def leave(when: float) -> None:
        try:
            await asyncio.sleep(when)
        finally:
            raise error

    async def main() -> str:
        contain_exits(asyncio.get_running_loop())
        late = asyncio.create_task(leave(60))
        for task in (asyncio.create_task(leave(0)), late):
            await asyncio.sleep(0.01)
            with pytest.raises(TaskExit, match=type(error).__name__):
                await task
            late.cancel()
        unstarted = asyncio.create_task(leave(0))
        unstarted.cancel()
        with pytest.raises(asyncio.CancelledError):
            await unstarted
        return await asyncio.create_task(asyncio.sleep(0, "fine"))

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        assert runner.run(main()) == "fine"


async def test_libraries_can_inspect_a_contained_task():
    """anyio asks for the state of each task's coroutine when it cancels a task group."""

    async def child() -> None:
        await asyncio.sleep(60)

    contain_exits(asyncio.get_running_loop())
    task = asyncio.create_task(child())
    assert inspect.getcoroutinestate(task.get_coro()) == inspect.CORO_CREATED
    await asyncio.sleep(0)
    assert inspect.getcoroutinestate(task.get_coro()) == inspect.CORO_SUSPENDED
    assert "child()" in repr(task)
    task.cancel()
    async with anyio.create_task_group() as group:
        group.start_soon(child)
        group.cancel_scope.cancel()


async def test_a_task_that_is_cancelled_before_it_starts_closes_its_coroutine():
    contain_exits(asyncio.get_running_loop())
    task = asyncio.create_task(coroutine := asyncio.sleep(60))
    task.cancel()
    await asyncio.wait([task])
    del task
    gc.collect()
    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED


async def test_a_task_needs_a_coroutine():
    contain_exits(asyncio.get_running_loop())
    with pytest.raises(TypeError, match="a coroutine was expected"):
        asyncio.create_task(asyncio.sleep).cancel()


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt()])
@pytest.mark.parametrize("place", ["callback", "task without the factory"])
@pytest.mark.parametrize("seconds_left", [0, 0.01])
def test_the_loop_of_services_goes_on_after_an_exit(place, error, seconds_left, caplog):
    def leave():
        raise error

    async def leave_in_task():
        leave()

    async def main():
        loop = asyncio.get_running_loop()
        contain_exits(loop)
        if place == "callback":
            loop.call_soon(leave)
        else:
            await asyncio.wait([task := asyncio.Task(leave_in_task())])
            assert task.exception() is error
        return await asyncio.sleep(seconds_left, "fine")

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(main()) == "fine"
    assert caplog.messages == [f"{error!r} is ignored, because other VPCs use this process"]


def test_an_exit_of_the_main_task_ends_the_loop_of_services():
    async def main():
        contain_exits(asyncio.get_running_loop())
        raise SystemExit(3)

    with pytest.raises(SystemExit, match="3"), asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
