"""How a `NetworkMachine` draws its faults, the faults "stall" and "cancel", and its check for leaks."""

import asyncio
import concurrent.futures
import contextlib
import json
import logging
import socket
import struct

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.errors import InvalidDefinition
from hypothesis.stateful import Bundle, precondition, run_state_machine_as_test

from juneau.testing.fuzz import FuzzError, NetworkMachine, initialize, invariant, rule
from juneau.testing.network import Deadlock
from tests.testing.fuzz.models import example_of, smallest_failure
from tests.testing.fuzz.shouting import SERVERS, Shout, serve, shout, shouting

pytestmark = pytest.mark.slow
ALL_NETWORK_FAULTS = "split", "loss", "delay", "pause", "reset", "outage"
function_or_service = pytest.mark.parametrize("server", ["function", "service"])


# Drawing


@pytest.mark.parametrize("has_invariant", [False, True])
def test_nearly_every_example_runs_a_rule_of_the_user(has_invariant):
    class Machine(NetworkMachine):
        server, faults = serve, ALL_NETWORK_FAULTS
        calls = 0

        @rule()
        def count(self):
            self.calls += 1

        def teardown(self):
            calls.append(self.calls)

    if has_invariant:
        Machine.check = invariant()(lambda self: None)
    calls = []
    assert smallest_failure(Machine, max_examples=30, stateful_step_count=5) == (None, [])
    assert (
        sum(each > 0 for each in calls) >= 26
    )  # `calls` also has the examples that Hypothesis has discarded


def test_a_shrunk_example_can_be_pasted_into_a_test():
    class Machine(NetworkMachine):
        server, faults = serve, ["delay", "cancel"]

        @rule()
        async def visit(self):
            began = self.now
            try:
                _, writer = await asyncio.open_connection(self.address, self.port)
            except asyncio.CancelledError:
                assert self.now - began < 0.1
                raise
            writer.close()
            await asyncio.sleep(1)  # the end of this connection must not add iterations to the next rule

    _, steps = smallest_failure(Machine, max_examples=1_000, stateful_step_count=4, derandomize=True)
    assert sorted(step.partition("(")[0] for step in steps) == ["cancel_rule", "delay_packets", "visit"]
    with example_of(Machine) as state, pytest.raises(AssertionError):
        exec("\n".join(f"state.{step}" for step in steps), {"state": state})


@settings(max_examples=10)
@given(st.integers())
def test_a_property_test_that_calls_the_rules_itself_gets_no_faults(unused):
    with example_of(shouting(faults=ALL_NETWORK_FAULTS, finds_races=True)) as machine:
        for _ in range(5):
            machine.ask(b"a\n")
        assert machine.now < 0.1


def test_a_precondition_still_holds_when_its_rule_runs():
    class Machine(NetworkMachine):
        server, faults = serve, ["pause", "reset"]

        @precondition(lambda self: self.now < 5)
        @rule()
        def early(self):
            assert self.now < 5

        @precondition(lambda self: self.now > 5)
        @rule()
        def late(self):
            late.append(self.now)

    late = []
    assert smallest_failure(Machine, max_examples=30, stateful_step_count=10) == (None, [])
    assert late


def test_an_invariant_runs_between_a_pause_and_the_next_rule():
    class Machine(NetworkMachine):
        server = serve

        @invariant()
        def read_clock(self):
            self.checked_at = self.now

        @rule()
        def use(self):
            assert self.now - self.checked_at < 0.05

    assert smallest_failure(Machine, max_examples=20, stateful_step_count=10) == (None, [])


@pytest.mark.parametrize("faults", [None, ["split"]])
def test_a_model_may_reach_a_state_in_which_none_of_its_rules_can_run(faults):
    class Machine(NetworkMachine):
        server = serve
        is_done = False

        @precondition(lambda self: not self.is_done)
        @rule()
        def finish(self):
            self.is_done = True

    Machine.faults = faults
    few = settings(max_examples=20, stateful_step_count=5, suppress_health_check=[HealthCheck.too_slow])
    run_state_machine_as_test(Machine, settings=few)


