"""When a new process of a worker is started, and when it replaces the one that serves."""

import asyncio
import functools
import inspect
import logging
import signal
from unittest.mock import Mock

import pytest

from juneau.node.address_table import AssignmentError
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.services.packages import BUILT_IN
from juneau.services.secret_files import NO_KEYS
from juneau.testing.network import Network
from juneau.worker_protocol.worker_metrics import Resource, Usage
from tests.node.workers.fake_processes import Rig, port_in

BLUE, GREEN = 2, 3


def with_rig(**options):
    """Run an async test in virtual time. Its first argument is a `Rig` with these options."""

    def decorate(test):
        @functools.wraps(test)
        def run(monkeypatch, **arguments):
            async def main():
                rig = Rig(monkeypatch, **options)
                await test(rig, **arguments)
                await rig.worker.stop()

            with Network() as net:
                net.run(main(), timeout=600)

        rig, *others = inspect.signature(test).parameters.values()
        run.__signature__ = inspect.Signature([rig.replace(name="monkeypatch"), *others])
        return run

    return decorate


async def reload(rig, old):
    """Report a changed source file, and return the process that is started for it."""
    old.report(is_outdated=True)
    await asyncio.sleep(0.5)
    assert rig.processes[-1] is not old
    return rig.processes[-1]


# The first process


@with_rig()
async def test_the_first_process_serves_once_it_is_ready_and_the_worker_may(rig):
    rig.worker.start()
    await asyncio.sleep(1)
    [process] = rig.processes
    process.become_ready(BLUE)
    await asyncio.sleep(5)
    assert rig.worker.serving is None
    assert not (await rig.health()).is_serving

    await rig.worker.serve()
    assert rig.worker.serving is process
    assert process.was_told("serve")
    rig.assignments.move_to.assert_called_once_with(process.tap_ifindex)
    rig.assignments.assign.assert_called_once_with(port_in(BLUE))


@with_rig()
async def test_a_refused_port_is_counted_and_forgotten_unless_it_waits(rig):
    process = await rig.serve_first()
    rig.assignments.assign.side_effect = AssignmentError("taken")
    for is_waiting in True, False:
        rig.assignments.is_waiting.return_value = is_waiting
        process.requests = {port_in(BLUE): None}
        rig.worker.on_request(process, port_in(BLUE))
        assert bool(process.requests) == is_waiting
    assert rig.worker.counters["worker.refused_addresses"] == 2


# Restarts


@pytest.mark.parametrize("error", [OSError(12, "no memory"), KeyError("a bug")])
@with_rig()
async def test_any_error_of_a_launch_is_tried_again_with_a_backoff(rig, error):
    rig.start_error = error
    rig.worker.start()
    await asyncio.sleep(2)
    assert rig.started_at == [0, 0, 0.1, 0.3, 0.7, 1.5]
    assert rig.worker.problem == f"worker shop failed: {error!r} before its services ran (see the log)"

    rig.start_error = None
    await asyncio.sleep(2)
    rig.processes[0].become_ready()
    await rig.worker.serve()
    assert rig.worker.problem == ""


@with_rig()
async def test_the_backoff_ends_after_a_process_has_served_for_10_s(rig):
    await rig.serve_first()
    delays = []
    for serves_s in 1, 1, 1, 11, 1:
        await asyncio.sleep(serves_s)
        rig.processes[-1].exit(1)
        count, ended = len(rig.processes), asyncio.get_running_loop().time()
        while len(rig.processes) == count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        delays.append(round(asyncio.get_running_loop().time() - ended, 1))
        rig.processes[-1].become_ready()
    assert delays == [0, 0.1, 0.2, 0, 0.1]
    assert rig.worker.counters["worker.restarts"] == 5


