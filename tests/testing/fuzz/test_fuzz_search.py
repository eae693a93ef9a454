"""Recording, the cases of a session, Hypothesis, the command and its tutorial."""

import asyncio
import contextlib
import os
import re
import shlex
import socket
import ssl
import subprocess
import sys
import time
from functools import partial
from itertools import islice

import pytest
import yaml
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from hypothesis.database import InMemoryExampleDatabase
from typer.testing import CliRunner

from juneau.cli.main import only
from juneau.testing.fuzz import BugsFound, CallFault, FuzzError, _prepare, fuzz, replay
from juneau.testing.fuzz.cases import Cases
from juneau.testing.fuzz.exceptions import summarize
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.search import Family
from juneau.testing.fuzz.session import CUT, Session, cut, is_valid, messages
from juneau.testing.strategies import Abort, Pause, Receive, Reconnect, Send, Shutdown, StartTls
from tests.docs.doc_blocks import ROOT
from tests.harness.example_counts import scaled
from tests.stand_ins.self_signed import certificate
from tests.testing.fuzz import fuzzed_servers as servers
from tests.testing.fuzz.fuzzed_servers import PORT, answer, blocking_talk, streams, talk

STEPS = Send(b"a=1\n"), Receive(4), Send(b"b=2\n"), Receive(4)
UPPER = streams(answer)


def recorded(server, **options):
    search = _prepare(server, options)
    assert not search.warning
    return search.session.steps


def finding(server, tmp_path, **options):
    with pytest.raises(BugsFound) as found:
        fuzz(server, max_findings=1, budget_s=200, output=tmp_path, **options)
    return found.value.report.findings[0]


@pytest.mark.parametrize(
    "session",
    [
        {"client": talk},
        {"client": blocking_talk},
        {"client": lambda host, port: asyncio.run(talk("localhost", port))},
        {"session": [b"a=1\n", b"b=2\n"]},
    ],
)
def test_any_client_gives_the_same_steps(session):
    assert recorded(UPPER, **session) == STEPS


def test_an_endless_reply_to_given_bytes_is_recorded_for_a_while():
    async def tick(reader, writer):
        while await asyncio.sleep(0.4, True):
            writer.write(b".")

    assert recorded(streams(tick), session=b"go") == (Send(b"go"), Receive(26, 10_200_000))


def test_pauses_further_connections_and_a_half_close_are_recorded():
    async def client(host, port):
        await talk(host, port)
        reader, writer = await asyncio.open_connection(host, port)
        await asyncio.sleep(2)
        writer.write(b"c\n")
        writer.write_eof()
        await reader.read()

    rest = Reconnect(), Pause(2_000_000), Send(b"c\n"), Shutdown(), Receive(2)
    assert recorded(answer, tcp=7, client=client) == STEPS + rest


@pytest.mark.slow
def test_tls_is_recorded_and_mutated_as_plaintext(tmp_path):
    files = certificate(tmp_path, "localhost")
    own, theirs = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=files[0])
    own.load_cert_chain(*files)
    for client in (
        partial(talk, ssl=theirs, server_hostname="localhost"),
        partial(blocking_talk, wrap=partial(theirs.wrap_socket, server_hostname="localhost")),
    ):
        assert recorded(streams(answer, ssl=own), client=client) == (StartTls("localhost"), *STEPS)
    steps = [StartTls(), Send(b"\n"), Receive()]
    with pytest.raises(BugsFound, match="IndexError"):
        replay(
            streams(servers.split_unchecked, ssl=own),
            steps=steps,
            session=b"a=1\n",
            tls=True,
            output=tmp_path,
        )


@pytest.mark.slow
@pytest.mark.parametrize("is_blocking", [False, True])
@pytest.mark.parametrize("tls", [False, True], ids=["no TLS", "no certificate"])
def test_a_refused_handshake_is_an_error(tls, is_blocking, tmp_path):
    own = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    own.load_cert_chain(*certificate(tmp_path, "localhost"))
    own.verify_mode = ssl.CERT_REQUIRED

    def blocking():
        listener = own.wrap_socket(socket.create_server(("", PORT)), server_side=True)
        while True:
            with contextlib.suppress(OSError):
                listener.accept()[0].close()

    with pytest.raises(FuzzError, match=r"refuses the TLS handshake: [A-Z_]+ .*--tls"):
        replay(blocking if is_blocking else streams(answer, ssl=own), session=b"key=value\n", tls=tls)