@pytest.mark.parametrize("faults", [None, ["split"], []])
@pytest.mark.parametrize(
    "never",
    [
        precondition(lambda self: False)(rule()(lambda self: None)),
        rule(value=Bundle("empty"))(lambda self, value: None),
    ],
)
def test_a_model_whose_rules_never_run_fails(never, faults):
    error, _ = smallest_failure(
        type("Never", (NetworkMachine,), {"server": serve, "faults": faults, "never": never})
    )
    assert isinstance(error, InvalidDefinition)


def test_a_cancellation_reaches_the_end_of_a_long_rule():
    class Machine(NetworkMachine):
        server, faults = serve, ["cancel"]

        @rule()
        async def wait_often(self):
            for self.awaits in range(500):
                await asyncio.sleep(0)

        def on_cancel(self):
            hits.append(self.awaits)

    hits = []
    assert smallest_failure(Machine, max_examples=50, stateful_step_count=15, derandomize=True) == (None, [])
    assert {hit // 125 for hit in hits} == {0, 1, 2, 3}


# Stalls


def test_hypothesis_finds_the_await_at_which_a_timeout_loses_a_reply():
    class Machine(NetworkMachine):
        server, faults = serve, ["stall"]

        @initialize()
        async def connect(self):
            self.reader, self.writer = await asyncio.open_connection(self.address, self.port)
            self.count = 0

        @rule()
        async def ask(self):
            self.count += 1
            async with asyncio.timeout(5):
                self.writer.write(b"%d\n" % self.count)
                assert int(await self.reader.readline()) == self.count

        def teardown(self):
            self.writer.close()

    error, steps = smallest_failure(Machine, stateful_step_count=10, derandomize=True)
    assert isinstance(error, AssertionError)
    assert steps == ["connect()", "stall_loop(iteration=1, seconds=7)", "ask()", "ask()"]


@pytest.mark.parametrize("kind", ["async", "blocking"])
@function_or_service
def test_a_stall_holds_up_the_next_rule_only_and_is_not_blamed_on_the_model(server, kind):
    with example_of(shouting(timeout_s=5, **SERVERS[server])) as machine:
        ask = machine.ask if kind == "async" else machine.ask_blocking
        machine.stall_loop(1, 7)
        began = machine.now
        with pytest.raises(ZeroDivisionError) as raised:
            machine.do(lambda: ask(b"a\n") or 1 / 0)
        ask(b"a\n")
        assert machine.now - began == pytest.approx(7, abs=0.1)
        assert "blocking call" not in str(raised.value.__notes__)


def test_a_stall_fires_a_timeout_of_the_server():
    async def impatient(reader, writer):
        with contextlib.closing(writer):
            try:
                writer.write(await asyncio.wait_for(reader.readline(), 1))
            except TimeoutError:
                writer.write(b"too late\n")

    async def ask():
        reader, writer = await asyncio.open_connection(machine.address, machine.port)
        with contextlib.closing(writer):
            await asyncio.sleep(0.001)
            writer.write(b"in time\n")
            return await reader.readline()

    replies = set()
    with example_of(shouting(server=impatient, tcp=7)) as machine:
        for iteration in range(1, 20):
            machine.stall_loop(iteration, 1.1)
            replies.add(machine.do(ask))
    assert replies >= {b"in time\n", b"too late\n"}


@pytest.mark.parametrize(
    ("seconds", "error", "is_explained"),
    [
        (0.06, TimeoutError(), True),
        (0.06, ConnectionResetError(), False),
        (7, ConnectionResetError(), True),
        (7, AssertionError("a timeout"), False),
        (7, ValueError(), False),
        (7, ExceptionGroup("", [TimeoutError(), KeyError()]), False),
    ],
)
def test_a_stall_explains_timeouts_and_if_it_is_long_lost_connections(seconds, error, is_explained):
    async def fail():
        await asyncio.sleep(0)
        assert machine.excuse_failure(error) == is_explained
        raise error

    cancelled = []
    with example_of(shouting(on_cancel=lambda self: cancelled.append(True))) as machine:
        machine.stall_loop(1, seconds)
        with contextlib.nullcontext() if is_explained else pytest.raises(type(error)) as raised:
            machine.do(fail)
        assert is_explained or raised.value is error
        assert bool(cancelled) == is_explained
        assert not machine.excuse_failure(error)


def test_a_failure_names_the_timeouts_and_cancellations_that_the_machine_has_caught():
    with example_of(Shout) as machine:
        machine.stall_loop(1, 7)
        machine.do(lambda: asyncio.wait_for(asyncio.sleep(10), 5))
        machine.ask(b"a\n")
        machine.cancel_rule(1)
        machine.do(lambda: asyncio.sleep(1))
        text = r"(?s)TimeoutError in rule 1 .*CancelledError in rule 3 .*Shout\.on_cancel"
        with pytest.raises(ZeroDivisionError, match=text):
            machine.do(lambda: 1 / 0)


def test_a_stall_does_not_explain_a_rule_that_can_never_finish():
    async def wait_without_timeout():
        await asyncio.sleep(0)
        await asyncio.Event().wait()

    with example_of(Shout) as machine:
        machine.stall_loop(1, 7)
        with pytest.raises(Deadlock):
            machine.do(wait_without_timeout)


# Cancellation


def test_each_await_of_a_rule_can_be_cancelled_and_the_model_learns_of_it():
    async def steps():
        for number in range(3):
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError:
                events.append(number)
                raise
        return "done"

    async def on_cancel(self):
        await self.ask(b"a\n")
        events.append(f"on_cancel, cancelling {asyncio.current_task().cancelling()}")

    with example_of(shouting(on_cancel=on_cancel)) as machine:
        for iteration in 1, 2, 3:
            events = []
            machine.cancel_rule(iteration)
            assert machine.do(steps) is None
            assert events == [iteration - 1, "on_cancel, cancelling 0"]

        machine.cancel_rule(4)  # the rule has ended by then
        assert [machine.do(steps), machine.do(steps)] == ["done", "done"]


def test_a_cancellation_can_come_between_a_result_and_the_waiting_task():
    async def wait():
        future = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(future.set_result, "lost")
        try:
            await future
        except asyncio.CancelledError:
            return future.result()

    with example_of(Shout) as machine:
        machine.cancel_rule(2)
        assert machine.do(wait) == "lost"


def test_a_cancellation_can_come_before_a_reply_and_also_between_the_reply_and_the_waiting_task():
    class Client(asyncio.Protocol):
        def data_received(self, data):
            if not self.reply.done():
                self.reply.set_result(data)

    async def ask():
        client.reply = asyncio.get_running_loop().create_future()
        transport.write(b"a\n")
        try:
            await client.reply
        except asyncio.CancelledError:
            return "before the reply" if client.reply.cancelled() else "after the reply"
        return "not cancelled"

    def connect():
        return asyncio.get_event_loop().create_connection(Client, machine.address, machine.port)

    outcomes = []
    with example_of(Shout) as machine:
        transport, client = machine.do(connect)
        for iteration in range(1, 12):
            machine.cancel_rule(iteration)
            outcomes.append(machine.do(ask))
        machine.do(transport.close)
    assert list(dict.fromkeys(outcomes)) == ["before the reply", "after the reply", "not cancelled"]


def test_a_cancellation_leaves_a_task_group_that_spans_rules_alone():
    async def begin():
        group = await stack.enter_async_context(asyncio.TaskGroup())
        return group.create_task(asyncio.sleep(5, "done"))

    stack = contextlib.AsyncExitStack()
    with example_of(Shout) as machine:
        task = machine.do(begin)
        machine.cancel_rule(1)
        machine.do(lambda: asyncio.sleep(1))
        machine.do(stack.aclose)
        assert task.result() == "done"


def test_a_blocking_rule_is_not_cancelled_and_does_not_pass_the_cancellation_on():
    with example_of(shouting(on_cancel=lambda self: pytest.fail("cancelled"))) as machine:
        machine.cancel_rule(1)
        machine.ask_blocking(b"a\n")
        machine.ask(b"a\n")


def test_a_cancelled_rule_adds_nothing_to_its_bundle():
    class Machine(NetworkMachine):
        server, faults = serve, ["cancel"]
        numbers = Bundle("numbers")

        @rule(target=numbers)
        async def make(self):
            for _ in range(10):
                await asyncio.sleep(0)
            return 1

        @rule(number=numbers)
        def use(self, number):
            assert number == 1

        def on_cancel(self):
            cancelled.append(True)

    cancelled = []
    assert smallest_failure(Machine, max_examples=30, stateful_step_count=10) == (None, [])
    assert cancelled


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda: shouting(finds_races=True, stalls_s=[])(), "`stalls_s` needs finite numbers"),
        (lambda: shouting(finds_races=True, cancel_rule=rule()(lambda self: None))(), "rename your method"),
        (lambda: NetworkMachine.cancel_rule(None, 0), "iteration=0"),
        (lambda: NetworkMachine.cancel_rule(None, 1, "first"), "call='first'"),
        (lambda: NetworkMachine.stall_loop(None, 1, -1), "seconds=-1"),
    ],
)
def test_a_mistake_is_named(mistake, text):
    with pytest.raises(FuzzError, match=text):
        mistake()


