"""When a new process of a worker is started, and when it replaces the one that serves."""

import asyncio
import logging
import signal
from unittest.mock import Mock

import pytest

from juneau.node.address_table import AssignmentError
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.services.secret_files import NO_KEYS
from juneau.worker_protocol.attachment import ProcessStatus
from juneau.worker_protocol.worker_metrics import Resource, Usage, counter_row
from tests.node.workers.fake_processes import BLUE, GREEN, SETTINGS, port_in, with_rig

PLANE = "plane", 0, 0, ""


async def reload(rig, old):
    """Report a changed source file, and return the process that is started for it."""
    old.note("outdated")
    await asyncio.sleep(0.5)
    assert rig.processes[-1] is not old
    return rig.processes[-1]


# The first process


@with_rig()
async def test_the_first_process_serves_once_it_is_ready_and_the_worker_may(rig):
    rig.start_launcher()
    await asyncio.sleep(1)
    [process] = rig.processes
    process.become_ready(BLUE)
    await asyncio.sleep(5)
    assert rig.serving is None
    assert not (await rig.health()).is_serving

    rig.begin_serving()
    await asyncio.sleep(0.01)
    assert rig.serving is process
    assert process.was_told("serve")
    rig.assignments.move_to.assert_called_once_with(process.tap_ifindex)
    rig.assignments.assign.assert_called_once_with(port_in(BLUE))


@with_rig()
async def test_a_refused_port_is_counted_and_forgotten_unless_it_waits(rig):
    process = await rig.serve_first()
    rig.assignments.assign.side_effect = AssignmentError("taken")
    for is_waiting in True, False:
        rig.assignments.is_waiting.return_value = is_waiting
        process.channel.report(("port", port_in(BLUE), True))
        assert bool(rig.worker.serving.requests) == is_waiting
    assert rig.worker.counters["worker.refused_addresses"] == 2


# Restarts