@pytest.mark.parametrize(
    ("status", "facts", "logged", "counter"),
    [
        (3, {}, "ended with status 3", None),
        (None, {}, "ended", None),
        (-signal.SIGSEGV, {}, "was ended by signal 11", None),
        (-signal.SIGKILL, {"cgroup": Mock(has_oom_killed=False)}, "was ended by signal 9", None),
        (-signal.SIGKILL, {"cgroup": Mock(has_oom_killed=True)}, "was OOM-killed", "worker.out_of_memory"),
        (
            -signal.SIGKILL,
            {"cgroup": Mock(has_oom_killed=True), "was_killed_as_blocked": True},
            "was ended by signal 9",
            None,
        ),
        (
            -signal.SIGKILL,
            {"was_killed_as_blocked": True, "may_block_to_start": True},
            "blocked its event loop beyond start_timeout_s",
            None,
        ),
        (
            1,
            {"usage": {Resource.FILES: Usage(Resource.FILES, 99, 100)}},
            "ended with status 1, with 99 ",
            None,
        ),
    ],
)
@with_rig()
async def test_the_log_says_how_a_process_has_ended(rig, caplog, status, facts, logged, counter):
    process = await rig.serve_first()
    vars(process).update(facts)
    process.exit(status)
    await asyncio.sleep(0.01)
    assert f"worker shop {logged}" in caplog.text
    assert set(+rig.worker.counters) == {"worker.restarts", counter} - {None}
    assert ("during its start" in rig.worker.problem) == process.may_block_to_start


@pytest.mark.parametrize("resource", Resource)
@with_rig(reload=True)
async def test_a_process_at_its_limit_is_stopped_before_the_next_one_starts(rig, caplog, resource):
    process = await rig.serve_first()
    process.report(exhausted=Usage(resource, 100, 100))
    await asyncio.sleep(0.01)
    assert process.ended.done()
    assert len(rig.processes) == 2
    assert rig.worker.counters[f"worker.out_of_{resource.name.lower()}"] == 1
    assert "stayed at its limit" in caplog.text


@with_rig(has_network=False)
async def test_a_process_without_a_network_is_replaced_once_there_is_one(rig):
    first = await rig.serve_first()
    rig.worker.enable_network()
    await asyncio.sleep(0.01)
    assert rig.worker.serving is first
    assert rig.processes[1].has_network
    assert rig.worker.counters["worker.restarts"] == 0


@with_rig()
async def test_after_a_crash_the_clients_of_each_port_are_reset_once_its_service_has_started(rig):
    (await rig.serve_first(BLUE, GREEN)).exit(1)
    await asyncio.sleep(0.1)
    wake_clients = rig.context.plane.wake_clients
    new = rig.processes[1]
    new.report_start(BLUE, "")
    new.report_start(GREEN, "")
    new.become_ready()

    for vpc_id in BLUE, GREEN:
        await asyncio.sleep(10)
        wake_clients.reset_mock()
        rig.assignments.specs.append(port_in(vpc_id))
        new.report_start(vpc_id, None)
        await asyncio.sleep(2)
        assert [port for call in wake_clients.call_args_list for port in call.args[0]] == [port_in(vpc_id)]


# Replacing a process that serves


@with_rig()
async def test_a_changed_source_file_replaces_nothing_without_reload(rig):
    (await rig.serve_first()).report(is_outdated=True)
    await asyncio.sleep(5)
    assert len(rig.processes) == 1


@with_rig(package=BUILT_IN)
async def test_a_drain_sees_the_handlers_of_the_built_in_services_too(rig):
    process = await rig.serve_first(BLUE)
    process.answers["work"] = [["dns", 7]]
    assert await rig.worker.accepted_work() == {("dns", "7")}


@with_rig(reload=True)
async def test_a_successor_serves_after_a_trial_of_1_s_and_the_old_process_drains(rig):
    old = await rig.serve_first(BLUE)
    old.answers["oldest"] = old.answers["conns"] = [{"finished": False}]
    new = await reload(rig, old)
    new.become_ready(BLUE)
    await asyncio.sleep(0.9)
    assert rig.worker.serving is old

    await asyncio.sleep(0.2)
    assert rig.worker.serving is new
    assert old.was_told("drain")
    rig.assignments.reset_mock()
    rig.worker.on_request(old, port_in(GREEN))
    assert rig.assignments.method_calls == []  # only the serving process changes the maps

    await asyncio.sleep(19)
    assert not old.ended.done()
    await asyncio.sleep(1)
    assert old.ended.done()
    old.tap.close.assert_called_once()
    assert (rig.worker.serving, len(rig.processes)) == (new, 2)