# Concurrent calls


async def fail_after(seconds, error):
    await asyncio.sleep(seconds)
    raise error


def test_together_returns_the_results_in_order_and_raises_only_when_all_calls_have_ended():
    with example_of(Shout) as machine:
        assert machine.do(machine.together) == []
        assert machine.do(lambda: machine.together(asyncio.sleep(2, "a"), asyncio.sleep(1, "b"))) == [
            "a",
            "b",
        ]
        with pytest.raises(TimeoutError):
            machine.do(lambda: machine.together(fail_after(1, TimeoutError()), asyncio.sleep(3)))
        assert machine.now == pytest.approx(5, abs=0.1)


def test_a_single_call_is_cancelled_before_it_starts_while_it_waits_and_just_after_it_was_woken():
    async def call(index):
        woken = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_later(1, lambda: woken.done() or woken.set_result(None))
        try:
            await woken
        except asyncio.CancelledError:
            events.append("waiting" if woken.cancelled() else "woken")
            raise
        events.append(index)

    outcomes = []
    with example_of(shouting(on_cancel=lambda self: events.append("on_cancel"))) as machine:
        for iteration in 1, 2, 3, 4:
            events = []
            machine.cancel_rule(iteration, call=3)
            machine.do(lambda: machine.together(call(0), call(1)))
            outcomes.append(set(events))
    assert outcomes == [{0, "on_cancel"}, {0, "waiting", "on_cancel"}, {0, "woken", "on_cancel"}, {0, 1}]


