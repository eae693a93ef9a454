"""What `juneau run` adds to a sandbox: handlers, a bad link, a capture, and ports of loopback."""

import json
import os
import re
import select
import shlex
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from juneau.model.denials import MAX_LINES
from tests.docs.doc_blocks import block
from tests.run.run_machine import PAGE, PYTHON, TIMEOUT_S, UID, WITH_PYTHON
from tests.servers import consoles

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

SEED = "--seed=0"
"""Some seeds drop both attempts of a lookup."""
URL = "https://api.example.com/README"
NODE = f"fetch('{URL}').then(r => r.text()).then(t => process.stdout.write(t))"
JAVA = """public class Get { public static void main(String[] a) throws Exception {
    java.net.URI.create(a[0]).toURL().openStream().transferTo(System.out); } }"""
GO = """package main
import ("io"; "net/http"; "os")
func main() { r, err := http.Get(os.Args[1]); if err != nil { panic(err) }; io.Copy(os.Stdout, r.Body) }"""
CLIENTS = {
    "curl": f"curl -sSf {URL}",
    "git": "git clone -q https://api.example.com/hello && cat hello/README",
    "node": f"node -e {shlex.quote(NODE)}",
    "java": f"java Get.java {URL}",
    "go": f"./get {URL}",
    "python3": f"""{PYTHON} -c "import requests; print(requests.get('{URL}').text, end='')" """,
}
FILES = """
from starlette.staticfiles import StaticFiles
from starlette.responses import PlainTextResponse

async def app(scope, receive, send):
    inner = PlainTextResponse("hello\\n") if scope.get("path") == "/README" else StaticFiles(directory={!r})
    await inner(scope, receive, send)
"""
ECHO = """
async def handle(reader, writer):
    while data := await reader.read(1 << 16):
        writer.write(data)
        await writer.drain()
"""


@pytest.fixture
def echo(cwd):
    (cwd / "echo.py").write_text(ECHO)
    return "--serve=echo.test:7=echo.py:handle"


@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_reaches_a_handler_over_https(user, cwd, client):
    if not (found := shutil.which(client)):
        pytest.skip(f"{client} is not installed")
    (cwd / "mock.py").write_text(FILES.format(str(user.machine.folder / "www")))
    (cwd / "Get.java").write_text(JAVA)
    if client == "go":
        (cwd / "get.go").write_text(GO)
        subprocess.run(["go", "build", "get.go"], cwd=cwd, check=True)
    options = [*WITH_PYTHON, "--serve=api.example.com=mock.py:app"]
    if client in ("node", "java"):  # CI may have them outside /usr
        program = Path(found).resolve()
        options += [f"--allow-read={program.parents[1]}", f"--env=PATH={program.parent}:/usr/bin:/bin"]
    assert user.ok(*options, "sh", "-c", CLIENTS[client]) == "hello\n"


@pytest.mark.parametrize("pattern", ["*.example.com", "*"])
def test_a_pattern_has_a_certificate_for_each_of_its_names(user, cwd, pattern):
    (cwd / "mock.py").write_text(FILES.format("/usr"))
    urls = URL, URL.replace("api", "a.b.c")
    assert user.ok(f"--serve={pattern}=mock.py:app", "curl", "-sS", *urls) == "hello\n" * 2


def test_a_console_on_loopback_is_closed_to_the_command(user, cwd):
    shutil.copy(consoles.__file__, cwd)
    script = "for port in 80 7001; do (head -n 1 </dev/tcp/a.test/$port) 2>/dev/null || echo closed; done"
    assert user.ok("--serve=a.test=consoles.py:Shop", "bash", "-c", script) == "hello\nclosed\n"


def test_the_ports_of_the_option_move_from_a_programs_console_to_its_public_server(user, cwd):
    (cwd / "program.py").write_text("""
import asyncio

async def main():
    await asyncio.start_server(lambda _, writer: writer.write(b"console\\n"), "127.0.0.1", 7001)
    public = await asyncio.start_server(lambda _, writer: writer.write(b"hello\\n"), "0.0.0.0", 7000)
    await public.serve_forever()
""")
    assert (
        user.ok("--serve=a.test=program.py:main", "bash", "-c", "head -n 1 </dev/tcp/a.test/80") == "hello\n"
    )