@pytest.mark.parametrize(("error", "problem"), [("", ""), ("no database", "no database")])
@with_rig(reload=True)
async def test_a_successor_waits_until_it_runs_wherever_the_old_process_works(rig, caplog, error, problem):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    new.report_start(GREEN, "broken in both versions")
    new.report_start(BLUE, error)
    new.become_ready()
    await asyncio.sleep(60)
    assert rig.worker.serving is old
    assert rig.worker.regression == problem
    assert caplog.text.count("the previous version still serves") == bool(problem)

    new.report_start(BLUE, None)
    await asyncio.sleep(1.5)
    assert rig.worker.serving is new


@pytest.mark.parametrize("fault", ["fails", "starts again", "exits"])
@with_rig(reload=True)
async def test_a_fault_during_the_trial_keeps_the_old_process(rig, fault):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    new.become_ready(BLUE)
    await asyncio.sleep(0.5)
    if fault == "exits":
        new.exit(1)
    else:
        new.report_start(BLUE, "no database" if fault == "fails" else "")
    await asyncio.sleep(10)
    assert rig.worker.serving is old
    assert not old.was_told("drain")


@with_rig(reload=True)
async def test_a_successor_serves_at_once_if_the_old_process_has_exited(rig):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    new.report_start(BLUE, "no database")
    new.become_ready()
    old.exit(1)
    new.report()
    assert rig.worker.serving is new
    await asyncio.sleep(5)
    rig.assignments.move_to.assert_called_with(new.tap_ifindex)
    assert rig.assignments.move_to.call_count == 2
    assert not new.was_told("drain")


@with_rig(reload=True)
async def test_a_successor_that_cannot_load_is_no_problem_of_the_serving_process(rig):
    old = await rig.serve_first(BLUE)
    (await reload(rig, old)).report(problem="SyntaxError")
    assert rig.worker.problem == "worker shop: SyntaxError"
    health = await rig.health()
    assert (health.is_serving, health.problem) == (True, "")

    del old.answers["status"]
    assert (await rig.health()).problem == "it is blocked"


@with_rig(reload=True)
async def test_a_release_keeps_only_the_serving_process(rig):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    await rig.worker.release()
    await asyncio.sleep(5)
    assert (old.ended.done(), new.ended.done(), len(rig.processes)) == (False, True, 2)
    assert rig.worker.pass_on() is old
    assert rig.worker.serving is None


# Secrets


@with_rig(reloads_on_secret=True)
async def test_a_new_secret_starts_a_successor_once_it_is_stable_and_no_process_drains(rig):
    first = await rig.serve_first(BLUE)
    first.answers["oldest"] = [{"finished": False}]
    for number in range(5):
        rig.secret = b"%d" % number
        await asyncio.sleep(2)
    assert len(rig.processes) == 1

    await asyncio.sleep(2)
    rig.processes[1].become_ready(BLUE)
    await asyncio.sleep(2)
    assert rig.worker.serving is rig.processes[1]

    rig.secret = b"newest"
    await asyncio.sleep(15)
    assert len(rig.processes) == 2
    await asyncio.sleep(10)
    assert rig.processes[2].secret_digest == b"newest"
    assert (rig.worker.counters["worker.new_secret"], rig.worker.counters["worker.restarts"]) == (2, 0)


@with_rig(reloads_on_secret=True)
async def test_a_successor_whose_secret_has_changed_again_never_serves(rig):
    first = await rig.serve_first(BLUE)
    rig.secret = b"second"
    await asyncio.sleep(5)
    rig.secret = b"third"
    rig.processes[1].become_ready(BLUE)
    await asyncio.sleep(5)
    assert rig.worker.serving is first
    assert rig.processes[1].ended.done()
    assert rig.processes[2].secret_digest == b"third"