@pytest.mark.parametrize("fault", ["cancel_rule(2, call=0)", "cancel_rule(3)", "stall_loop(3, 7)"])
def test_an_interruption_does_not_hide_the_failure_of_another_call(fault):
    async def fail_anyway():
        try:
            await asyncio.sleep(20)
        finally:
            raise KeyError("bug")

    with example_of(Shout) as machine:
        exec(f"machine.{fault}")
        with pytest.raises(KeyError, match="bug"):
            machine.do(lambda: machine.together(fail_after(5, TimeoutError()), fail_anyway()))


def test_a_cancellation_that_spreads_to_another_call_is_a_failure():
    async def share_a_future():
        async def wait():
            await shared

        shared = asyncio.get_running_loop().create_future()
        await machine.together(wait(), wait())

    with example_of(Shout) as machine:
        machine.cancel_rule(2, call=0)
        with pytest.raises(AssertionError, match="nobody has cancelled that call"):
            machine.do(share_a_future)


def test_hypothesis_finds_a_wake_up_that_a_pool_loses():
    class Machine(NetworkMachine):
        server, faults = serve, ["cancel"]

        @initialize()
        def create_pool(self):
            self.is_busy, self.waiters = False, []

        async def use_pool(self):
            if self.is_busy:
                self.waiters.append(asyncio.get_running_loop().create_future())
                await self.waiters[-1]  # if it is cancelled after its wake-up, it wakes no other call
            self.is_busy = True
            try:
                await asyncio.sleep(1)
            finally:
                self.is_busy = False
                if waiting := [each for each in self.waiters if not each.done()]:
                    waiting[0].set_result(None)

        @rule(count=st.integers(1, 3))
        async def call_together(self, count):
            await self.together(*(self.use_pool() for _ in range(count)))

    error, steps = smallest_failure(Machine, derandomize=True)
    assert isinstance(error, Deadlock)
    assert steps == ["create_pool()", "cancel_rule(call=1, iteration=3)", "call_together(count=3)"]


