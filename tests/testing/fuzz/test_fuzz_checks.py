"""Each check finds its bugs, and accepts what is legitimate. `make soak` runs the whole search on each."""

import asyncio
import contextlib
import multiprocessing
import os
import re
import selectors
import signal
import socket
import subprocess
import sys
import time
import traceback
from itertools import islice
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.testing.fuzz import CHECKS, BugsFound, FuzzError, _prepare, checks, fuzz, replay
from juneau.testing.fuzz.cases import Cases
from juneau.testing.fuzz.replies import Pattern
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.session import CUT
from juneau.testing.strategies import Abort, Pause, Receive, ResumeReading, Send, Shutdown, StopReading
from tests.testing.fuzz import fuzzed_servers as servers
from tests.testing.fuzz.fuzzed_servers import BUGGY, CORRECT, streams, talk
from tests.timing.waiting import wait_until

A, B = Send(b"a=1\n"), Send(b"b=2\n")
REPLY = Receive(4)
SESSION = [A, REPLY, B, REPLY]
LONG = Receive(40 << 16, 100_000)


def cut(pause=CUT, **more):
    return {"steps": [Send(b"a"), pause, Send(b"=1\n"), REPLY, B, REPLY], **more}


PIPELINED = {"steps": [A, B, REPLY, REPLY]}
RESET = {"steps": [Send(b"a"), CUT, Abort()]}
HALF_CLOSED = {"steps": [Send(b"a"), Shutdown(), REPLY]}
MUTATED = {"steps": [Send(b"a1\n"), REPLY]}
SLOW = {"steps": [StopReading(), A, Pause(4_000_000), ResumeReading(), LONG], "session": [A, LONG]}
CASES = {
    "answer_each_read": {"session": [A.data], "steps": [Send(b"a"), CUT, Send(b"=1\n"), Receive(49)]},
    "reads_late_and_once": {
        "session": [A, Receive(6, 100_000)],
        "steps": [Send(b"a"), Pause(101_000), Send(b"=1\n"), Receive(6, 100_000)],
    },
    "shares_its_buffer": cut(clients=2),
    "handles_one_line_per_read": PIPELINED,
    "drops_a_byte_of_the_rest": PIPELINED,
    "raises_in_its_own_loop": MUTATED,
    "logs_a_failed_cleanup": RESET,
    "has_a_handler_that_crashes": MUTATED,
    "polls_for_ever": {},
    "exits_at_a_reset": RESET,
    "does_not_drain": SLOW,
    "leaves_a_task_at_a_reset": RESET,
    "never_closes": {},
    "leaves_a_thread": HALF_CLOSED,
    "spins_at_eof": HALF_CLOSED,
    "spins_in_a_thread": {},
    "keeps_a_lock_at_a_reset": RESET,
    "keeps_a_slot_at_a_reset": RESET | {"clients": 3},
    "dies_at_a_reset": RESET,
}
SCRIPTS_IN_CI = "handles_one_line_per_read", "exits_at_a_reset", "leaves_a_thread"


@pytest.fixture
def run(tmp_path):
    usual = {"session": SESSION, "output": tmp_path, "run_scripts": False}
    return lambda server, **case: replay(server, **usual | case)


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGGY)
def test_a_bug_is_found_unless_its_check_is_off(name, run, monkeypatch):
    server, check, text = BUGGY[name]
    if check == "hangs":
        monkeypatch.setattr(checks, "HANG_S", 0.1)
    with pytest.raises(BugsFound, match=text) as found:
        run(server, **CASES[name])
    assert [finding.check for finding in found.value.report.findings] == [check]
    run(server, **CASES[name], skip=[check])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "case"),
    [
        ("has_dates_nonces_and_counters", cut(Pause(1_300_000))),
        ("logs_what_it_refuses", MUTATED),
        ("times_out_and_refuses_pipelining", cut(Pause(1_300_000))),
        ("times_out_and_refuses_pipelining", PIPELINED),
        ("times_out_and_refuses_pipelining", {"steps": [A, REPLY, REPLY]}),
        ("answers_out_of_order", PIPELINED),
        ("starts_workers_late_and_lingers", {}),
        ("is_a_chat_with_history", cut(clients=2)),
        ("sends_heartbeats", cut(Pause(1_300_000))),
        ("serves_one_client_at_a_time", cut(clients=2)),
    ],
)
def test_legitimate_behaviour_is_no_finding(name, case, run):
    run(CORRECT[name], **case)