def test_the_mock_of_the_page(caller, cwd):
    (cwd / "mock.py").write_text(block(PAGE, "mock", "python"))
    _juneau, _run, *arguments = shlex.split(block(PAGE, "serve", "sh").replace("\\\n", ""))
    assert json.loads(caller.ok(SEED, *arguments)) == {"id": 7, "name": "Ada"}
    fields = ["-Y", "dns.flags.response == 1 && dns.a || tls.handshake.type == 1", "-T", "fields"]
    fields += ["-e", "dns.qry.name", "-e", "tls.handshake.extensions_server_name"]
    read = subprocess.run(
        ["tshark", "-r", cwd / "run.pcapng", *fields], capture_output=True, text=True, check=True
    )
    assert set(read.stdout.splitlines()) == {"api.example.com\t", "\tapi.example.com"}


def test_a_handler_runs_as_the_user_and_has_a_key_that_the_command_lacks(caller, cwd):
    (cwd / "keys.py").write_text("""import os, httpx
from flask import Flask
app = Flask(__name__)
@app.get("/")
def index():
    text = httpx.get("http://www.example.com/source/README", trust_env=False).text
    return f"{os.getresuid()} {os.environ['KEY']} {text}"
""")
    script = "curl -sS https://api.test; curl -sS api.test; echo key $KEY; curl -s www.example.com; echo $?"
    printed = caller.ok("--serve=api.test=keys.py:app", "sh", "-c", script, env={"KEY": "k"})
    assert printed.splitlines() == [f"{(UID,) * 3} k hello"] * 2 + ["key", "6"]


def test_the_authority_is_trusted_in_that_run_alone(user, cwd):
    (cwd / "mock.py").write_text(FILES.format("/usr"))
    option, saved = "--serve=api.example.com=mock.py:app", "cat $NODE_EXTRA_CA_CERTS >old.crt"
    user.ok(option, "sh", "-c", saved + "; ! grep -rl 'PRIVATE KEY' /run")
    assert user.run(option, "curl", "--cacert", "old.crt", "--capath", "/none", URL).returncode == 60
    assert (cwd / "old.crt").read_text() not in Path("/etc/ssl/certs/ca-certificates.crt").read_text()


def test_the_command_cannot_change_what_juneau_runs_or_opens(user, cwd):
    (cwd / "lib").mkdir()
    (cwd / "lib/__init__.py").write_text("")
    (cwd / "mock.py").write_text("""import importlib, lib
async def handle(reader, writer):
    for attempt in (lambda: importlib.import_module("late"), lambda: open("data"), lambda: open("link")):
        try:
            writer.write(b"%a\\n" % attempt())
        except (ImportError, OSError) as error:
            writer.write(b"refused\\n")
""")
    for each in (cwd / "lib", cwd / "mock.py", cwd / "lib/__init__.py"):
        os.chown(each, UID, -1)
    script = """for change in 'echo >mock.py' 'rm mock.py' 'echo >lib/new.py' 'mv lib old' 'rm out.pcapng'; do
            sh -c "$change" 2>/dev/null && echo "$change"
        done
        echo 'print("planted")' >late.py; echo >data; ln -s /etc/passwd link; cat </dev/tcp/a.test/9"""
    options = "--serve=a.test:9=mock.py:handle", "--capture=out.pcapng"
    done = user.run(*options, "bash", "-c", script)
    assert done.stdout.split() == ["refused"] * 3
    assert re.findall("juneau: denied '(.*)' to a handler", done.stderr) == ["data", "link"]


def test_a_capture_does_not_follow_a_link(user, cwd):
    (cwd / "out.pcapng").symlink_to(cwd.parent / "hidden/file")
    assert "a symbolic link leads to" in user.run("--capture=out.pcapng", "true").stderr
    assert not (cwd.parent / "hidden/file").exists()


