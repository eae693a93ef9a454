"""An import that runs a server is stopped with advice, and every other import is left alone."""

import asyncio
import os
import socket
import subprocess
import sys

import pytest

from juneau.services import import_watch
from juneau.testing.network import Network
from juneau.worker.load import resolve

pytestmark = pytest.mark.slow

ADVICE = 'so the import would never end (put it under `if __name__ == "__main__":`)'
HEAD = """\
import asyncio, http.server, socket, socketserver, threading, time
def web(): return http.server.HTTPServer(("127.0.0.1", 0), None)
async def listen(): await asyncio.start_server(print, "127.0.0.1", 0); await asyncio.Event().wait()
def main(): pass
"""
LOADER = """
import sys
from juneau.services import LoadError, import_watch, load_service
import_watch._TICK_S = 0.2
try:
    load_service(sys.argv[1])
    print("loaded")
except LoadError as error:
    print(error)
    sys.exit(2)
"""
METRICS = "import prometheus_client; prometheus_client.start_http_server(0, '127.0.0.1'); "
SLOW_S = 2.5  # the loader above would stop a server after 1.2 s

SERVERS = {
    "asyncio": "asyncio.run(listen())",
    "accept": "socket.create_server(('127.0.0.1', 0)).accept()",
    "socketserver": "web().serve_forever()",
    "beside metrics": METRICS + "web().serve_forever()",
    "thread": "thread = threading.Thread(target=web().serve_forever); thread.start(); thread.join()",
    "daemon": "threading.Thread(target=web().serve_forever, daemon=True).start(); time.sleep(1e6)",
    # Each process has a loopback address of its own, because the port must be a fixed one.
    "udp": "import os; ip = socket.inet_ntoa((0x7F80_0000 + os.getpid()).to_bytes(4)); "
    "socketserver.UDPServer((ip, 5300), None).serve_forever()",
    "flask": "import flask; flask.Flask('x').run(port=0)",
    "uvicorn": "import uvicorn; uvicorn.run(print, port=0, lifespan='off')",
    "aiohttp": "from aiohttp import web; web.run_app(web.Application(), host='127.0.0.1', port=0)",
    "grpc": "import grpc, concurrent.futures as f; s = grpc.server(f.ThreadPoolExecutor()); "
    "s.add_insecure_port('127.0.0.1:0'); s.start(); s.wait_for_termination()",
}
HARMLESS = {
    "slow": f"time.sleep({SLOW_S})",
    "metrics": METRICS + f"time.sleep({SLOW_S})",
    "metrics and a loop": METRICS + f"asyncio.run(asyncio.sleep({SLOW_S}))",
    "uvloop in a daemon": "import uvloop; "
    f"threading.Thread(target=uvloop.run, args=[listen()], daemon=True).start(); time.sleep({SLOW_S})",
    "a slow thread": f"threading.Thread(target=time.sleep, args=[{SLOW_S}]).start()",
    "a closed listener": f"web().server_close(); time.sleep({SLOW_S})",
    "a UDP client": "s = socket.socket(type=socket.SOCK_DGRAM); s.bind(('127.0.0.1', 0)); "
    f"time.sleep({SLOW_S})",
    # debugpy waits in this way for its adapter.
    "a debugger": f"""exec("def listen(): s = web(); time.sleep({SLOW_S})", debugger := """
    "dict(globals(), __name__='debugpy.server.api')); debugger['listen']()",
}


def load(folder, code, reference="script.py:main"):
    (folder / "script.py").write_text(HEAD + code)
    command = [sys.executable, "-P", "-c", LOADER, reference]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100)


@pytest.mark.parametrize("kind", SERVERS)
def test_a_server_is_stopped(tmp_path, kind):
    done = load(tmp_path, SERVERS[kind])
    assert "load script.py:main: line 5 of script.py runs a server on port " in done.stdout, done.stderr
    assert ADVICE in done.stdout
    assert done.returncode == 2


def test_the_error_names_the_imported_file_that_serves(tmp_path):
    (tmp_path / "other.py").write_text(HEAD + "\nweb().serve_forever()")
    assert "load script:main: line 6 of other.py runs" in load(tmp_path, "import other", "script:main").stdout


def test_a_server_that_catches_every_exception_ends_the_process(tmp_path):
    done = load(tmp_path, "server = web()\nwhile True:\n try: server.serve_forever()\n except: pass")
    assert ADVICE in done.stderr
    assert done.returncode == 2


def test_a_server_in_a_thread_that_is_no_daemon_does_not_block_the_exit(tmp_path):
    done = load(tmp_path, "threading.Thread(target=web().serve_forever).start()")
    assert "has started a server in a thread that never ends" in done.stderr
    assert (done.stdout, done.returncode) == ("loaded\n", 2)


def test_an_import_that_ends_after_the_interrupt_fails_too(tmp_path):
    assert ADVICE in load(tmp_path, "try: web().serve_forever()\nexcept: pass").stdout


@pytest.mark.parametrize("kind", HARMLESS)
def test_another_import_is_left_alone(tmp_path, kind):
    done = load(tmp_path, HARMLESS[kind])
    assert (done.stdout, done.returncode) == ("loaded\n", 0), done.stderr


def test_a_long_wait_gets_a_warning(tmp_path):
    code = """\
import logging
warned = threading.Event()
logging.getLogger("juneau.services.import_watch").addFilter(lambda _: warned.set() or True)
warned.wait()
time.sleep(1)"""
    done = load(tmp_path, code)
    assert "the import still waits in line " in done.stderr
    assert done.stdout == "loaded\n"


def test_the_search_for_ports_leaves_sockets_blocking():
    with socket.create_server(("127.0.0.1", 0)) as sock:
        socket.setdefaulttimeout(5)
        try:
            assert sock.getsockname()[1] in import_watch._listening_ports()
        finally:
            socket.setdefaulttimeout(None)
        assert os.get_blocking(sock.fileno())


def test_in_a_simulated_network_a_server_ends_at_the_time_limit(tmp_path, monkeypatch):
    (tmp_path / "simulated_script.py").write_text(HEAD + "web().serve_forever()")
    monkeypatch.setattr(sys, "path", [*sys.path])
    with pytest.raises(TimeoutError), Network(seed=1) as net:
        net.run(
            asyncio.to_thread(resolve, f"{tmp_path}/simulated_script.py:main"), on=net.host("h"), timeout=60
        )