# Which calls may fail


def caused_by(cause, error):
    error.__cause__ = cause
    return error


def while_handling(context, error):
    error.__context__ = context
    return error


def raised_by(clause):
    """Return the error of a library whose `except` clause for a timeout has this statement."""
    with pytest.raises((RuntimeError, ValueError)) as raised:
        exec(f"try:\n    raise TimeoutError\nexcept TimeoutError:\n    {clause}")
    return raised.value


@pytest.mark.parametrize(
    ("error", "is_excused"),
    [
        (ConnectionResetError(), True),
        (TimeoutError(), True),
        (type("TransportError", (Exception,), {})(), True),
        (caused_by(EOFError(), RuntimeError()), True),
        (while_handling(IndexError(), EOFError()), True),
        (AttributeError("the connection was closed"), False),
        (ValueError(), False),
        (caused_by(AttributeError(), ConnectionError()), False),
        (while_handling(AttributeError(), ConnectionError()), False),
        (while_handling(ConnectionResetError(), RuntimeError()), False),
        (ConnectionError(TypeError()), False),
        (type("ReadTimeout", (Exception,), {})(), True),
        (OSError(RuntimeError("broken", ConnectionResetError())), True),  # as in requests
        (raised_by("raise RuntimeError('no reply')"), True),
        (raised_by("int('a')"), False),
        (RuntimeError("connection is closed"), True),
        (caused_by(ValueError(), RuntimeError("connection is closed")), False),
        (RuntimeError("504 Gateway Timeout"), False),
        (ValueError("unexpected EOF"), False),
    ],
)
@pytest.mark.parametrize("fault", ["reset_connections(0)", "begin_outage('reply')"])
def test_a_fault_excuses_only_errors_of_connections_and_timeouts(fault, error, is_excused):
    with example_of(Shout) as machine:
        exec(f"machine.{fault}")
        assert machine.do(lambda: machine.excuse_failure(error)) == is_excused


@pytest.mark.parametrize("fault", ["reset_connections(0)", "begin_outage('reply')"])
def test_a_fault_does_not_excuse_a_failure_after_a_bug_that_the_client_has_logged(fault):
    def call():
        try:
            json.no_such_name()
        except Exception:
            logging.warning("the reader has failed", exc_info=True)
        return machine.excuse_failure(error)

    error = ConnectionError()
    with example_of(Shout) as machine:
        exec(f"machine.{fault}")
        assert not machine.do(call)
    assert "no_such_name" in error.__notes__[0]


