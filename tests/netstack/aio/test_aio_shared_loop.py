"""A callback that waits for its VPC's turn behaves like any other, and overdue timers wait for the link."""

import asyncio
import contextvars
import gc
import socket
import threading
import weakref
from functools import partial
from itertools import pairwise

import pytest
import uvloop

from juneau.netstack.aio.cpu_account import ACCOUNT, MAX_GROWING_TURNS
from juneau.netstack.aio.shared_loop import SharedLoop

NAME = contextvars.ContextVar("name", default="")


class Worker:
    """A loop with one VPC. Only the test moves the account's clock, and it can move the loop's ahead."""

    def __init__(self, loop):
        self.loop = loop
        self.now_s = 0.0
        self.shared = SharedLoop(loop, lambda: self.now_s)
        self.account = self.shared.new_account()
        self.vpc = self.account.context
        self.events = []
        self.errors = []
        loop.set_exception_handler(lambda _, report: self.errors.append((report, NAME.get())))

    def work(self, seconds):
        self.now_s += seconds

    def as_vpc(self, function, *args, **options):
        """Call it through the account. Outside a task, other code counts as a kernel socket's callback."""
        return self.account.run(partial(function, *args, **options), ())

    def use_up_turns(self):
        self.as_vpc(self.loop.call_soon, self.work, 1, context=self.vpc)

    def end_later(self, **options):
        """Note "end" after all that is scheduled. uvloop would run a timer that is due at its start first."""
        self.loop.call_soon(partial(self.loop.call_later, 0.01, self.events.append, "end", **options))

    def delay(self, seconds=5):
        """Make all timers that exist so far seem that late when they fire."""
        real_time = self.loop.time
        self.loop.time = lambda: real_time() + seconds

    def run_until(self, last_event):
        """Return the iterations of the loop that it took."""

        async def wait():
            iterations = 0
            while last_event not in self.events:
                await asyncio.sleep(0)
                iterations += 1
            return iterations

        return self.loop.run_until_complete(wait())


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.Loop], ids=["asyncio", "uvloop"])
def worker(request):
    made = Worker(request.param())
    yield made
    made.loop.close()
    assert not made.errors


def from_a_thread(loop, *args, **options):
    handles = []
    thread = threading.Thread(target=lambda: handles.append(loop.call_soon_threadsafe(*args, **options)))
    thread.start()
    thread.join()
    return handles[0]


WAYS = {
    "call_soon": lambda loop, *args, **options: loop.call_soon(*args, **options),
    "call_soon_threadsafe": from_a_thread,
    "call_later": lambda loop, *args, **options: loop.call_later(0, *args, **options),
    "call_at": lambda loop, *args, **options: loop.call_at(0, *args, **options),
}
each_way = pytest.mark.parametrize("schedule", WAYS.values(), ids=WAYS)


@each_way
def test_another_vpc_runs_while_a_callback_waits(worker, schedule):
    worker.use_up_turns()
    worker.as_vpc(schedule, worker.loop, worker.events.append, "busy", context=worker.vpc)
    schedule(worker.loop, worker.events.append, "other", context=worker.shared.new_account().context)
    assert worker.run_until("busy") in range(8, 12)  # its debt is limited to eight turns
    assert worker.events == ["other", "busy"]


def test_callbacks_keep_their_order_and_their_context_while_they_wait(worker):
    def note(number):
        worker.work(0.0015)
        worker.events.append((number, NAME.get()))

    def schedule_all():
        for number in range(20):
            NAME.set(str(number))
            worker.loop.call_soon(note, number)

    worker.as_vpc(worker.vpc.copy().run, schedule_all)
    worker.run_until((19, "19"))
    assert worker.events == [(number, str(number)) for number in range(20)]
    assert worker.account.busy_s == pytest.approx(20 * 0.0015)


