"""What a program leaves over: the rest of a `send`, the body of a refused request, and a client's objects."""

import collections
import contextlib
import functools
import socket

import pytest

from juneau.testing.fuzz import BugsFound, CallFault, _prepare, accumulation, replay
from juneau.testing.fuzz.after_refusal import after_a_refusal
from juneau.testing.fuzz.reproducers.assembly import attempt
from juneau.testing.fuzz.run import Case
from tests.testing.fuzz.fuzzed_servers import PORT, answer, read_line

pytestmark = pytest.mark.slow
LINES = [b"hello\n", b"world\n"]


def only_finding(server, output, **case):
    with pytest.raises(BugsFound) as bugs:
        replay(server, tcp=PORT, output=output, **case)
    [finding] = bugs.value.report.findings
    return finding


def assert_script_tells_apart(finding, broken, repaired):
    assert finding.script_problem == ""
    finding.script.write_text(
        finding.script.read_text().replace(repr(broken.__name__), repr(repaired.__name__))
    )
    assert attempt(finding.script) == (0, "The bug does not occur.")


# Short sends


def send_once(sock, data):
    sock.send(data)


def send_in_a_loop(sock, data):
    while data:
        data = data[sock.send(data) :]


def echo(send, timeout):
    with socket.create_server(("127.0.0.1", PORT)) as listener:
        while True:
            with listener.accept()[0] as sock, sock.makefile("rb") as lines, contextlib.suppress(OSError):
                sock.settimeout(timeout)
                for line in lines:
                    send(sock, line)


def echo_with_one_send():
    echo(send_once, 60)


def echo_with_a_loop():
    echo(send_in_a_loop, 60)


def test_a_server_must_send_the_rest(tmp_path):
    finding = only_finding(echo_with_one_send, tmp_path, session=LINES[:1], short_sends=True)
    assert finding.id.startswith("short-send:tests.testing.fuzz.test_fuzz_leftovers.send_once:")
    assert "taken: b'hel'\nlost:  b'lo\\n'" in finding.details
    assert_script_tells_apart(finding, echo_with_one_send, echo_with_a_loop)


@pytest.mark.parametrize("server", [echo_with_a_loop, lambda: echo(send_once, None)])
def test_a_loop_sends_all_and_so_does_a_socket_without_a_timeout(server):
    replay(server, session=LINES, short_sends=True)


def calls_with(send, host, port):
    def ask(line):
        with socket.create_connection((host, port), timeout=30) as sock, sock.makefile("rb") as replies:
            send(sock, line)
            return replies.readline()

    return [functools.partial(ask, line) for line in LINES]


def calls_with_one_send(host, port):
    return calls_with(send_once, host, port)


def calls_with_a_loop(host, port):
    return calls_with(send_in_a_loop, host, port)


def test_a_client_must_send_the_rest(tmp_path):
    faults = [CallFault(0, "short-send")]
    finding = only_finding(answer, tmp_path, calls=calls_with_one_send, faults=faults)
    assert finding.id.startswith("short-send:tests.testing.fuzz.test_fuzz_leftovers.send_once:")
    assert "return replies.readline()" in finding.details  # the traceback of its timeout
    assert_script_tells_apart(finding, calls_with_one_send, calls_with_a_loop)
    replay(answer, tcp=PORT, calls=calls_with_a_loop, faults=faults)


# After a refusal

UPLOAD = [b"put notes 5\n12345", b"ping\n"]


async def leaves_body(reader, writer, after_refusal="nothing"):
    while line := await read_line(reader):
        match line.split():
            case b"put", b"notes", size:
                await reader.readexactly(int(size))
                writer.write(b"stored\n")
            case b"put", _, size:
                writer.write(b"no such file\n")
                if after_refusal == "close":
                    return
                if after_refusal == "skip":
                    await reader.readexactly(int(size))
            case words:
                writer.write(b"pong\n" if words == [b"ping"] else b"unknown command\n")


async def skips_body(reader, writer):
    await leaves_body(reader, writer, "skip")


async def closes(reader, writer):
    await leaves_body(reader, writer, "close")


