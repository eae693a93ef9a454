"""The tests that the fuzzer saves, and its advice."""

import os
import re
import socket
import ssl
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from typer.testing import CliRunner

from juneau.cli.main import only
from juneau.testing.fuzz import CHECKS, BugsFound, _prepare, fuzz, process, replay
from juneau.testing.fuzz.cases import Cases
from juneau.testing.fuzz.reproducers import assembly
from juneau.testing.fuzz.reproducers.of_servers import code_of_steps
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.script import code_of
from juneau.testing.fuzz.session import CUT
from juneau.testing.strategies import Abort, Pause, Receive, Reconnect, Send, Shutdown, StartTls
from tests.stand_ins.self_signed import certificate
from tests.testing.fuzz import fuzzed_servers as servers


def python(*arguments, **options):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, **options)


@pytest.mark.slow
def test_a_saved_test_runs_from_another_directory(tmp_path):
    steps = [Send(b"\n"), Receive()]
    with pytest.raises(
        BugsFound, match=r"Id: exceptions:IndexError:tests.testing.fuzz.fuzzed_servers\.split_unchecked:"
    ):
        replay(
            servers.split_unchecked, tcp=7, steps=steps, session=b"a=1\n", output=tmp_path, run_scripts=False
        )
    code = (tmp_path / "test_1_exceptions.py").read_text() + "test_1_exceptions()"
    assert "BugsFound: 1. exceptions" in python("-c", code, cwd=tmp_path).stderr


