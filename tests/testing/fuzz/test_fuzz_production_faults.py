"""Idle connections that end, restarts, wrong replies, and replies that the server's close cuts short."""

import asyncio
import contextlib
import socket
import struct
import subprocess
import sys
import time
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.testing.fuzz import BugsFound, CallFault, _prepare, fuzz, replay
from juneau.testing.fuzz.cases import Cases
from juneau.testing.fuzz.clients.driver import DAMAGES, DROPS, edited
from tests.testing.fuzz import framed_clients
from tests.testing.fuzz.fuzzed_servers import PORT, streams

pytestmark = pytest.mark.slow

SERVER = "tests.testing.fuzz.framed_clients:serve"
BUGS = {
    "trips_over_a_reset": (CallFault(2, "idle-reset", 100), "leaks:idle-close@"),
    "retries_a_dead_connection": (CallFault(2, "idle-end", 100), "idle:idle-close@"),
    "gives_up_when_refused": (CallFault(0, "restart", 1_300), "leaks:restart@"),
    "loses_a_slot_when_refused": (CallFault(0, "restart", 100, times=11), "leaks:restart@"),
    "keeps_a_damaged_connection": (CallFault(2, "mutate", data=b"qz\r\n"), "results:later-call:damage@"),
    "hangs_without_its_reader": (CallFault(2, "repeat"), "hangs:ended:InvalidStateError:"),
    "loses_its_reader": (CallFault(2, "repeat"), "hangs:ended:InvalidStateError:"),
}


def cases_of(search, kinds):
    return [(each,) for _, faults in search._faults(Random(0)) for each in faults if each.kind in kinds]


@pytest.mark.parametrize("bug", BUGS)
def test_a_bug_of_a_client_is_found_by_a_case_of_the_search(bug, tmp_path):
    fault, name = BUGS[bug]
    search = _prepare(
        SERVER,
        {
            "tcp": PORT,
            "calls": f"tests.testing.fuzz.framed_clients:{bug}",
            "output": tmp_path,
            "run_scripts": False,
        },
    )
    assert (fault,) in cases_of(search, [fault.kind])
    search.replay((fault,))
    [finding] = search.report.findings
    assert finding.id.startswith(f"{name}tests.testing.fuzz.framed_clients.")


@pytest.mark.parametrize(
    "bug",
    [pytest.param(b, marks=() if b == "keeps_a_damaged_connection" else pytest.mark.soak) for b in BUGS],
)
def test_its_script_exits_with_1_and_with_0_for_a_correct_client(bug, tmp_path):
    with pytest.raises(BugsFound) as found:
        replay(
            SERVER,
            tcp=PORT,
            calls=f"tests.testing.fuzz.framed_clients:{bug}",
            faults=[BUGS[bug][0]],
            output=tmp_path,
        )
    [finding] = found.value.report.findings
    assert finding.script_problem == ""
    correct = "multiplexer" if bug.endswith("reader") else "correct"
    code = finding.script.read_text().replace(f"'{bug}'", f"'{correct}'")
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "The bug does not occur."), done


@pytest.mark.parametrize("name", ["correct", "multiplexer"])
def test_a_correct_client_may_fail_or_be_fooled(name):
    search = _prepare(SERVER, {"tcp": PORT, "calls": getattr(framed_clients, name)})
    cases = cases_of(search, DROPS) + [case for case in cases_of(search, DAMAGES) if case[0].call == 2][:60]
    cases.append((CallFault(2, "mutate", data=b"ERROR\n"),))  # well-formed, and the real reply follows
    while cases:
        suspicious = search.judge.screen(cases)
        assert [case for case, is_suspicious in suspicious.items() if is_suspicious] == []
        cases = cases[len(suspicious) :]


def test_failures_during_a_reconnect_in_the_background_are_only_listed():
    search = _prepare(SERVER, {"tcp": PORT, "calls": framed_clients.reconnecting})
    search.judge.allowed_failures = lambda fault, results: 1  # as if a reset during a call cost only that one
    search.replay((CallFault(0, "idle-reset", 100),))
    report = search.finish()
    assert (report.findings, list(report.may_be_meant)) == ([], ["idle:reconnecting"])


@given(st.lists(st.binary(min_size=1), min_size=1), st.binary(), st.data())
def test_a_mutation_does_not_depend_on_how_the_reply_arrives(parts, new, data):
    reply = b"".join(parts)
    at = data.draw(st.integers(0, len(reply)))
    fault = CallFault(0, "mutate", at, length=data.draw(st.integers(0, len(reply) - at)), data=new)
    pieces = [edited(part, len(b"".join(parts[:n])), fault) for n, part in enumerate(parts)]
    assert b"".join(pieces) == reply[:at] + new + reply[at + fault.length :]


SIZE = 1_000_000


async def send_files(reader, writer, close):
    """Version 1 of its protocol keeps the connection open, and version 0 does not."""
    while await reader.readline() == b"get 1\n":
        writer.write(bytes(SIZE))
    writer.write(bytes(SIZE))
    await close(writer)


async def aborts_after_closing(reader, writer):
    async def close(writer):
        writer.close()
        writer.transport.abort()

    await send_files(reader, writer, close)


async def aborts_later(reader, writer):
    async def close(writer):
        writer.close()
        await asyncio.sleep(5)
        writer.transport.abort()

    await send_files(reader, writer, close)


def resets():
    with socket.create_server(("127.0.0.1", PORT)) as listener:
        while True:
            with listener.accept()[0] as sock, contextlib.suppress(OSError):
                sock.recv(100)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                sock.sendall(bytes(SIZE // 3))
                time.sleep(0.1)


def download(host, port):
    with socket.create_connection((host, port)) as sock, sock.makefile("rb") as replies:
        sock.sendall(b"get 1\n")
        replies.read(SIZE)


def problems_when_read_slowly(server, **options):
    search = _prepare(server, options)
    cases = list(Cases(search.session, 0)._closed_by_server())
    assert cases
    return search, [(case, problem) for case in cases if (problem := search.judge.verdict(case))]


def test_a_close_that_discards_the_reply_is_found_although_the_session_stays_open(tmp_path):
    server = f"{__name__}:aborts_after_closing"
    search, problems = problems_when_read_slowly(server, tcp=PORT, client=download, output=tmp_path)
    assert {problem.check for _, problem in problems} == {"truncation"}
    search.replay(problems[-1][0])
    [finding] = search.report.findings
    assert (finding.id, finding.script_problem) == (f"truncation:{__name__}.aborts_after_closing.close", "")
    code = finding.script.read_text().replace("'aborts_after_closing'", "'aborts_later'")
    assert subprocess.run([sys.executable, "-c", code], capture_output=True).returncode == 0


def test_a_server_may_give_up_on_a_slow_client_later():
    assert problems_when_read_slowly(streams(aborts_later), client=download)[1] == []


def test_a_reset_that_discards_the_reply_is_found():
    _, problems = problems_when_read_slowly(resets, session=[b"get\n"])
    assert ("truncation", "reset") in {problem.key for _, problem in problems}


@pytest.mark.soak
@pytest.mark.parametrize("bug", BUGS)
def test_the_search_reaches_each_bug(bug, tmp_path):
    with pytest.raises(BugsFound, match=BUGS[bug][1]):
        fuzz(
            SERVER,
            tcp=PORT,
            calls=f"tests.testing.fuzz.framed_clients:{bug}",
            budget_s=10,
            output=tmp_path,
            run_scripts=False,
        )