async def keeps_refused_words(reader, writer):
    words = []
    while line := await read_line(reader):
        words += line.split()
        if words == [b"ping"]:
            words.clear()
        writer.write(b"unknown command\n" if words else b"pong\n")


async def aborts_transaction(reader, writer):
    state = b"idle"
    while line := await read_line(reader):
        if line == b"begin\n":
            state = b"open"
        elif line != b"ping\n" and state == b"open":
            state = b"aborted"
        writer.write(state + b"\n")


def failing_after_refusal(server, session):
    search = _prepare(server, {"tcp": PORT, "session": session})
    return next(filter(search.judge.verdict, after_a_refusal(search.session).cases), None)


def test_an_unread_body_spoils_the_next_request(tmp_path):
    case = failing_after_refusal(leaves_body, UPLOAD)
    finding = only_finding(leaves_body, tmp_path, session=UPLOAD, steps=case.steps)
    assert finding.id == "next-request:unread"
    assert "expected: b'pong\\n'\nreceived: b'unknown command\\n'" in finding.details
    assert_script_tells_apart(finding, leaves_body, skips_body)


def test_the_first_case_finds_an_unread_body():
    search = _prepare(leaves_body, {"tcp": PORT, "session": UPLOAD})
    first = next(after_a_refusal(search.session).cases)
    assert search.judge.verdict(first).key == ("next-request", "unread")


def test_a_buffer_that_a_refusal_does_not_clear_spoils_the_next_request(tmp_path):
    case = failing_after_refusal(keeps_refused_words, [b"ping\n"])
    finding = only_finding(
        keeps_refused_words, tmp_path, session=b"ping\n", steps=case.steps, run_scripts=False
    )
    assert finding.id == "next-request:state"


@pytest.mark.parametrize(
    ("server", "session"),
    [(skips_body, UPLOAD), (closes, UPLOAD), (aborts_transaction, [b"begin\n", b"ping\n"])],
)
def test_what_a_server_may_do_after_a_refusal(server, session):
    assert failing_after_refusal(server, session) is None


# Objects that accumulate

KEPT = []
RECENT = collections.deque(maxlen=5_000)


@pytest.fixture(autouse=True)
def _fewer_clients(monkeypatch):
    monkeypatch.setattr(accumulation, "MANY_CLIENTS", 30)


async def keeps_writers(reader, writer):
    KEPT.append(writer)
    await answer(reader, writer)


async def removes_writers(reader, writer):
    await keeps_writers(reader, writer)
    KEPT.remove(writer)


async def keeps_the_latest_writers(reader, writer):
    RECENT.append(writer)
    await keeps_writers(reader, writer)
    del KEPT[:-20]


async def sweeps_writers(reader, writer):
    """With 14, no sweep falls among clients 31 to 36, at which the fuzzer measures the growth."""
    if len(KEPT) >= 14:
        KEPT.clear()
    await keeps_writers(reader, writer)


async def stores_lines(reader, writer):
    await answer(reader, writer, lambda line: KEPT.append(line) or line)


def test_the_writers_of_clients_that_have_left_are_a_leak(tmp_path):
    finding = only_finding(keeps_writers, tmp_path, session=LINES, counts_objects=True)
    assert finding.id == "leaks:objects:KEPT"
    assert_script_tells_apart(finding, keeps_writers, removes_writers)


def test_a_record_of_each_client_that_has_sent_nothing_is_a_leak(tmp_path):
    states = {}

    async def handle(reader, writer):
        states[writer.get_extra_info("peername")] = "new"
        await answer(reader, writer)

    finding = only_finding(handle, tmp_path, session=LINES, steps=[], counts_objects=True)
    assert finding.id.endswith(".states")


@pytest.mark.parametrize("server", [removes_writers, keeps_the_latest_writers, sweeps_writers])
def test_a_container_with_a_limit_is_no_leak(server):
    replay(server, tcp=PORT, session=LINES, counts_objects=True, strict=True)


def test_stored_data_is_only_listed():
    search = _prepare(stores_lines, {"tcp": PORT, "session": LINES})
    search.replay(Case(search.session.steps, counts_objects=True))
    report = search.finish()
    assert report.findings == []
    assert list(report.may_be_meant) == ["leaks:objects:KEPT"]