@pytest.mark.slow
def test_a_finding_is_ready_for_a_bug_report(tmp_path):
    """The fuzzed `idna` has a bug, and hides the installed one."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    site = tmp_path / "site"
    (site / "idna-0.1.dist-info").mkdir(parents=True)
    (site / "idna-0.1.dist-info/RECORD").write_text("idna.py,,\n")
    (site / "idna.py").write_text("def second(line):\n    return line[1:2] + b'%d' % line[1]\n")
    (tmp_path / "app.py").write_text(
        "import asyncio, idna\n"
        "async def handle(reader, writer):\n"
        "    writer.write(idna.second(await reader.readline()))\n"
        "    writer.close()\n"
        f"async def main():\n    await asyncio.start_server(handle, '127.0.0.1', {port})\n"
    )
    fuzzed = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": str(site)}}
    flags = r"--send=ab\n", "--max-findings=1", "--output=found"
    said = python("-m", "juneau.cli.main", "fuzz", f"{tmp_path}/app.py:main", *flags, **fuzzed).stdout
    test, script = (tmp_path / f"found/{kind}_1_exceptions.py" for kind in ("test", "reproduce"))
    for text in (said, test.read_text(), script.read_text()):
        assert "idna 0.1, Python 3." in text
        assert not re.search(r"""['" ]/\w""", text), text
    assert "juneau" not in script.read_text()
    shown = python("-S", script, **fuzzed).stderr
    assert "IndexError" in shown, shown
    done = python("-c", f"import runpy; runpy.run_path({str(test)!r})['test_1_exceptions']()", cwd="/")
    assert "BugsFound: 1. exceptions: uncaught IndexError at idna.py:2" in done.stderr


@pytest.mark.slow
def test_the_cause_of_an_exception_has_no_frames_of_the_simulation(tmp_path):
    def handle(self):
        self.request.sendall(line := self.request.recv(9))
        try:
            self.request.recv(1, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return line[1]

    with pytest.raises(BugsFound) as found:
        replay(servers.threaded(handle), steps=[Send(b"x"), Receive(1)], session=b"xy", output=tmp_path)
    details = found.value.report.findings[0].details
    assert ("BlockingIOError" in details, "network/" in details) == (True, False), details


@pytest.mark.slow
def test_the_script_waits_for_an_error_that_a_timer_raises(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (tmp_path / "late.py").write_text(
        "import asyncio\n"
        "async def handle(reader, writer):\n"
        "    writer.write(line := await reader.readline())\n"
        "    asyncio.get_running_loop().call_later(2, lambda: line[1])\n"
    )
    with pytest.raises(BugsFound) as found:
        replay("late.py:handle", tcp=port, steps=[Send(b"\n"), Receive(1)], session=b"a\n", output=tmp_path)
    shown = python(found.value.report.findings[0].script)
    assert ("Waiting 3 s" in shown.stdout, "IndexError" in shown.stderr) == (True, True), shown


@pytest.mark.parametrize(
    ("pause_us", "seconds"),
    [
        (10, "0.03"),  # a cut
        (40_000, "0.06"),  # half of a reply's delay, so it must stay below 0.08
        (101_000, "0.131"),  # just after a timer of 0.1 s
    ],
)
def test_a_scripts_pause_has_a_margin_for_the_scheduler(pause_us, seconds):
    assert code_of_steps("client", (Pause(pause_us),), 1).endswith(f"connection.wait({seconds})\n")


@pytest.mark.slow
def test_the_script_performs_each_step_on_kernel_sockets(tmp_path):
    context, seen = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    context.load_cert_chain(*certificate(tmp_path, "localhost"))
    steps = Send(b"a" * 50), CUT, Send(b"b"), StartTls(), Send(b"c"), Shutdown(), Receive(2), Reconnect()
    body = code_of_steps("client", (*steps, Receive(1), Abort()), 1) + "def main():\n    perform(client)\n"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        code = assembly.assemble("x.py", assembly.Draft(body, 0), listener.getsockname()[1], None)
        with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as client:
            with listener.accept()[0] as plain:
                seen.append(plain.recv(51, socket.MSG_WAITALL))
                with context.wrap_socket(plain, server_side=True, suppress_ragged_eofs=False) as sock:
                    seen += [sock.recv(9), sock.recv(9)]
            with listener.accept()[0] as sock, pytest.raises(ConnectionResetError):
                sock.recv(1)
            client.communicate()
    assert (seen, client.returncode) == ([b"a" * 50 + b"b", b"c", b""], 0)


def test_the_parts_of_scripts_have_distinct_names():
    names = [name for each in assembly._library()[1] for name in each.names]
    assert len(names) == len({*names} - {"main", "load", "client", "ordinary_client"})


HANDLER = """import logging, socket
async def handle(reader, writer):
    line = await reader.readline()
    try:
        writer.write(line.split(b"=")[1])
    except %s:
        %s
"""


def finding_of(tmp_path, catches="KeyError", then="pass", **options):
    (tmp_path / f"{tmp_path.name}.py").write_text(HANDLER % (catches, then))
    case = {"steps": [Send(b"\n"), Shutdown()], "session": b"a=1\n", "output": tmp_path}
    with pytest.raises(BugsFound) as found:
        replay(f"{tmp_path / tmp_path.name}.py:handle", tcp=7, **case | options)
    return found.value.report.findings[0]


@pytest.mark.slow
def test_the_script_of_a_crash_exits_with_0_once_the_handler_catches_and_logs(tmp_path):
    finding = finding_of(tmp_path)
    assert finding.script_problem == ""
    for catches, status in (("IndexError", 0), ("(", 2)):
        (tmp_path / f"{tmp_path.name}.py").write_text(HANDLER % (catches, "logging.exception('refused')"))
        assert python("-B", finding.script).returncode == status


@pytest.mark.slow
@pytest.mark.parametrize("then", ["raise SystemExit", "raise SystemExit(1)"])
def test_a_handler_that_exits_is_a_finding_with_any_status(then, tmp_path):
    finding = finding_of(tmp_path, "IndexError", then, run_scripts=False)
    assert finding.id.startswith("exceptions:SystemExit:")


@pytest.mark.slow
def test_a_udp_handler_that_exits_is_a_finding(tmp_path):
    def answer(request, responder):
        sys.exit()

    with pytest.raises(BugsFound, match="Id: exceptions:SystemExit:"):
        replay(answer, udp=7, session=b"a", output=tmp_path, run_scripts=False)


@pytest.mark.slow
def test_a_thread_may_end_with_sys_exit():
    replay(servers.threaded(lambda handler: sys.exit()), session=b"a", run_scripts=False)


@pytest.mark.slow
def test_an_application_that_exits_is_a_finding(tmp_path):
    def application(environ, start_response):
        if environ["PATH_INFO"] == "/quit":
            sys.exit()
        start_response("200 OK", [])
        return [b"ok"]

    case = {"steps": [Send(b"GET /quit HTTP/1.0\r\n\r\n"), Receive(1)], "session": b"GET / HTTP/1.0\r\n\r\n"}
    with pytest.raises(BugsFound, match="Id: exceptions:SystemExit:"):
        replay(application, tcp=80, output=tmp_path, run_scripts=False, **case)


@pytest.mark.slow
@pytest.mark.skipif(
    sys.version_info >= (3, 12), reason="asyncio closes the writer of a handler that has ended"
)
def test_the_script_shows_a_writer_that_only_the_garbage_collector_would_close(tmp_path):
    code = (
        "import asyncio\n"
        "async def handle(reader, writer):\n"
        "    writer.write(await reader.readline())\n"
        "    %s\n"
        "async def main():\n"
        "    await asyncio.start_server(handle, '127.0.0.1', 7000)\n"
    )
    (path := tmp_path / "forgets_to_close.py").write_text(code % "pass")
    with pytest.raises(BugsFound, match="CLOSE_WAIT") as found:
        replay(f"{path}:main", session=b"a\n", output=tmp_path)
    finding = found.value.report.findings[0]
    assert finding.script_problem == ""
    path.write_text(code % "writer.close()")
    assert python("-B", finding.script).returncode == 0


@pytest.mark.slow
def test_the_program_of_a_script_reaches_no_other_socket(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        then = f"writer.write(b'%d' % socket.socket().connect_ex(('127.0.0.1', {port})))"
        script = finding_of(tmp_path, run_scripts=False).script
        (tmp_path / f"{tmp_path.name}.py").write_text(HANDLER % ("IndexError", then))
        assert "allows no traffic" in python(script).stderr
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()


@pytest.mark.slow
def test_a_script_that_does_not_show_the_bug_is_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(assembly, "attempt", lambda path, *_: (0, ""))
    finding = finding_of(tmp_path)
    assert (finding.script, list(tmp_path.glob("reproduce*"))) == (None, [])
    assert "No script could be made: on kernel sockets, the case does not show the bug." in str(finding)


@pytest.mark.slow
def test_a_script_that_cannot_start_its_server_is_not_tried(tmp_path):
    finding = finding_of(tmp_path, setup=lambda network: None)
    assert "The script may not show the bug: it was not tried, because it cannot start" in str(finding)


@given(st.lists(st.tuples(st.binary(max_size=4), st.integers(0, 50)), max_size=4))
def test_the_code_of_bytes_gives_them_back(parts):
    data = b"".join(unit * count for unit, count in parts)
    assert eval(code_of(data)) == data


@pytest.mark.slow
def test_a_finding_is_passed_on_before_the_search_continues(tmp_path):
    def interrupt(finding):
        raise KeyboardInterrupt(finding.check)

    with pytest.raises(KeyboardInterrupt, match="leaks"):
        fuzz(servers.never_closes, session=b"a\n", on_finding=interrupt, output=tmp_path, run_scripts=False)


@pytest.mark.slow
def test_a_finding_is_printed_in_any_encoding(tmp_path):
    (tmp_path / "snow.py").write_text(
        "async def handle(reader, writer):\n"
        "    if await reader.read(9) != b'a':\n"
        "        raise KeyError('\\u2603')\n"
        "    writer.write(b'ok')\n"
    )
    command = (
        "-m",
        "juneau",
        "fuzz",
        "snow.py:handle",
        "--tcp=7",
        "--send=a",
        "--max-findings=1",
        "--output=.",
    )
    done = python(*command, cwd=tmp_path, env=os.environ | {"PYTHONIOENCODING": "ascii"})
    assert (done.returncode, "KeyError: '\\u2603'" in done.stdout) == (1, True), done
    assert "reproduce_1_exceptions.py" in done.stdout


def test_the_short_help_flag():
    result = CliRunner().invoke(only("fuzz"), ["fuzz", "-h"])
    assert (result.exit_code, "--budget" in result.output) == (0, True)


@pytest.mark.slow
def test_a_thread_that_spins_at_eof_is_shown_with_its_stack():
    def handle(self):
        while not self.request.recv(1):
            pass

    judge = _prepare(servers.threaded(handle), {"session": b"x"}).judge
    hang = judge._run(Case(()), hang_s=1, next_client=Case(())).hang
    assert "in handle\n" in hang
    assert "waits" not in hang


@pytest.mark.slow
def test_the_whole_budget_is_used_and_the_report_says_what_it_has_cut_short(monkeypatch):
    monkeypatch.setattr(Cases, "families", lambda self: [])
    shown = []
    monkeypatch.setattr(process, "cpu_time", lambda: len(shown))
    options = {"budget_s": 20, "settings": settings(max_examples=50), "seed": 0, "skip": CHECKS}
    report = fuzz(servers.answer, tcp=7, session=b"a\n", progress=shown.append, **options)
    assert "Sampled: drawn by Hypothesis 6 of 50, mutated at random 16.\nA budget of more" in str(report)
    assert shown[5] == "6 cases, 5 of 20 s, findings: 0"