SHOWS = {
    "logging": lambda: servers.log.error("failed"),
    "format_exc": traceback.format_exc,
    "print_tb": lambda: traceback.print_tb(sys.exception().__traceback__),
    "excepthook": lambda: sys.excepthook(*sys.exc_info()),
    "loguru": lambda: sys.modules["loguru"].logger.error("failed"),
    "structlog": lambda: sys.modules["structlog"].get_logger().error("failed"),
    "twisted.logger": lambda: sys.modules["twisted.logger"].Logger().failure("failed"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SHOWS)
def test_an_exception_of_the_interpreter_without_a_reply_is_no_refusal_in_any_log(name, run):
    if name in ("loguru", "structlog", "twisted.logger"):
        pytest.importorskip(name)
    with pytest.raises(BugsFound, match="logged IndexError"):
        run(servers.catching(SHOWS[name], error=b""), **MUTATED)


@pytest.mark.slow
@pytest.mark.parametrize("end", [[REPLY], [Shutdown(), REPLY], [Abort()], []])
def test_a_handler_that_catches_logs_and_replies_has_refused_also_if_the_client_has_left(end, run):
    async def handle(reader, writer):
        line = await reader.readline()
        await asyncio.sleep(0.1)
        try:
            writer.write(line.split(b"=")[1])
        except Exception:  # noqa: BLE001 (as users write it)
            servers.log.exception("failed")
            writer.write(b"error\n")

    case = {"session": [A, Receive(2, 100_000)], "steps": [Send(b"a1\n"), CUT, *end]}
    run(streams(handle), **case)
    with pytest.raises(BugsFound, match="logged IndexError"):
        run(streams(handle), **case, strict=True)


@pytest.mark.slow
def test_a_server_that_computes_for_long_gets_the_time_to_refuse(run):
    async def handle(reader, writer):
        line = await reader.readline()
        await asyncio.sleep(0.1)
        until_s = os.times().user + 0.8
        while os.times().user < until_s:  # as for the hash of a password
            sum(range(10_000))
        try:
            writer.write(line.split(b"=")[1])
        except Exception:  # noqa: BLE001 (as users write it)
            servers.log.exception("failed")
            writer.write(b"error\n")

    run(streams(handle), session=[A, Receive(2, 100_000)], steps=[Send(b"a1\n"), CUT, Abort()])


@pytest.mark.slow
def test_silence_after_one_other_word_is_listed_and_counts_if_strict(run):
    def reply(line):
        return {b"GET": b"value\n", b"HELP": b"text\n"}.get(line.split(b" ")[0], b"")

    server = streams(lambda reader, writer: servers.answer(reader, writer, reply))
    search = _prepare(server, {"session": [b"GET key\n"]})
    for case in Cases(search.session, 0)._single_words().cases:
        search.replay(case)
    assert "neither replies nor closes if GET becomes an unknown word (no-reply:unknown-word)" in str(
        search.finish()
    )
    assert not search.report.findings
    options = {"session": [b"GET key\n"], "strict": True}
    with pytest.raises(BugsFound, match="no-reply: the server neither"):
        run(server, steps=[Send(b"PUT key\n"), Receive(6)], **options)
    run(server, steps=[Send(b"GET key"), Receive(6)], **options)  # it is incomplete


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="kqueue is not inherited")
def test_a_selector_from_before_the_run_is_named_as_the_cause(run):
    def main():
        selector.register(socket.create_server(("", 7)), selectors.EVENT_READ)

    with selectors.DefaultSelector() as selector, pytest.raises(FuzzError, match="created at import"):
        run(main)


@pytest.mark.slow
def test_twisted_is_imported_once_but_its_reactor_in_each_run(tmp_path):
    pytest.importorskip("twisted")
    program = """if True:
        import sys
        from juneau.testing.fuzz import replay

        def main():
            from twisted.internet import protocol, reactor
            from twisted.protocols.wire import Echo

            reactor.listenTCP(7, protocol.Factory.forProtocol(Echo))
            reactor.run()

        replay(main, session=[b"hi"])
        print("twisted.protocols.wire" in sys.modules, "twisted.internet.reactor" in sys.modules)
    """
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert done.stdout == "True False\n", done.stderr