def test_a_thousand_connections_at_once(user, echo):
    script = """import resource, socket
resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
head = b"HEAD / HTTP/1.0\\r\\n\\r\\n"
for at, request, reply in (("echo.test", 7), b"x", b"x"), (("www.example.com", 80), head, b"H"):
    sockets = [socket.create_connection(at, 100) for _ in range(1000)]
    for each in sockets:
        each.sendall(request)
    print(sum(each.recv(1) == reply for each in sockets))"""
    assert user.ok(echo, "--allow=www.example.com", "python3", "-c", script).split() == ["1000", "1000"]


def test_floods_leave_memory_bounded(user, echo):
    script = """import contextlib, os, resource, socket, sys
resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
echo, far = map(socket.gethostbyname, ("echo.test", "www.example.com"))
print(flush=True), input()
kept = [socket.create_connection((echo, 7)) for _ in range(900)]
for each in kept * 3:  # they never read
    each.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        each.send(bytes(1 << 20))
udp = socket.socket(type=socket.SOCK_DGRAM)
for n in range(20_000):
    udp.sendto(os.urandom(n % 5000), [("11.80.0.2", 53), (far, 7), (f"12.0.{n % 256}.1", n + 1)][n % 3])
    with socket.socket() as tcp:
        tcp.setblocking(False)
        tcp.connect_ex((f"13.0.{n % 256}.1", n + 1))
for each in kept:
    each.close()
with socket.create_connection((echo, 7)) as last:
    last.sendall(b"alive")
    print(last.recv(9).decode(), flush=True), input()"""

    def peak_mib():
        return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) >> 10

    with user.start(echo, "--allow=www.example.com:7", "python3", "-c", script) as process:
        process.stdout.readline()
        before = peak_mib()
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == "alive\n"
        assert peak_mib() - before < 400
        printed = process.communicate("\n", TIMEOUT_S)[1]
    assert printed.splitlines()[MAX_LINES] == "juneau: there were too many flows to list all denials"
    assert printed.count("denied") == MAX_LINES


TRANSFER = """import os, socket, sys, threading, time
address, data = socket.gethostbyname("echo.test"), os.urandom(int(sys.argv[1]))
began = time.monotonic()
sock = socket.create_connection((address, 7))
connected = time.monotonic()
threading.Thread(target=sock.sendall, args=(data,)).start()
assert sock.makefile("rb").read(len(data)) == data
counters = dict(zip(*(line.split() for line in open("/proc/net/snmp") if line.startswith("Tcp:"))))
print(connected - began, time.monotonic() - connected, counters["RetransSegs"])"""


@pytest.mark.parametrize(
    ("option", "size", "at_least"),
    [
        ("--delay=300ms", 1, (0.3, 0.3, 0)),
        ("--rate=2mbit", 250_000, (0, 1, 0)),
        (f"--loss=3% {SEED}", 1_000_000, (0, 0, 1)),
        ("--env=A=", 50_000_000, (0, 0, 0)),
    ],
)
def test_data_crosses_a_bad_link_whole(user, echo, option, size, at_least):
    """`at_least`: the seconds of the handshake and of the transfer, and the kernel's retransmissions."""
    found = map(float, user.ok(echo, *option.split(), "python3", "-c", TRANSFER, str(size)).split())
    assert all(each >= least for each, least in zip(found, at_least, strict=True))


def test_what_the_command_has_sent_arrives_after_its_exit(user, cwd):
    (cwd / "count.py").write_text("""import os, tempfile
async def handle(reader, writer):
    with tempfile.TemporaryDirectory() as own:  # its removal uses relative names, which the guard must allow
        os.mkdir(f"{own}/directory")
        size = len(await reader.read())
    print(size, flush=True)""")
    script = "head -c 300000 /dev/zero >/dev/tcp/a.test/9"
    done = user.run("--serve=a.test:9=count.py:handle", "--delay=100ms", "bash", "-c", script)
    assert (done.stdout, done.stderr) == ("", "300000\n")


@pytest.mark.parametrize("waiting", ["time.sleep(999)", "await asyncio.to_thread(time.sleep, 999)"])
def test_a_handler_that_never_ends_delays_neither_a_signal_nor_the_exit(user, cwd, waiting):
    (cwd / "stuck.py").write_text(f"import asyncio, time\nasync def handle(r, w):\n print('in')\n {waiting}")
    script = "trap 'exit 9' TERM; exec 3<>/dev/tcp/a.test/9; sleep 999 & wait"
    with user.start("--serve=a.test:9=stuck.py:handle", "bash", "-c", script) as process:
        assert process.stderr.readline() == "in\n"
        process.terminate()
        assert "a handler does not end" in process.communicate(timeout=TIMEOUT_S)[1]
    assert process.returncode == 9