def test_an_async_setup_is_refused():
    async def setup(net):
        pass

    with pytest.raises(FuzzError, match="cannot be async"):
        replay(streams(answer), session=b"a=1\n", setup=setup)


@pytest.mark.slow
def test_a_session_that_does_not_repeat_is_fuzzed_with_the_client_itself(tmp_path):
    def server(challenge):
        async def handle(reader, writer):
            writer.write(line := b"%d\n" % challenge())
            writer.write(b"welcome" if await reader.read(100) == line else b"no")

        return streams(handle)

    async def client(host, port):
        os.urandom(8)
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(await reader.readline())
        assert await reader.read() == b"welcome"

    assert recorded(server(lambda: int.from_bytes(os.urandom(8))), client=client)[-1] == Receive(7)
    with pytest.raises(
        BugsFound, match=r"(?s)the client fails if its data is cut.*split = 1.*does not repeat"
    ):
        fuzz(server(os.getpid), client=client, max_findings=1, output=tmp_path)


@pytest.mark.slow
def test_a_datagram_is_mutated_and_shrunk(tmp_path):
    def handle(request, responder):
        return [b"no", b"yes"][b"\0" in request.payload and 2]

    found = finding(handle, tmp_path, udp=9, session=[b"one", b"two"])
    assert (found.check, found.steps) == ("exceptions", (Send(b"\0"),))


class Transfer(asyncio.DatagramProtocol):
    """It answers each request from a new port, as in TFTP."""

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, peer):
        if self.transport.get_extra_info("sockname")[1] == 69:
            self.task = asyncio.ensure_future(self.begin(peer))
        else:
            self.transport.sendto(b"END %d" % data[3], peer)

    async def begin(self, peer):
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(Transfer, ("0.0.0.0", 0))
        transport.sendto(b"DATA", peer)


async def tftp():
    await asyncio.get_running_loop().create_datagram_endpoint(Transfer, ("0.0.0.0", 69))


def download(host, port, second=lambda first, source: source):
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(1)
        sock.sendto(b"GET", (host, port))
        sock.sendto(b"ACK1", second((host, port), sock.recvfrom(9)[1]))
        with contextlib.suppress(TimeoutError):
            sock.recv(9)


@pytest.mark.slow
def test_datagrams_follow_a_server_that_answers_from_a_new_port(tmp_path):
    steps = Send(b"GET"), Receive(4), Send(b"ACK1"), Receive(6)
    assert recorded(tftp, udp=69, client=download) == recorded(tftp, session=[b"GET", b"ACK1"]) == steps
    with pytest.raises(BugsFound, match="IndexError") as found:
        replay(tftp, udp=69, session=steps, steps=[*steps[:2], Send(b"ACK")], output=tmp_path)
    assert found.value.report.findings[0].script_problem == ""
    back = partial(download, second=lambda first, source: first)
    assert recorded(tftp, udp=69, client=back) == (*steps[:2], Reconnect(), steps[2], Receive(4))
    with pytest.raises(FuzzError, match="sends a datagram to port 70"):
        recorded(tftp, udp=69, client=partial(download, second=lambda first, source: (first[0], 70)))


def test_each_point_is_cut_half_closed_and_reset():
    cases = {case.steps for family in Cases(Session(STEPS, udp=False), 0).families() for case in family.cases}
    for index in (0, 2):
        before, data = STEPS[:index], STEPS[index].data
        for at in (1, 2, 3):
            assert (*before, *cut(data, [at]), *STEPS[index + 1 :]) in cases
            assert (*before, Send(data[:at]), Shutdown(), Receive()) in cases
            assert (*before, Send(data[:at]), CUT, Abort()) in cases