def test_a_bug_that_a_client_library_catches_and_logs_fails_the_example():
    def call():
        future = concurrent.futures.Future()
        future.add_done_callback(lambda done: done.no_such_name)
        future.set_result(None)

    with example_of(Shout) as machine, pytest.raises(AttributeError, match="no_such_name"):
        machine.do(call)


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("line", [b"crash\n", b"quiet\n"])
@function_or_service
def test_a_reset_does_not_excuse_a_failure_on_another_connection(server, line, is_new):
    async def fails():
        with pytest.raises((EOFError, TimeoutError)) as raised:
            await ask(line)
        return machine.excuse_failure(raised.value)

    async def ask(line):
        machine.streams = machine.streams or await asyncio.open_connection(machine.address, machine.port)
        machine.streams[1].write(line)
        await asyncio.wait_for(machine.streams[0].readuntil(), 5)

    def use_old_connection():
        with socket.create_connection((machine.address, machine.port)) as other:
            other.sendall(b"a\n")
            other.recv(9)
        with pytest.raises(ConnectionError) as raised:
            machine.ask_blocking(b"a\n")
        return machine.excuse_failure(raised.value)

    with example_of(shouting(may_raise=KeyError, **SERVERS[server])) as machine:
        machine.reset_connections(0)
        if not is_new:
            machine.ask(b"a\n")
        assert not machine.do(fails)
        assert machine.do(use_old_connection)


@function_or_service
def test_a_reset_excuses_one_failure_for_each_connection_that_it_has_ended(server):
    def is_excused():
        return machine.excuse_failure(ConnectionResetError())

    with example_of(shouting(**SERVERS[server])) as machine:
        machine.ask(b"a\n")  # now there are two connections
        machine.reset_connections(0)
        assert [machine.do(is_excused) for _ in range(3)] == [True, True, False]

        machine.reset_connections(0)  # it hits nothing
        assert not machine.do(is_excused)


def test_a_reset_excuses_nothing_for_a_connection_that_the_client_has_aborted():
    async def abort():
        reader, writer = await asyncio.open_connection(machine.address, machine.port)
        for _ in range(20):  # the server acknowledges the first segments of a connection at once
            writer.write(b"a\n")
            await reader.readline()
        writer.write(b"quiet\n")
        writer.transport.abort()

    with example_of(Shout) as machine:
        machine.do(machine.sock.close)
        machine.do(abort)
        machine.reset_connections(0)
        assert not machine.do(lambda: machine.excuse_failure(ConnectionResetError()))


def test_a_reset_excuses_its_call_although_the_server_has_closed_the_connection_of_another_call():
    async def answer_once(reader, writer):
        with contextlib.closing(writer):
            writer.write(await reader.readline())

    async def call_twice():
        reader, writer = await asyncio.open_connection(machine.address, machine.port)
        writer.write(b"a\n")
        assert await reader.read() == b"a\n"
        writer.close()

        reader, writer = await asyncio.open_connection(machine.address, machine.port)
        machine._example.faults.reset_connections()
        with pytest.raises(ConnectionResetError) as raised:
            await reader.read()
        return machine.excuse_failure(raised.value)

    with example_of(shouting(server=answer_once, tcp=7)) as machine:
        assert machine.do(call_twice)


def test_a_failure_in_an_outage_leaves_the_excuse_for_a_connection_that_was_reset():
    def is_excused():
        return machine.excuse_failure(TimeoutError())

    with example_of(Shout) as machine:
        machine.reset_connections(0)
        machine.begin_outage("reply")
        assert [machine.do(is_excused) for _ in range(3)] == [True, True, False]


def test_concurrent_calls_on_one_broken_connection_are_all_excused():
    def excuse_three():
        return [machine.excuse_failure(EOFError()) for _ in range(3)]

    with example_of(Shout) as machine:
        machine.reset_connections(0)
        assert machine.do(excuse_three) == [True, True, True]
        assert machine.do(excuse_three) == [False, False, False]


def test_an_outage_excuses_its_own_rule_and_a_connection_that_has_timed_out_in_it():
    def is_excused():
        return machine.excuse_failure(TimeoutError())

    async def keepalive_gives_up():
        machine.streams[1].close()

    with example_of(Shout) as machine:
        machine.begin_outage("reply")
        assert [machine.do(is_excused), machine.do(is_excused)] == [True, False]

        machine.ask(b"a\n")
        machine.begin_outage("reply")
        machine.do(keepalive_gives_up)
        assert [machine.do(is_excused), machine.do(is_excused)] == [True, False]