@pytest.mark.parametrize("error", [OSError(12, "no memory"), KeyError("a bug")])
@with_rig()
async def test_any_error_of_a_launch_is_tried_again_with_a_backoff(rig, error):
    rig.start_error = error
    rig.start_launcher()
    await asyncio.sleep(2)
    assert rig.started_at == [0, 0, 0.1, 0.3, 0.7, 1.5]
    assert rig.worker.problem == f"worker shop failed: {error!r} before its services ran (see the log)"

    rig.start_error = None
    await asyncio.sleep(2)
    rig.processes[0].become_ready()
    rig.begin_serving()
    await asyncio.sleep(0.01)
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
            {"cgroup": Mock(has_oom_killed=True), "_was_killed_as_blocked": True},
            "was ended by signal 9",
            None,
        ),
        (
            -signal.SIGKILL,
            {
                "_was_killed_as_blocked": True,
                "status": ProcessStatus(has_served=True, may_block_to_start=True),
            },
            "blocked its event loop beyond start_timeout_s",
            None,
        ),
        (
            1,
            {"status": ProcessStatus(has_served=True, usage=(Usage(Resource.FILES, 99, 100),))},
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
    assert ("during its start" in rig.worker.problem) == process.status.may_block_to_start


@pytest.mark.parametrize("resource", Resource)
@with_rig(reload=True)
async def test_a_process_at_its_limit_is_stopped_before_the_next_one_starts(rig, caplog, resource):
    process = await rig.serve_first()
    process.note("exhausted", Usage(resource, 100, 100))
    await asyncio.sleep(0.01)
    assert process.ended.done()
    assert len(rig.processes) == 2
    assert rig.worker.counters[f"worker.out_of_{resource.name.lower()}"] == 1
    assert "stayed at its limit" in caplog.text


@with_rig()
async def test_no_process_is_attached_before_the_egress_rules_exist(rig):
    rig.worker.has_egress_rules = False
    rig.start_launcher()
    await asyncio.sleep(1)
    assert rig.processes == []
    assert "refused by the node daemon (the node cannot write the egress rules" in rig.worker.problem

    rig.worker.has_egress_rules = True
    await asyncio.sleep(2)
    assert len(rig.processes) == 1


@pytest.mark.parametrize(
    ("start_s", "iterations_later", "expected"),
    [
        (0.5, 0, ["move_to"]),
        (1.5, 0, ["pause", "move_to"]),
        # The outage's timeout of 1 s takes some iterations of the event loop to reach the task that waits.
        *((1.0, iterations, None) for iterations in range(8)),
    ],
)
@with_rig()
async def test_connections_are_refused_only_until_a_successor_serves(
    rig, start_s, iterations_later, expected
):
    first = await rig.serve_first(BLUE)
    rig.assignments.reset_mock()
    first.exit(1)
    await asyncio.sleep(start_s)
    for _ in range(iterations_later):
        await asyncio.sleep(0)
    rig.processes[1].become_ready(BLUE)
    await asyncio.sleep(5)

    assert rig.processes[1].tap_ifindex == first.tap_ifindex  # which has queued the packets
    calls = [name for name, _, _ in rig.assignments.method_calls if name in ("pause", "move_to")]
    assert calls[-1] == "move_to"
    if expected is not None:
        assert calls == expected


@with_rig(reload=True)
async def test_a_process_on_which_the_daemon_has_hung_up_is_replaced(rig, caplog):
    first = await rig.serve_first(BLUE)
    first.channel.hang_up("it does not read")
    await asyncio.sleep(0.1)
    assert (first.has_exited, len(rig.processes)) == (True, 2)
    assert "worker shop was stopped (it does not read): started again" in caplog.text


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
    (await rig.serve_first()).note("outdated")
    await asyncio.sleep(5)
    assert len(rig.processes) == 1


@with_rig()
async def test_the_drain_of_a_daemon_sees_the_handlers_of_a_process(rig):
    process = await rig.serve_first(BLUE)
    process.answers["work"] = [["dns", 7]]
    assert await rig.worker.accepted_work() == {("dns", "7")}


@with_rig(reload=True)
async def test_a_successor_serves_after_a_trial_of_1_s_and_the_old_process_drains(rig):
    old = await rig.serve_first(BLUE)
    old.has_connections = True
    new = await reload(rig, old)
    new.become_ready(BLUE)
    await asyncio.sleep(0.9)
    assert rig.serving is old

    await asyncio.sleep(0.2)
    assert rig.serving is new
    assert old.was_told("leave")
    rig.assignments.reset_mock()
    old.channel.report(("port", port_in(GREEN), True))
    assert rig.assignments.method_calls == []  # only the serving process changes the maps

    await asyncio.sleep(19)
    assert not old.ended.done()
    await asyncio.sleep(1)
    assert old.ended.done()
    assert rig.closed_fds.count(old.tap_ifindex) == 1
    assert (rig.serving, len(rig.processes)) == (new, 2)


@pytest.mark.parametrize(("error", "problem"), [("", ""), ("no database", "no database")])
@with_rig(reload=True)
async def test_a_successor_waits_until_it_runs_wherever_the_old_process_works(rig, caplog, error, problem):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    new.report_start(GREEN, "broken in both versions")
    new.report_start(BLUE, error)
    new.become_ready()
    await asyncio.sleep(60)
    assert rig.serving is old
    assert rig.regression == problem
    assert caplog.text.count("the previous version still serves") == bool(problem)

    new.report_start(BLUE, None)
    await asyncio.sleep(1.5)
    assert rig.serving is new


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
    assert rig.serving is old
    assert not old.was_told("leave")


@with_rig(reload=True)
async def test_a_successor_serves_at_once_if_the_old_process_has_exited(rig):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    new.report_start(BLUE, "no database")
    new.become_ready()
    old.exit(1)
    await asyncio.sleep(0.01)
    assert rig.serving is new
    await asyncio.sleep(5)
    rig.assignments.move_to.assert_called_with(new.tap_ifindex)
    assert rig.assignments.move_to.call_count == 2
    assert not new.was_told("leave")


@with_rig(reload=True)
async def test_a_successor_that_cannot_load_is_no_problem_of_the_serving_process(rig):
    old = await rig.serve_first(BLUE)
    (await reload(rig, old)).note("problem", "SyntaxError")
    await asyncio.sleep(0.01)
    assert rig.worker.problem == "worker shop: SyntaxError"
    health = await rig.health()
    assert (health.is_serving, health.problem) == (True, "")

    del old.answers["status"]
    assert (await rig.health()).problem == "it is blocked"


# Readiness

NOT_READY = [{"service": "shop", "reason": "no password"}]


@with_rig(reload=True)
async def test_a_successor_that_is_not_ready_waits_while_the_old_process_is_ready(rig, caplog):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    new.answers["unready"] = NOT_READY
    new.become_ready(BLUE)
    await asyncio.sleep(60)
    assert rig.serving is old
    assert rig.regression == "service shop is not ready: no password"
    assert caplog.text.count("no password (the previous version still serves)") == 1

    new.answers["unready"] = []
    await asyncio.sleep(1.5)
    assert rig.serving is new


@with_rig(reload=True)
async def test_a_successor_that_is_no_longer_ready_after_its_trial_does_not_serve(rig):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    new.become_ready(BLUE)
    await asyncio.sleep(0.5)
    new.answers["unready"] = NOT_READY
    await asyncio.sleep(10)
    assert rig.serving is old


@pytest.mark.parametrize("old_is", ["not ready", "blocked", "without that service"])
@with_rig(reload=True)
async def test_a_successor_that_is_not_ready_replaces_a_process_that_is_no_better(rig, old_is):
    old = await rig.serve_first(BLUE)
    new = await reload(rig, old)
    new.answers["unready"] = NOT_READY
    if old_is == "not ready":
        old.answers["unready"] = NOT_READY
    elif old_is == "blocked":
        del old.answers["unready"]
    else:
        new.answers["unready"] = [{"service": "new", "reason": "no password"}]
    new.become_ready(BLUE)
    await asyncio.sleep(1.5)
    assert rig.serving is new


# Several launchers, as in a rollout


@with_rig(drain_s=30)
async def test_a_replaced_version_stands_by_and_drains_only_when_it_is_told_to_exit(rig):
    old = await rig.serve_first(BLUE)
    old.has_connections = True
    new = await rig.start_version(BLUE)
    await asyncio.sleep(100)
    assert rig.serving is new
    assert (old.was_told("replaced"), old.was_told("leave"), old.has_exited) == (True, False, False)

    began = asyncio.get_running_loop().time()
    await rig.launchers[0].drain()
    assert (old.has_exited, round(asyncio.get_running_loop().time() - began)) == (True, 30)
    assert (rig.serving, len(rig.processes)) == (new, 2)


@with_rig()
async def test_the_old_version_serves_again_while_the_new_one_has_crashed(rig):
    old = await rig.serve_first(BLUE)
    new = await rig.start_version(BLUE)
    await asyncio.sleep(2)
    rig.assignments.reset_mock()
    new.exit(1)
    await asyncio.sleep(5)
    assert rig.serving is old
    rig.assignments.pause.assert_not_called()

    rig.processes[-1].become_ready(BLUE)
    await asyncio.sleep(1.5)
    assert rig.serving is rig.processes[-1]


@with_rig()
async def test_an_old_version_that_is_started_again_does_not_take_over(rig):
    old = await rig.serve_first(BLUE)
    new = await rig.start_version(BLUE)
    await asyncio.sleep(2)
    old.exit(1)
    await asyncio.sleep(1)
    rig.processes[-1].become_ready(BLUE)
    await asyncio.sleep(10)
    assert (rig.serving, len(rig.processes)) == (new, 3)


@with_rig(drain_s=20)
async def test_a_new_version_that_is_told_to_exit_gives_the_addresses_back(rig):
    old = await rig.serve_first(BLUE)
    await rig.start_version(BLUE)
    await asyncio.sleep(2)
    draining = asyncio.create_task(rig.launchers[1].drain())
    await asyncio.sleep(0.1)
    assert rig.serving is old
    await draining


@pytest.mark.parametrize(("successor_after_s", "exits_after_s"), [(None, 30), (25, 31), (3, 9)])
@with_rig(drain_s=20)
async def test_a_version_that_is_told_to_exit_serves_until_it_is_replaced(
    rig, successor_after_s, exits_after_s
):
    old = await rig.serve_first(BLUE)
    began = asyncio.get_running_loop().time()
    draining = asyncio.create_task(rig.launchers[0].drain())
    await asyncio.sleep(successor_after_s or 29)
    assert (rig.serving, old.was_told("leave")) == (old, True)
    if successor_after_s:
        await rig.start_version(BLUE)
    await draining
    assert round(asyncio.get_running_loop().time() - began) == exits_after_s


@with_rig()
async def test_clients_are_refused_before_the_first_launcher_and_at_once_after_the_last(rig):
    rig.begin_serving()
    await asyncio.sleep(0.01)
    rig.assignments.pause.assert_called()
    assert not (await rig.health()).is_attached

    await rig.start_version(BLUE)
    rig.assignments.reset_mock()
    await rig.launchers[0].stop()
    await asyncio.sleep(0.01)
    rig.assignments.pause.assert_called()
    assert rig.worker.problem == "worker shop is not attached to this node"


# A new daemon


@pytest.mark.parametrize("away_s", [0, 100])
@with_rig()
async def test_processes_keep_their_roles_and_taps_under_the_next_daemon(rig, away_s):
    old = await rig.serve_first(BLUE)
    new = await rig.start_version(BLUE)
    await asyncio.sleep(2)
    await rig.stop_daemon()
    await asyncio.sleep(away_s)

    rig.start_daemon()
    rig.begin_serving()
    await asyncio.sleep(60)
    assert (rig.serving, old.has_exited, len(rig.processes)) == (new, False, 2)
    rig.assignments.move_to.assert_called_once_with(new.tap_ifindex)
    rig.assignments.pause.assert_not_called()


@with_rig()
async def test_a_crash_without_a_daemon_is_counted_by_the_next_one(rig):
    first = await rig.serve_first(BLUE)
    await rig.stop_daemon()
    first.exit(1)
    await asyncio.sleep(5)

    rig.start_daemon()
    rig.begin_serving()
    await asyncio.sleep(1)
    rig.processes[1].become_ready(BLUE)
    assert rig.serving is rig.processes[1]
    assert rig.worker.counters["worker.restarts"] == 1


@with_rig()
async def test_inherited_addresses_wait_30_s_for_their_process(rig):
    rig.inherited = {BLUE: 77}
    rig.begin_serving()
    await asyncio.sleep(29)
    rig.assignments.pause.assert_not_called()
    await asyncio.sleep(2)
    rig.assignments.pause.assert_called()


@with_rig()
async def test_a_process_that_does_not_attach_is_replaced_only_by_a_version_that_works(rig):
    """A worker of 0.13.0 is such a process."""
    rig.inherited = {BLUE: 77}
    rig.begin_serving()
    rig.start_launcher()
    await asyncio.sleep(0.01)
    [new] = rig.processes
    new.report_start(BLUE, "no database")
    new.become_ready()
    await asyncio.sleep(5)
    assert (rig.serving, rig.regression) == (None, "no database")

    new.report_start(BLUE, None)
    await asyncio.sleep(1.5)
    assert rig.serving is new
    rig.assignments.pause.assert_not_called()


@pytest.mark.parametrize(
    ("successor", "problem"),
    [("none", "worker shop is not attached to this node"), ("fails", "no database"), ("works", "")],
)
@with_rig()
async def test_a_daemon_takes_over_from_a_process_that_does_not_attach_only_with_a_successor(
    rig, successor, problem
):
    rig.inherited = {BLUE: 77}
    verdict = asyncio.create_task(rig.worker.why_not_take_over())
    if successor != "none":
        rig.start_launcher()
        await asyncio.sleep(5)
        assert not verdict.done()
        [new] = rig.processes
        if successor == "fails":
            new.report_start(BLUE, "no database")
        new.become_ready(*[BLUE] * (successor == "works"))
    assert await verdict == problem


@with_rig()
async def test_a_daemon_takes_over_at_once_if_no_process_has_addresses_or_that_one_attaches(rig):
    async with asyncio.timeout(1):
        assert await rig.worker.why_not_take_over() == ""
    await rig.serve_first(BLUE)
    await rig.stop_daemon()
    rig.start_daemon()
    async with asyncio.timeout(5):
        assert await rig.worker.why_not_take_over() == ""


@with_rig()
async def test_a_process_is_replaced_with_its_tap_if_the_next_daemon_has_another_mtu(rig):
    first = await rig.serve_first(BLUE)
    await rig.stop_daemon()
    rig.start_daemon(SETTINGS._replace(mtu=1390))
    await asyncio.sleep(5)
    assert len(rig.processes) == 1  # that daemon may yet give the node back

    rig.begin_serving()
    await asyncio.sleep(1)
    assert rig.serving is first
    assert rig.processes[1].config.settings.mtu == 1390
    assert rig.processes[1].tap_ifindex != first.tap_ifindex
    assert rig.worker.counters["worker.restarts"] == 0


# Secrets


@with_rig(reloads_on_secret=True)
async def test_a_new_secret_starts_a_successor_once_it_is_stable_and_no_process_drains(rig):
    first = await rig.serve_first(BLUE)
    first.has_connections = True
    for number in range(5):
        rig.secret = b"%d" % number
        await asyncio.sleep(2)
    assert len(rig.processes) == 1

    await asyncio.sleep(2)
    rig.processes[1].become_ready(BLUE)
    await asyncio.sleep(2)
    assert rig.serving is rig.processes[1]

    rig.secret = b"newest"
    await asyncio.sleep(15)
    assert len(rig.processes) == 2
    await asyncio.sleep(10)
    assert rig.launchers[0]._secret.digests[rig.processes[2]] == b"newest"
    assert (rig.worker.counters["worker.new_secret"], rig.worker.counters["worker.restarts"]) == (2, 0)


@with_rig(reloads_on_secret=True)
async def test_a_successor_whose_secret_has_changed_again_never_serves(rig):
    first = await rig.serve_first(BLUE)
    rig.secret = b"second"
    await asyncio.sleep(5)
    rig.secret = b"third"
    rig.processes[1].become_ready(BLUE)
    await asyncio.sleep(5)
    assert rig.serving is first
    assert rig.processes[1].ended.done()
    assert rig.launchers[0]._secret.digests[rig.processes[2]] == b"third"


@with_rig(reloads_on_secret=True)
async def test_a_successor_that_fails_with_the_new_secret_is_reported(rig):
    await rig.serve_first(BLUE)
    rig.secret = b"wrong"
    await asyncio.sleep(5)
    rig.processes[1].report_start(BLUE, "wrong password")
    rig.processes[1].become_ready()
    await asyncio.sleep(6)
    assert (await rig.health()).reload_problem == "wrong password"
    assert rig.worker.counters["worker.reload_failed"] == 3


@with_rig(reloads_on_secret=True)
async def test_no_process_starts_while_the_secret_is_deleted(rig, caplog):
    caplog.set_level(logging.ERROR)
    first = await rig.serve_first(BLUE)
    rig.secret = NO_KEYS
    await asyncio.sleep(20)
    assert rig.serving is first
    assert (await rig.health()).reload_problem == "the Secret is deleted or empty (create it again)"
    assert caplog.text.count("no new process is started") == 1

    first.exit(1)
    await asyncio.sleep(20)
    assert len(rig.processes) == 1
    assert "the Secret is deleted" in rig.worker.problem

    rig.secret = b"restored"
    await asyncio.sleep(3)
    assert rig.launchers[0]._secret.digests[rig.processes[1]] == b"restored"


# Counters


@pytest.mark.parametrize("answer", [None, [["too short"]], [7], [counter_row(PLANE, {"a": "text"})]])
@with_rig()
async def test_counters_outlast_a_silent_or_malformed_answer_and_the_process(rig, answer):
    process = await rig.serve_first()
    process.answers["counters"] = [counter_row(PLANE, {"rx.frames": 7})]
    counted = await rig.counters()
    assert list(counted.values()) == [{"rx.frames": 7}]

    process.answers["counters"] = answer
    if answer is None:
        del process.answers["counters"]
    assert await rig.counters() == counted
    process.exit(1)
    await asyncio.sleep(0.01)
    assert await rig.counters() == counted


@with_rig()
async def test_the_counters_that_a_process_sends_at_its_exit_are_kept(rig):
    process = await rig.serve_first()
    process.channel.last_counters = [counter_row(PLANE, {"rx.frames": 7})]
    process.exit(0)
    await asyncio.sleep(0.01)
    assert list((await rig.counters()).values()) == [{"rx.frames": 7}]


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
    process.update(may_block_to_start=True)
    await asyncio.sleep(0.01)
    del process.answers["status"]
    with pytest.raises(NoAnswer, match="worker shop is still starting shop"):
        await rig.worker.diagnostics.ask("status")


@pytest.mark.parametrize("is_stopped", [False, True])
@with_rig(reload=True)
async def test_a_draining_process_that_does_not_answer_is_stopped_with_a_warning(rig, caplog, is_stopped):
    old = await rig.serve_first(BLUE)
    old.is_deaf = True
    (await reload(rig, old)).become_ready(BLUE)
    await asyncio.sleep(10)
    if is_stopped:
        await rig.launchers[0].stop()
    await asyncio.sleep(21)
    assert old.ended.done()
    assert ("its drain ends early" if is_stopped else "killed in its drain") in caplog.text


@with_rig(reloads_on_secret=True)
async def test_a_new_secret_keeps_the_report_of_a_failed_start(rig):
    first = await rig.serve_first(BLUE)
    first.update(may_block_to_start=True)
    first.exit(1)
    await asyncio.sleep(1)
    rig.processes[1].become_ready(BLUE)
    rig.secret = b"second"
    await asyncio.sleep(5)

    assert len(rig.processes) == 3
    rig.processes[1].update(may_block_to_start=True)
    await asyncio.sleep(0.01)
    assert "ended with status 1 during its start" in rig.worker.diagnostics.unfinished_start
