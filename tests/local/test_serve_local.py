"""The command `juneau serve --local`."""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from typer.testing import CliRunner

from juneau.cli.main import app
from juneau.serve_local import task_socket
from tests.docs.doc_blocks import ROOT
from tests.timing.waiting import wait_until

SERVE = [sys.executable, "-P", "-m", "juneau.cli.main", "serve"]
SERVICES = """
import asyncio, os, time
from juneau.services import VirtualService
import version

async def handle(reader, writer):
    while line := await reader.readline():
        if line == b"block\\n":
            print("blocked")
            time.sleep(280)
        elif line == b"crash\\n":
            os._exit(9)
        writer.write(version.TEXT)
    writer.close()

async def count(reader, writer):
    total = 0
    while data := await reader.read(65536):
        total += len(data)
        await asyncio.sleep(0.03)
    print("got", total)

async def main():
    await asyncio.start_server(handle, port=80)

class Several(VirtualService):
    tcp_ports, udp_ports = (53, 80), (53,)
    pod_env = {"URL": "http://{address}:80/"}
    handle_tcp = staticmethod(handle)
    handle_udp = print

class Failing(Several):
    async def start(self):
        raise OSError("no database")
"""


@pytest.fixture(autouse=True)
def _sources(tmp_path, monkeypatch):
    (tmp_path / "app.py").write_text(SERVICES)
    (tmp_path / "version.py").write_text("TEXT = b'one'")
    monkeypatch.chdir(tmp_path)


@contextmanager
def serving(*options):
    command = [*SERVE, "app.py:main", "--local", "--local-port", "0", *options]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, start_new_session=True, **pipes) as process:
        try:
            line = process.stdout.readline()
            found = re.fullmatch(r"app answers at (127.0.0.1):(\d+)/tcp\n", line)
            assert found, line
            yield process, lambda: socket.create_connection((found[1], int(found[2])), timeout=200)
        finally:
            process.terminate()


def ask(sock, line=b"\n"):
    sock.sendall(line)
    return sock.recv(100)


def run(*args):
    return subprocess.run([*SERVE, "--local", *args], capture_output=True, text=True, timeout=200)


@pytest.mark.slow
def test_juneau_tasks_finds_the_command_also_after_a_reload(tmp_path, monkeypatch):
    def tasks(*arguments):
        done = CliRunner().invoke(app, ["tasks", *arguments])
        assert done.exit_code == 0, done.output
        return done.output

    with tempfile.TemporaryDirectory() as private:  # `tmp_path` may be too long for a socket
        monkeypatch.setenv("TMPDIR", private)
        monkeypatch.setattr(tempfile, "tempdir", private)
        monkeypatch.delenv("JUNEAU_LAB", raising=False)
        with serving("--reload") as (process, connect), connect() as old:
            assert ask(old) == b"one"
            heading, first_frame, *_ = tasks("app.py").splitlines()
            assert re.fullmatch(r"1 handler of app in VPC serve, for \d+ s, from default/pod \(1\)", heading)
            assert first_frame == f"    {tmp_path}/app.py:7 in handle"
            assert tasks("app.py", "--vpc=other", "-o", "json") == "[]\n"

            (tmp_path / "version.py").write_text("TEXT = b'two'")
            assert "answers at" in process.stdout.readline()
            wait_until(lambda: tasks("app.py").startswith("no request"))  # from the new worker
            assert ask(old) == b"one"
            old.close()
        assert list(Path(private).rglob("*.sock")) == []