# Leaks


async def forget_stream(machine):
    async def in_a_task():
        return await asyncio.open_connection(machine.address, machine.port)

    machine.kept = await asyncio.create_task(in_a_task())


def forget_socket(machine):
    machine.kept = socket.create_connection((machine.address, machine.port))


async def forget_task(machine):
    machine.kept = asyncio.create_task(asyncio.Event().wait())


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@function_or_service
@pytest.mark.parametrize(
    ("forget", "what"),
    [(forget_stream, "a connection to"), (forget_socket, "a connection to"), (forget_task, "Event.wait")],
)
def test_a_leak_of_a_client_fails_the_example_and_says_where_it_was_created(forget, what, server):
    machine = shouting(**SERVERS[server])()
    machine.do(lambda: forget(machine))
    with pytest.raises(AssertionError, match="the clients still have") as raised:
        machine.teardown()
    assert str(raised.value).count(what) == 1
    assert f'File "{__file__}"' in str(raised.value)
    assert f"in {forget.__name__}" in str(raised.value)
    assert "pytest" not in str(raised.value).replace(__file__, "")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize(
    "attributes",
    [
        {"teardown": NetworkMachine.teardown},
        {"checks_leaks": False},
        {"finds_races": True, "checks_leaks": False},
    ],
)
def test_leaks_are_not_checked_without_a_teardown_or_if_that_is_turned_off(attributes):
    with example_of(shouting(**attributes)) as machine:
        machine.do(lambda: forget_task(machine))


@pytest.mark.parametrize("server", SERVERS)
def test_a_model_that_closes_its_clients_has_no_leak(server):
    async def finish_soon():
        machine.kept = asyncio.create_task(asyncio.sleep(3))

    with example_of(shouting(checks_leaks=True, **SERVERS[server])) as machine:
        machine.ask(b"a\n")
        machine.do(finish_soon)


def test_a_task_of_setup_on_a_clients_host_is_no_leak():
    def setup_network(self, network):
        self.task = network.pod("blue").create_task(asyncio.sleep(10**6))

    kind = shouting(checks_leaks=True, vpcs=["blue"], setup_network=setup_network, **SERVERS["service"])
    with example_of(kind) as machine:
        machine.ask(b"a\n")


@pytest.mark.parametrize("vpcs", [(), ("blue",)])
@pytest.mark.parametrize(("idle_s", "is_leak"), [(600, False), (10**6, True)])
def test_a_server_must_release_a_connection_that_its_client_has_closed(idle_s, is_leak, vpcs):
    async def lingers(reader, writer):
        with contextlib.closing(writer):
            await asyncio.sleep(idle_s)

    async def start():
        await (await asyncio.start_server(lingers, port=7)).serve_forever()

    machine = shouting(server=start, vpcs=vpcs, finds_races=True)()
    if is_leak:
        with pytest.raises(
            AssertionError, match=r"(?s)server still has.*CLOSE_WAIT.*in __init__.*in lingers"
        ):
            machine.teardown()
    else:
        machine.teardown()


def test_a_connection_whose_reset_an_outage_has_lost_is_no_leak_of_the_server():
    def abort():
        machine.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        machine.sock.close()

    with example_of(shouting(checks_leaks=True)) as machine:
        machine.begin_outage("request")
        machine.do(abort)


def test_hypothesis_finds_a_connection_that_a_cancelled_handshake_leaks():
    class Machine(NetworkMachine):
        server, tcp, faults, finds_races = shout, 7, (), True
        streams = None

        @rule()
        async def log_in(self):
            reader, writer = streams = await asyncio.open_connection(self.address, self.port)
            self.streams = streams, self.streams  # a pool keeps them
            writer.write(b"hello\n")
            await reader.readline()
            writer.close()

    error, steps = smallest_failure(Machine, stateful_step_count=3)
    assert "in log_in" in str(error)
    assert [step.partition("(")[0] for step in steps] == ["cancel_rule", "log_in"]