@pytest.mark.slow
def test_each_refusal_that_the_program_raises_is_listed():
    def parse(line):
        if b"=" not in line:
            raise ValueError("no value")
        return line

    search = _prepare(servers.catching(traceback.print_exc, parse), {"session": SESSION})
    search.replay(Case(tuple(MUTATED["steps"])))
    report = search.finish()
    assert not report.findings
    assert re.match(r"Logged while refusing bad input: ValueError at \w+.py:\d+ 'no value'", report.notes[0])


@pytest.mark.parametrize(
    ("start", "name"),
    [
        (lambda: os.fork(), "fork"),
        (lambda: multiprocessing.get_context("spawn").Process().start(), "multiprocessing"),
        (lambda: __import__("gevent.hub").hub.Hub(), "gevent"),
        (lambda: __import__("eventlet.patcher").patcher.monkey_patch(), "eventlet"),
    ],
)
def test_what_cannot_be_observed_is_refused_by_name(start, name, run, tmp_path, monkeypatch):
    for file, code in {
        "gevent/hub.py": "class Hub:\n    def __init__(self): pass",
        "eventlet/patcher.py": "def monkey_patch(): pass",
    }.items():
        (tmp_path / file).parent.mkdir()
        (tmp_path / file).write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(FuzzError, match=f"the program .*{name}"):
        run(streams(lambda reader, writer: start()))


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_no_subprocess_outlives_its_run(run, tmp_path):
    def main():
        with (tmp_path / "pids").open("a") as pids:
            print(subprocess.Popen(["sleep", "600"]).pid, file=pids)
        return streams(servers.answer)()

    def runs(pid):
        with contextlib.suppress(OSError):
            return Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"sleep")

    run(main)
    wait_until(lambda: not any(map(runs, (tmp_path / "pids").read_text().split())))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_run_ends_with_a_fuzzer_that_is_killed(tmp_path):
    program = """if True:
        import os, pathlib, signal
        from juneau.testing.fuzz import process

        def work(finish):
            process.Watchdog(3600, print)
            pathlib.Path("pid").write_text(str(os.getpid()))
            os.kill(os.getppid(), signal.SIGKILL)
            while True:
                signal.pause()

        process.forked(work)
    """
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path).returncode == -signal.SIGKILL

    def runs():
        with contextlib.suppress(OSError):
            return Path(f"/proc/{(tmp_path / 'pid').read_text()}/cmdline").read_bytes()

    wait_until(lambda: not runs())


@pytest.mark.slow
def test_a_known_exception_hides_no_later_one_and_is_replaced_by_itself_for_valid_input(tmp_path):
    async def handle(reader, writer):
        while data := await reader.read(100):
            for line in data.splitlines(keepends=True):
                writer.write(reply(line))

    def reply(line):
        try:
            return line.split(b"=")[1] * int(line[2:])
        except Exception:  # noqa: BLE001 (the bug)
            servers.log.exception("failed")
            return b""

    search = _prepare(streams(handle), {"session": [A, Receive(2)], "output": tmp_path})
    announced = []
    search.on_finding, search._awaits_valid_input = announced.append, True
    for steps in ([Send(b"x\n")], [Send(b"x\na=x\n")], cut()["steps"][:3]):
        search.replay(Case((*steps, Receive(2))))
    summaries = [re.sub(r" at \S+\d", "", finding.summary) for finding in search.finish().findings]
    assert summaries == ["logged IndexError, for valid input", "logged ValueError"]
    assert announced == search.report.findings


@pytest.mark.slow
def test_an_exception_that_only_follows_a_known_one_is_no_further_finding(tmp_path):
    def reply(line):
        try:
            return line.split(b"=")[1]
        except IndexError:
            asyncio.get_running_loop().call_later(1, lambda: {}["cleanup"])
            raise

    server = streams(lambda reader, writer: servers.answer(reader, writer, reply))
    search = _prepare(server, {"session": SESSION, "output": tmp_path})
    while problem := search._try(case := Case(tuple(MUTATED["steps"])), "given"):
        search._examine(case, problem)
    assert [finding.id.split(":")[1] for finding in search.report.findings] == ["IndexError"]
    assert "Only after another exception: uncaught KeyError" in search.report.summary


def test_strict_reports_a_logged_refusal(run):
    with pytest.raises(BugsFound, match="logged TypeError"):
        run(servers.logs_what_it_refuses, **MUTATED, strict=True)