@settings(max_examples=scaled(25))
@given(
    st.lists(st.sampled_from([*STEPS, Shutdown(), Reconnect(), StartTls(), Pause(5_000)]), max_size=6),
    st.data(),
)
def test_all_cases_of_any_session_can_be_performed(steps, data):
    if is_valid(steps):
        cases = Cases(Session(steps, udp=False), 0)
        assert all(is_valid(case.steps) for family in cases.families() for case in family.cases)
        assert not messages(steps) or all(case.steps for case in islice(cases.endless().cases, 50))
        assert is_valid(data.draw(cases.strategy()).steps)


def test_each_cut_is_a_read_of_its_own():
    def handle(self):
        while data := self.request.recv(100):
            self.request.sendall(b"%d" % len(data))

    judge = _prepare(servers.threaded(handle), {"session": b"x" * 50}).judge
    assert judge.observe(Case(cut(b"x" * 50, range(50)))).observed.replies[0].data == b"1" * 50


@pytest.mark.slow
def test_a_batch_passes_all_but_the_case_with_a_bug():
    async def handle(reader, writer):
        while data := await reader.read(100):
            writer.write(b"" if data == b"a=" else data)

    cases = [Case((*cut(b"a=1\n", [at]), *STEPS[1:])) for at in (1, 2, 3)]
    assert _prepare(streams(handle), {"session": STEPS}).judge.screen(cases) == dict(
        zip(cases, [False, True, False], strict=True)
    )


@pytest.mark.slow
def test_hypothesis_finds_what_fails_the_own_check_and_stores_it(tmp_path, monkeypatch):
    monkeypatch.setattr(Cases, "families", lambda self: [])
    monkeypatch.setattr(Cases, "endless", lambda self: Family("none", 0, iter(())))
    stored = settings(derandomize=False, database=InMemoryExampleDatabase(), max_examples=2_000)
    options = {"session": [b"a\n"], "check": lambda conversation: len(conversation.received) <= 2}
    first = finding(UPPER, tmp_path, settings=settings(stored, phases=[Phase.generate]), **options)
    again = finding(UPPER, tmp_path, settings=settings(stored, phases=[Phase.reuse]), **options)
    assert first.check == again.check == "check"


@pytest.mark.parametrize(
    ("server", "options", "text"),
    [
        (UPPER, {"tcp": 81}, f"not listen on port 81 .pass one of: --tcp {PORT}"),
        (lambda: 1 / 0, {}, "(?s)does not start.*ZeroDivisionError"),
        (streams(lambda reader, writer: 1 / 0), {}, "(?s)plain session fails.*In the server.*ZeroDivision"),
        (streams(lambda reader, writer: reader.read()), {}, "still waits"),
        (UPPER, {"client": lambda host, port: None}, "sends nothing"),
        (UPPER, {"client": lambda: None}, r"not a function of \(host, port\)"),
        (UPPER, {"client": None, "session": "text"}, "neither bytes"),
        (UPPER, {"session": b"x"}, "either a client"),
        (UPPER, {"skip": ["leak"]}, "no such check"),
        (UPPER, {"tcp": 1, "udp": 1}, "one port"),
        (UPPER, {"output": __file__}, "writable directory"),
        (answer, {}, "needs a port"),
    ],
)
def test_an_error_names_its_cause(server, options, text):
    with pytest.raises(FuzzError, match=text):
        fuzz(server, **{"client": talk} | options)


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        ([], "--client"),
        (["--send=a", "--json=report", "--junit=./report"], "its own file"),
        ([r"--send=\q"], "invalid escape"),
        (["--send=@no"], "No such"),
        (["--send=a"], "no file"),
    ],
)
def test_the_command_exits_with_2_if_it_cannot_run(flags, text, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path[:])
    result = CliRunner().invoke(only("fuzz"), ["fuzz", "missing.py:main", *flags])
    assert (result.exit_code, text in result.output) == (2, True)