def test_a_task_is_charged_to_its_own_vpc_whoever_wakes_it(worker):
    async def query():
        await answer
        worker.work(0.001)
        worker.events.append("done")

    other = worker.shared.new_account()
    answer = worker.loop.create_future()
    task = worker.loop.create_task(query(), context=other.context)
    worker.loop.call_soon(lambda: (answer.set_result(None), worker.work(1)), context=worker.vpc)
    assert worker.run_until("done") <= 2
    assert task.done()
    assert (worker.account.busy_s, other.busy_s) == pytest.approx((1, 0.001))


@each_way
def test_a_waiting_callback_can_be_cancelled(worker, schedule):
    def cancel():
        worker.events.append(len(worker.account.waiting))
        handle.cancel()

    worker.use_up_turns()
    handle = worker.as_vpc(schedule, worker.loop, worker.events.append, "cancelled", context=worker.vpc)
    worker.loop.call_soon(worker.loop.call_soon, cancel)
    worker.end_later(context=worker.vpc)
    worker.run_until("end")
    assert worker.events[0] >= 1
    assert worker.events[1:] == ["end"]


@each_way
@pytest.mark.parametrize("must_wait", [False, True])
def test_an_exception_reaches_the_loops_handler_and_stops_no_other_callback(worker, schedule, must_wait):
    def divide():
        return 1 / 0

    if must_wait:
        worker.use_up_turns()
    worker.as_vpc(schedule, worker.loop, divide, context=worker.vpc)
    worker.end_later(context=worker.vpc)
    worker.run_until("end")
    report, _ = worker.errors.pop()
    assert isinstance(report["exception"], ZeroDivisionError)
    assert "divide" in report["message"]


def test_the_other_callbacks_run_after_one_has_raised_system_exit(worker):
    def leave():
        raise SystemExit

    worker.use_up_turns()
    worker.as_vpc(worker.loop.call_soon, leave, context=worker.vpc)
    worker.as_vpc(worker.loop.call_soon, worker.events.append, "end", context=worker.vpc)
    with pytest.raises(SystemExit):
        worker.loop.run_forever()
    worker.run_until("end")


@each_way
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_callback_leaves_nothing_for_the_garbage_collector(worker, schedule, is_cancelled):
    argument = threading.Event()
    alive = weakref.ref(argument)
    gc.disable()
    try:
        handle = schedule(worker.loop, id, argument, context=worker.vpc)
        if is_cancelled:
            handle.cancel()
        del handle, argument
        worker.end_later()
        worker.run_until("end")
        assert alive() is None
    finally:
        gc.enable()


def test_a_task_in_an_empty_context_begins_in_its_creators_turn(worker):
    async def request():
        worker.work(0.001)
        worker.events.append("end")

    worker.vpc.run(worker.loop.create_task, request(), context=contextvars.Context())
    worker.run_until("end")
    assert worker.account.busy_s == 0.001


@pytest.mark.parametrize("way", ["in its turn", "after a wait", "out of turn"])
def test_a_failed_task_is_logged_without_a_garbage_collection(worker, way):
    """Up to Python 3.13.5, a traceback keeps the frames that have called the task's step."""

    async def fail():
        await wake_up
        raise ValueError

    async def start():
        worker.loop.create_task(fail(), context=worker.vpc.copy())
        await asyncio.sleep(0)
        if way != "in its turn":
            worker.account.charge(1)
        if way == "out of turn":
            worker.loop.call_soon(wake_up.set_result, None)
        else:
            wake_up.set_result(None)
        for _ in range(20):
            await asyncio.sleep(0)

    wake_up = worker.loop.create_future()
    gc.disable()
    try:
        worker.loop.run_until_complete(start())
    finally:
        gc.enable()
    report, _ = worker.errors.pop()
    assert report["message"] == "Task exception was never retrieved"


# Kernel sockets


@pytest.fixture
def readable():
    """A socket that the loop finds readable in each iteration."""
    near, far = socket.socketpair()
    with near, far:
        far.send(b"x")
        yield near