@pytest.mark.slow
def test_neither_one_large_write_nor_a_drained_stream_is_unbounded(run):
    run(streams(lambda reader, writer: servers.answer(reader, writer, lambda _: bytes(LONG.size))), **SLOW)
    run(streams(lambda reader, writer: servers.stream(reader, writer, writer.drain)), **SLOW)


def impatient_sender(body, *, skips_to_the_end=False):
    """Return a server that gives up the rest of `body` if its client does not read for a second."""

    async def handle(reader, writer):
        await reader.readline()
        writer.write(b"%d\n" % time.time())  # it varies, like HTTP's Date
        try:
            for at in range(0, len(body), 1 << 16):
                writer.write(body[at : at + (1 << 16)])
                await asyncio.wait_for(writer.drain(), 1)
        except TimeoutError:
            if skips_to_the_end:
                await writer.drain()
                writer.write(body[-100:])
        await reader.read()

    return streams(handle)


@pytest.mark.slow
@pytest.mark.parametrize("body_of", [bytes, Random(0).randbytes], ids=["equal bytes", "random bytes"])
def test_a_server_may_drop_data_for_a_slow_reader_but_not_stop_sending(body_of, run):
    body = body_of(1_500_000)
    run(impatient_sender(body, skips_to_the_end=True), **SLOW)
    with pytest.raises(BugsFound, match="buffers: the reply stops"):
        run(impatient_sender(body), **SLOW)


def test_what_does_not_repeat_is_not_reported(run, tmp_path):
    def reply(line):
        if line == b"a1\n" and not (tmp_path / "seen").exists():
            (tmp_path / "seen").touch()
            raise KeyError
        return line

    run(streams(lambda reader, writer: servers.answer(reader, writer, reply)), **MUTATED)
    assert [path.name for path in tmp_path.iterdir()] == ["seen"]


@given(st.lists(st.text("ab1 \n", max_size=30).map(str.encode), min_size=1, max_size=4))
def test_a_pattern_matches_all_that_it_has_learned(replies):
    pattern = Pattern(replies[0])
    for reply in replies:
        pattern.learn(reply)
    assert all(map(pattern.matches, replies))


def test_a_pattern_lets_only_the_learned_words_vary():
    pattern = Pattern(b"id 9 at 00:00:00 has size 12\nbye\n")
    pattern.learn(b"id 8 at 13:47:29 has size 12\nbye\n")
    assert pattern.matches(b"id 10 at 00:01:10 has size 12\nbye\n")
    assert not pattern.matches(b"id 9 at 00:00:00 has size 11\nbye\n")
    assert pattern.is_cut_short(b"id 10 at 00:01:10 has size 12\n")
    assert not pattern.is_cut_short(b"id 10 at 00:01:10 has failed\n")
    assert pattern.is_reordered(b"bye\nid 7 at 00:00:01 has size 12\n")


@pytest.mark.soak
@pytest.mark.parametrize("name", BUGGY)
def test_the_search_reaches_each_bug(name, tmp_path):
    server, check, _ = BUGGY[name]
    with pytest.raises(BugsFound) as found:
        fuzz(server, client=talk, max_findings=1, skip=set(CHECKS) - {check}, output=tmp_path)
    assert found.value.report.findings[0].check == check


@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=pytest.mark.slow if n in SCRIPTS_IN_CI else pytest.mark.soak) for n in BUGGY],
)
def test_the_script_exits_with_1_for_the_bug_and_with_0_for_a_correct_server(name, run, monkeypatch):
    monkeypatch.setattr(checks, "HANG_S", 0.3)
    with pytest.raises(BugsFound) as found:
        run(f"tests.testing.fuzz.fuzzed_servers:{name}", **CASES[name], run_scripts=True)
    [finding] = found.value.report.findings
    assert finding.script_problem == ""
    code = finding.script.read_text().replace(
        f"'tests.testing.fuzz.fuzzed_servers', '{name}'", "'tests.testing.fuzz.fuzzed_servers', 'upper'"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "The bug does not occur."), done


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", CORRECT)
def test_the_search_gives_no_false_alarm(name, monkeypatch):
    endless = Cases.endless

    def first_random_cases(cases):
        family = endless(cases)
        return family._replace(cases=islice(family.cases, 300))

    # The search ends with its last case and not with its budget, so a slow machine tries as many.
    monkeypatch.setattr(Cases, "endless", first_random_cases)
    assert not fuzz(CORRECT[name], client=talk, budget_s=800).is_sampled