@pytest.mark.slow
def test_the_tutorial(tmp_path):
    def python(*arguments):
        return subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True)

    page = (ROOT / "docs/tools/fuzz-a-server.md").read_text(encoding="utf-8")
    blocks = re.findall(r"^```\w+\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    server, command, output, repaired, test = blocks[:5]
    (tmp_path / "greeter.py").write_text(server)
    done = python("-m", "juneau.cli.main", *shlex.split(command)[1:], "--output", ".")
    assert (done.returncode, done.stdout[: len(output)]) == (1, output), done.stderr
    assert b"Hello A" in (tmp_path / "test_1_segmentation.pcapng").read_bytes()
    pasted = (tmp_path / "test_1_segmentation.py").read_text() + "test_1_segmentation()\n"
    assert "BugsFound: 1. segmentation" in python("-c", pasted).stderr
    (tmp_path / "greeter.py").write_text(server.replace("read(100)", "readline() "))
    done = python("-m", "juneau.cli.main", *shlex.split(command)[1:], "--output", ".")
    assert "1. exceptions: uncaught ValueError" in done.stdout
    assert re.search(r"' \* (6[5-9]|70)_\d{3}", done.stdout)
    (tmp_path / "greeter.py").write_text(
        re.sub(r"(?s)async def handle.*?\n\n", lambda _: repaired + "\n", server)
    )
    done = python("-c", pasted + test.replace("talk)", "talk, budget_s=0.5)") + "test_greeter()")
    assert done.returncode == 0, done.stderr


def compute():
    """Take long enough to be suspected of a hang, as the hash of a password does."""
    began = time.process_time()
    while time.process_time() < began + 0.7:
        pass


@pytest.mark.slow
@pytest.mark.parametrize("skip", [[], ["hangs"]])
def test_slow_code_does_not_hide_the_exception_after_it(tmp_path, skip):
    def reply(line):
        if line != b"a=1\n":
            compute()
            raise KeyError(line)
        return line

    server = streams(lambda reader, writer: answer(reader, writer, reply))
    with pytest.raises(BugsFound, match="exceptions: uncaught KeyError"):
        replay(server, session=b"a=1\n", steps=STEPS[2:], skip=skip, output=tmp_path, run_scripts=False)


@pytest.mark.slow
def test_an_endless_loop_is_no_finding_if_hangs_are_skipped(tmp_path):
    def reply(line):
        while line != b"a=1\n":
            pass
        return line

    server = streams(lambda reader, writer: answer(reader, writer, reply))
    replay(server, session=b"a=1\n", steps=STEPS[2:], skip=["hangs"], output=tmp_path)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("session", [b"a\n", st.just([b"a\n"])], ids=["given", "drawn"])
def test_a_skipped_hang_of_the_plain_session_is_refused(tmp_path, session):
    def check(conversation):
        while True:
            pass

    with pytest.raises(FuzzError, match="hides all others"):
        fuzz(UPPER, session=session, check=check, skip=["hangs"], output=tmp_path, budget_s=1)


@pytest.mark.slow
def test_a_slow_check_that_fails_for_the_plain_session_is_a_finding(tmp_path):
    def check(conversation):
        compute()
        return False

    search = _prepare(UPPER, {"session": b"a\n", "check": check, "output": tmp_path, "run_scripts": False})
    search._shrink = lambda case, fails: None
    search._check_plain()
    assert [each.check for each in search.report.findings] == ["check"]


@pytest.mark.slow
@pytest.mark.parametrize("skip", [[], ["hangs"]])
def test_slow_code_does_not_hide_a_clients_wrong_result(tmp_path, skip):
    async def calls(host, port):
        async def shout(line):
            reader, writer = await asyncio.open_connection(host, port)
            with contextlib.closing(writer):
                writer.write(line)
                if not (reply := await reader.readline()).endswith(b"\n"):
                    compute()
                return reply

        return [partial(shout, b"abc\n"), partial(shout, b"def\n")]

    with pytest.raises(BugsFound, match="results: a call returns a wrong result"):
        replay(
            UPPER, calls=calls, faults=[CallFault(0, "end", 2)], skip=skip, output=tmp_path, run_scripts=False
        )


def test_cython_code_of_a_library_may_refuse_input_and_its_id_names_the_function():
    with pytest.raises(yaml.YAMLError) as found:
        yaml.load("[", yaml.CSafeLoader)
    in_library = found.value.with_traceback(found.value.__traceback__.tb_next)
    raised = summarize(in_library, is_uncaught=False)
    assert not raised.is_defect
    assert raised.origin.startswith("ParserError:yaml._yaml.CParser.")