def test_a_directory_that_others_can_use_gets_no_socket_for_tasks(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (directory := tmp_path / f"juneau-local-{os.geteuid()}").mkdir()
    directory.chmod(0o777)
    with task_socket.listening() as fd:
        assert fd is None
    assert "other users have access to it" in capsys.readouterr().err


@pytest.mark.slow
def test_no_request_fails_during_reloads(tmp_path):
    def save(text):
        (tmp_path / "new").write_text(text)
        (tmp_path / "new").replace(tmp_path / "version.py")

    def ask_until_reloaded():
        while True:
            with connect() as sock:
                if (answer := ask(sock)) != b"one":
                    return answer

    with ThreadPoolExecutor() as pool, serving("--reload") as (process, connect), connect() as old:
        assert ask(old) == b"one"
        save("TEXT = b'two")
        assert re.fullmatch(r"error: load .*SyntaxError.*still serves\)\n", process.stdout.readline())
        asking = pool.submit(ask_until_reloaded)
        save("TEXT = b'two'")
        assert (asking.result(200), ask(old)) == (b"two", b"one")


@pytest.mark.slow
def test_a_version_that_fails_soon_after_opening_its_port_does_not_serve(tmp_path):
    broken = SERVICES.replace("port=80)", "port=80)\n    await asyncio.sleep(0.3)\n    raise KeyError('URL')")
    with serving("--reload") as (process, connect):
        (tmp_path / "new").write_text(broken)
        (tmp_path / "new").replace(tmp_path / "app.py")
        outcome = next(line for line in process.stdout if line.startswith("error:") or "answers at" in line)
        assert outcome.endswith("KeyError: 'URL' (the previous version still serves)\n")
        with connect() as sock:
            assert ask(sock) == b"one"


@pytest.mark.slow
def test_signals_end_a_handler_that_blocks():
    with serving() as (process, connect), connect() as sock:
        sock.sendall(b"block\n")
        assert process.stdout.readline() == "blocked\n"
        os.killpg(process.pid, signal.SIGINT)
        process.terminate()
        assert (process.stdout.read(), process.wait()) == ("", 0)


@pytest.mark.slow
def test_a_crash_resets_clients_and_ends_the_command():
    with serving() as (process, connect), connect() as sock:
        with pytest.raises(ConnectionResetError):
            ask(sock, b"crash\n")
        assert process.stdout.read() == "error: serve app.py:main: its process ended with status 9\n"
        assert process.wait() == 1


@pytest.mark.slow
def test_the_service_ends_with_a_killed_command_and_leaves_a_capture():
    scapy = pytest.importorskip("scapy.utils")
    from scapy.layers.inet import IP, TCP

    with serving("--capture", "saved.pcapng") as (process, connect), connect() as sock:
        assert ask(sock) == b"one"
        process.kill()
        assert process.stdout.read() == ""
    packets = scapy.rdpcap("saved.pcapng")
    data = [(packet[IP].src, bytes(packet[TCP].payload)) for packet in packets if packet[TCP].payload]
    assert list(dict.fromkeys(data)) == [("10.80.0.10", b"\n"), ("10.80.0.3", b"one")]
    for packet in packets:
        saved = packet[TCP].chksum
        del packet[TCP].chksum
        assert IP(bytes(packet))[TCP].chksum % 0xFFFF == saved % 0xFFFF


@pytest.mark.slow
def test_exec_gets_the_local_ports_and_gives_the_status():
    done = run(
        "app.py:Several", "--local-port=0:53", "--local-port=0:80", "--exec=echo $JUNEAU_PORT $URL; exit 7"
    )
    dns, web, dns_udp = re.findall(r"127.0.0.1:(\d+)", done.stderr)
    assert (done.returncode, done.stdout, dns_udp) == (7, f"{dns} http://127.0.0.1:{web}/\n", dns)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "status", "text"),
    [
        ("app.py:handel --tcp 80", 2, "did you mean handle?"),
        ("app.py:Failing", 2, "start failing: no database"),
        ("app.py:Several --local-port 0", 2, "listens at 53, 80 (write LOCAL:PORT for each)"),
        ("app.py:main --local-port {used}", 1, "already in use (choose another: --local-port LOCAL:80)"),
        ("app.py:main --capture none/x", 1, "write none/x: no such file"),
    ],
)
def test_errors(args, status, text):
    with socket.create_server(("127.0.0.1", 0)) as used:
        done = run(*args.format(used=used.getsockname()[1]).split())
    assert done.returncode == status
    assert text in done.stderr.splitlines()[-1]
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    "options",
    [
        "--local-port 1",
        "--local --local-port 70000",
        "--local --local-port 0.0.0.0:80",
        "--local --local-port 1:0",
        "--local --local-port 1 --local-port 2:80",
        "--local --local-port 1:80 --local-port 2:80",
    ],
)
def test_wrong_local_ports(options):
    result = CliRunner().invoke(app, ["serve", "app.py:main", *options.split()])
    assert result.exit_code == 2
    assert re.fullmatch(r"error: .*--local-port.*\n", result.output)


@pytest.mark.root
@pytest.mark.slow
def test_in_a_container_the_error_names_the_flag():
    command = ["setpriv", "--bounding-set=-net_admin,-sys_admin", *SERVE, f"{ROOT}/examples/hello.py:Hello"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == 2
    assert re.fullmatch(r"error: .*without CAP_NET_ADMIN.*add --local.*\n", done.stderr)


@pytest.mark.slow
def test_the_last_upload_of_the_command_arrives():
    upload = "bash -c 'head -c 6000000 /dev/zero >/dev/tcp/127.0.0.1/$JUNEAU_PORT'"
    command = [*SERVE, "app.py:count", "--tcp=9", "--local", "--local-port=0", f"--exec={upload}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert (done.returncode, done.stdout) == (0, "got 6000000\n"), done.stderr