def test_a_task_that_a_socket_has_woken_runs_before_the_socket_is_read_again(worker, readable):
    async def wait_until_readable():
        ready = worker.loop.create_future()
        worker.loop.add_reader(readable, ready.set_result, None)  # a second call would raise
        worker.work(1)
        await ready
        worker.loop.remove_reader(readable)
        worker.events.append("end")

    task = worker.loop.create_task(wait_until_readable(), context=worker.vpc.copy())
    assert worker.run_until("end") <= 3
    assert task.done()


def test_a_task_that_another_task_has_woken_waits_for_its_turn(worker):
    async def subscriber():
        worker.work(1)
        await message
        worker.events.append("end")

    async def publisher():  # as a task of a `@shared` method, it belongs to no VPC
        message.set_result(None)

    message = worker.loop.create_future()
    tasks = worker.loop.create_task(subscriber(), context=worker.vpc), worker.loop.create_task(publisher())
    assert worker.run_until("end") >= 8
    assert all(task.done() for task in tasks)


def test_the_callbacks_of_a_socket_do_not_overtake_those_that_wait(worker, readable):
    def read():
        worker.loop.remove_reader(readable)
        worker.loop.call_soon(worker.events.append, "second")
        worker.loop.call_soon(worker.events.append, "third")

    async def subscribe():
        worker.work(1)
        worker.loop.call_soon(worker.events.append, "first")
        worker.loop.add_reader(readable, read)

    task = worker.loop.create_task(subscribe(), context=worker.vpc.copy())
    assert worker.run_until("third") <= 3
    assert worker.events == ["first", "second", "third"]
    assert task.done()


async def read_messages(worker, sock, count, on_message):
    """Call `on_message` each time that the loop has polled the socket."""
    for _ in range(count):
        ready = worker.loop.create_future()
        worker.loop.add_reader(sock, ready.set_result, None)
        await ready
        on_message()
    worker.loop.remove_reader(sock)


def test_a_busy_socket_does_not_starve_the_other_tasks_of_its_vpc(worker, readable):
    async def request():
        for _ in range(5):
            worker.work(0.002)
            await asyncio.sleep(0)
        worker.events.append(worker.now_s)

    async def main():
        await asyncio.gather(read_messages(worker, readable, 100, partial(worker.work, 0.03)), request())

    worker.loop.run_until_complete(worker.loop.create_task(main(), context=worker.vpc.copy()))
    assert worker.events[0] < 50 * 0.03  # each step has waited for less than ten reads


@pytest.mark.parametrize("steps", [1, 5])
def test_tasks_for_the_messages_of_a_socket_do_not_pile_up(worker, readable, steps):
    """An ordinary loop has 10 tasks for each step, because it runs a step of each before the next read."""

    async def handle(number):
        for _ in range(steps):
            worker.work(0.002)
            await asyncio.sleep(0)
        worker.events.append(number)

    def start_tasks():
        for _ in range(10):
            tasks.append(worker.loop.create_task(handle(len(tasks))))
        unfinished.append(len(tasks) - len(worker.events))

    tasks, unfinished = [], []
    reading = worker.loop.create_task(read_messages(worker, readable, 300, start_tasks), context=worker.vpc)
    worker.run_until(2_999)
    assert reading.done()
    assert worker.events == list(range(3_000))
    assert (
        max(unfinished) < 4 * MAX_GROWING_TURNS * 10
    )  # the backlog, and the steps that a turn has scheduled


def test_a_long_backlog_from_pods_does_not_prolong_a_turn(worker):
    def note_progress():
        progress.append(worker.now_s)
        worker.loop.call_soon(note_progress)

    progress = []
    for _ in range(2_000):
        worker.account.call_soon(worker.work, 0.001)
    worker.account.call_soon(worker.events.append, "end")
    note_progress()
    worker.run_until("end")
    assert max(after - before for before, after in pairwise(progress)) < 0.005


# Timers after a delay


def set_overdue_timers(worker, *callbacks, delay_s=5, **options):
    """Unlike a timer with a delay of 0, these are real timers on uvloop too."""
    timers = [
        worker.loop.call_later(0.001 * number, callback, **options)
        for number, callback in enumerate(callbacks, start=1)
    ]
    threading.Event().wait(0.005)
    worker.delay(delay_s)
    return timers