@with_rig(reloads_on_secret=True)
async def test_a_successor_that_fails_with_the_new_secret_is_reported(rig):
    await rig.serve_first(BLUE)
    rig.secret = b"wrong"
    await asyncio.sleep(5)
    rig.processes[1].report_start(BLUE, "wrong password")
    await asyncio.sleep(6)
    assert (await rig.health()).reload_problem == "wrong password"
    assert rig.worker.counters["worker.reload_failed"] == 3


@with_rig(reloads_on_secret=True)
async def test_no_process_starts_while_the_secret_is_deleted(rig, caplog):
    caplog.set_level(logging.ERROR)
    first = await rig.serve_first(BLUE)
    rig.secret = NO_KEYS
    await asyncio.sleep(20)
    assert rig.worker.serving is first
    assert (await rig.health()).reload_problem == "the Secret is deleted or empty (create it again)"
    assert caplog.text.count("no new process is started") == 1

    first.exit(1)
    await asyncio.sleep(20)
    assert len(rig.processes) == 1
    assert "the Secret is deleted" in rig.worker.problem

    rig.secret = b"restored"
    await asyncio.sleep(3)
    assert rig.processes[1].secret_digest == b"restored"


# Counters


@pytest.mark.parametrize("answer", [None, [["too short"]], [7], [["plane", 0, 0, "", {"a": "text"}]]])
@with_rig()
async def test_counters_outlast_a_silent_or_malformed_answer_and_the_process(rig, answer):
    process = await rig.serve_first()
    process.answers["counters"] = [["plane", 0, 0, "", {"rx.frames": 7}]]
    counted = await rig.counters()
    assert list(counted.values()) == [{"rx.frames": 7}]

    process.answers["counters"] = answer
    if answer is None:
        del process.answers["counters"]
    assert await rig.counters() == counted
    process.exit(1)
    assert await rig.counters() == counted


# Processes that do not answer


@with_rig()
async def test_a_new_pod_waits_2_s_for_a_lagging_worker_and_the_next_pod_does_not(rig):
    process = await rig.serve_first(BLUE)
    process.channel.has_applied.return_value = False
    clock = asyncio.get_running_loop().time
    waits_s = []
    for _ in range(2):
        began = clock()
        await rig.worker.wait_applied(BLUE)
        waits_s.append(round(clock() - began))
    assert waits_s == [2, 0]


@with_rig()
async def test_a_process_that_blocks_in_a_start_is_reported_as_starting(rig):
    process = await rig.serve_first(BLUE)
    process.may_block_to_start = True
    del process.answers["status"]
    with pytest.raises(NoAnswer, match="worker shop is still starting shop"):
        await rig.worker.diagnostics.ask("status")


@pytest.mark.parametrize("is_released", [False, True])
@with_rig(reload=True)
async def test_a_draining_process_that_does_not_answer_is_stopped_with_a_warning(rig, caplog, is_released):
    old = await rig.serve_first(BLUE)
    old.answers.clear()
    (await reload(rig, old)).become_ready(BLUE)
    await asyncio.sleep(10)
    if is_released:
        await rig.worker.release()
    await asyncio.sleep(12)
    assert old.ended.done()
    assert ("its drain ends early" if is_released else "the drain cuts any connections") in caplog.text


@pytest.mark.parametrize("cause", ["network", "secret"])
@with_rig(has_network=False, reloads_on_secret=True)
async def test_a_new_network_or_secret_keeps_the_report_of_a_failed_start(rig, cause):
    first = await rig.serve_first(BLUE)
    first.may_block_to_start = True
    first.exit(1)
    await asyncio.sleep(1)
    rig.processes[1].become_ready(BLUE)
    if cause == "network":
        rig.worker.enable_network()
    else:
        rig.secret = b"second"
    await asyncio.sleep(5)

    assert len(rig.processes) == 3
    rig.processes[1].may_block_to_start = True
    assert "ended with status 1 during its start" in rig.worker.diagnostics.unfinished_start