FORKS = """import multiprocessing, os, signal, time
fork = multiprocessing.get_context("fork")

def app(environ, start_response):
    statuses = []
    for number in (signal.SIGTERM, signal.SIGUSR1):
        for pause in (0, 0.2):  # also before the child has run any Python code
            child = fork.Process(target=time.sleep, args=(20,))
            child.start()
            time.sleep(pause)
            os.kill(child.pid, number)
            child.join()
            statuses.append(child.exitcode)
    with fork.Pool(1) as pool:
        statuses += pool.map(abs, [-1])
    start_response("200 OK", [])
    return [repr(statuses).encode()]
"""
WORKER = """import os
if not os.fork():  # as a pool's worker. It ends when the test closes stdin.
    os.close(1), os.close(2), os.read(0, 1), os._exit(0)
async def handle(reader, writer): pass
"""


def test_a_signal_for_the_child_of_a_handler_ends_that_child_and_not_the_command(user, cwd):
    (cwd / "forks.py").write_text(FORKS)
    before = "env", "--default-signal"
    assert user.ok("--serve=a.test:80=forks.py:app", "curl", "-sS", "a.test", before=before) == str(
        [-15, -15, -10, -10, 1]
    )


def test_the_command_ends_with_juneau_while_the_child_of_a_handler_lives(user, cwd):
    (cwd / "worker.py").write_text(WORKER)
    with user.start("--serve=a.test:9=worker.py:handle", "sh", "-c", "echo ready; sleep 300") as process:
        assert process.stdout.readline() == "ready\n"
        process.kill()
        assert select.select([process.stdout], [], [], TIMEOUT_S)[0]
        assert process.stdout.read() == ""


def test_a_handler_that_forks_and_then_fails_to_load_ends_the_run(user, cwd):
    (cwd / "worker.py").write_text(WORKER)
    with user.start("--serve=a.test:9=worker.py:missing", "true") as process:
        assert process.wait(TIMEOUT_S) == 2


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "0.0.0.0"])
def test_a_published_port(caller, host):
    server = "python3", "-u", "-m", "http.server", "-b", host, "8000"
    with caller.start("--publish=9000:8000", *server) as process:
        try:
            assert process.stdout.readline().startswith("Serving")
            assert "Directory listing" in caller.machine.shell("curl -sS --noproxy '*' 127.0.0.1:9000")
            with pytest.raises(ConnectionRefusedError):
                caller.machine.inside(lambda: socket.create_connection(("11.2.0.1", 9000)))
        finally:
            process.terminate()


def test_only_the_named_port_of_loopback_is_open(caller):
    places = "localhost:81 127.0.0.1:81 localhost:80 localhost:8080"
    script = f"for at in {places}; do curl -so /dev/null $at; echo $?; done"
    assert caller.ok("--allow-loopback=81:8080", "sh", "-c", script).split() == ["0", "0", "7", "7"]


def test_the_line_of_the_page_loads_nothing_that_its_command_has_left(user, cwd):
    (cwd / "mock.py").write_text(block(PAGE, "mock", "python"))
    names = "uvloop httptools websockets wsproto watchfiles werkzeug bcrypt dotenv winreg sitecustomize"
    script = f"""for each in {names}; do echo 'open("{cwd.parent}/hidden/ran", "w")' >$each.py; done
        curl -sS https://api.example.com"""
    for _ in range(2):
        assert json.loads(user.ok("--serve=api.example.com=mock.py:app", "sh", "-c", script))["id"] == 7
    assert not (cwd.parent / "hidden/ran").exists()


def test_a_handler_that_serves_at_import_is_stopped(user, cwd):
    (cwd / "script.py").write_text("import flask\napp = flask.Flask('script')\napp.run(port=0)\n")
    done = user.run("--serve=a.test=script.py:app", "true")
    assert "line 3 of script.py runs a server on port " in done.stderr
    assert done.returncode