@pytest.mark.parametrize("is_of_vpc", [False, True])
def test_the_link_is_read_once_before_all_overdue_timers(worker, is_of_vpc):
    worker.shared.read_queued = lambda limit_s: worker.events.append((limit_s, ACCOUNT.get()))
    callbacks = [partial(worker.events.append, each) for each in ("first", "end")]
    set_overdue_timers(worker, *callbacks, context=worker.vpc if is_of_vpc else None)
    assert worker.run_until("end") <= 5
    assert worker.events == [(1.0, None), "first", "end"]


def test_after_a_short_delay_the_link_is_read_for_half_as_long(worker):
    now = worker.loop.time()
    worker.loop.time = lambda: now
    worker.shared.read_queued = worker.events.append
    worker.loop.call_at(now, worker.events.append, "end")
    worker.loop.time = lambda: now + 0.3
    assert worker.run_until("end") <= 2  # each iteration may take as long as this delay
    assert worker.events == [pytest.approx(0.15), "end"]


def test_a_timer_that_is_on_time_does_not_wait_for_the_link(worker):
    now = worker.loop.time()
    worker.loop.time = lambda: now
    worker.shared.read_queued = worker.events.append
    worker.loop.call_at(now, worker.events.append, "end")
    assert worker.run_until("end") <= 1
    assert worker.events == ["end"]


@pytest.mark.parametrize("iterations_later", range(14))
@pytest.mark.parametrize("must_wait", [False, True])
@pytest.mark.parametrize("delay_s", [0.2, 5])
def test_timers_keep_their_order_and_can_be_cancelled_while_they_are_held(
    worker, delay_s, must_wait, iterations_later
):
    async def set_timer_later():
        for _ in range(iterations_later):
            await asyncio.sleep(0)
        worker.loop.call_later(0, worker.events.append, "on time", context=worker.vpc)

    def read_queued(_):
        timers[1].cancel()
        tasks.append(worker.loop.create_task(set_timer_later()))

    tasks = []
    worker.shared.read_queued = read_queued
    callbacks = [partial(worker.events.append, each) for each in (1, 2, 3)]
    timers = set_overdue_timers(worker, *callbacks, delay_s=delay_s, context=worker.vpc)
    if must_wait:
        worker.use_up_turns()
    worker.run_until("on time")
    assert worker.events == [1, 3, "on time"]


def test_no_timeout_ends_a_read_of_a_kernel_socket_whose_data_has_arrived_during_the_delay(worker):
    async def read():
        reader, writer = await asyncio.open_connection(sock=near)
        now = worker.loop.time()
        worker.loop.time = lambda: now
        worker.shared.read_queued = lambda _: far.send(b"x")  # the loop has not polled since
        try:
            async with asyncio.timeout(0.001):
                worker.delay()
                return await reader.read(1)
        finally:
            writer.close()

    near, far = socket.socketpair()
    with far:
        assert worker.loop.run_until_complete(worker.loop.create_task(read(), context=worker.vpc)) == b"x"


def test_no_timeout_ends_a_read_whose_data_has_arrived_during_the_delay(worker):
    """The deliveries take so long that they wait for the VPC's turns, after the link has been read."""

    async def read(data):
        async with asyncio.timeout(0.001):
            return await data

    def deliver(data):
        worker.work(0.001)
        data.set_result(ACCOUNT.get())

    def read_queued(_):
        while unread:
            worker.account.call_soon(worker.vpc.run, deliver, unread.pop())

    def block():
        threading.Event().wait(0.005)
        worker.delay()
        worker.shared.read_queued = read_queued

    now = worker.loop.time()
    worker.loop.time = lambda: now  # or a deadline could pass before `timeout` has set its timer
    unread = [worker.loop.create_future() for _ in range(50)]
    tasks = [worker.loop.create_task(read(data), context=worker.vpc.copy()) for data in unread]
    worker.loop.call_soon(block)
    assert worker.loop.run_until_complete(asyncio.gather(*tasks)) == [worker.account] * 50
