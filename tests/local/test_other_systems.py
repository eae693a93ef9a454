"""What needs no root works without Linux's names and without extras. The rest says so in one line."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.doc_blocks import ROOT, block

pytestmark = pytest.mark.slow

JUNEAU = ("-m", "juneau.cli.main")
MACOS = {
    "PYTHONPATH": str(Path(__file__).with_name("macos")),
    "PATH": os.environ["PATH"],
    "CI": "1",
    "WITHOUT_EXTRAS": "1",
}
IMPORT_ALL = """
import importlib, pkgutil
for package in ("juneau.netstack", "juneau.services", "juneau.testing"):
    for module in pkgutil.walk_packages(importlib.import_module(package).__path__, package + "."):
        importlib.import_module(module.name)
"""
KQUEUE = """
import selectors, socket, threading, time
from juneau.services.built_in.ntp.reference_clocks import node_clock
from juneau.testing.network import Network

def wait():
    one, other = socket.socketpair()
    with one, other, selectors.DefaultSelector() as selector:
        selector.register(one, selectors.EVENT_WRITE | selectors.EVENT_READ)
        print(type(selector).__name__, [events for _, events in selector.select()])
        selector.modify(one, selectors.EVENT_READ)
        threading.Timer(1000, other.send, [b"x"]).start()
        began = time.monotonic()
        print(selector.select(400), [events for _, events in selector.select()])
        print(round(time.monotonic() - began))

with Network(seed=1) as net, net.entered(net.host("h")):
    wait()
print(node_clock())
"""
WINDOWS = """
import asyncio, importlib.metadata, sys
sys.modules.update(dict.fromkeys(["fcntl", "termios", "resource"]))
sys.platform = "win32"
import juneau.netstack.aio, juneau.services
built_in = "services.built_in.ntp.service", "services.built_in.proxy.service"
for name in ("testing.network", *built_in, "cli.main"):
    try:
        importlib.import_module(f"juneau.{name}")
    except (ImportError, SystemExit) as error:
        print(error)
"""


def python(*args, status=0, cwd=ROOT, env=MACOS):
    done = subprocess.run(
        [sys.executable, *args], cwd=cwd, env=env, capture_output=True, text=True, timeout=250
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stderr if status else done.stdout


def test_the_tutorials_of_the_test_kit(tmp_path):
    (tmp_path / "test_fetch.py").write_text(block("docs/tools/test-a-program.md", "test_fetch.py", "python"))
    python(*JUNEAU, "new-service", "guests", cwd=tmp_path)
    assert "7 passed" in python("-m", "pytest", "-q", "-p", "juneau.testing.network.plugin", cwd=tmp_path)


def test_everything_imports_and_the_default_selector_waits_in_virtual_time():
    assert python("-c", IMPORT_ALL + KQUEUE) == "KqueueSelector [2]\n[] [1]\n1000\nNone\n"


def test_the_demo_says_what_it_left_out():
    *_, passed, left_out = python("scripts/demo.py").splitlines()
    assert passed.startswith("demo: passed")
    assert left_out.endswith("a lab cannot run here: not Linux")
    assert "not Linux" in python("scripts/demo.py", status=1, env=MACOS | {"JUNEAU_REQUIRE_ALL": "1"})


def test_serve_works_with_the_flag_that_its_error_names():
    serve = (*JUNEAU, "serve", "examples/hello.py:Hello", "--exec", "curl -s 127.0.0.1:$JUNEAU_PORT")
    assert python(*serve, status=2) == (
        "error: serve: needs Linux (interfaces, namespaces and BPF);"
        " add --local to serve at 127.0.0.1 instead\n"
    )
    assert (
        python(*serve, "--local", "--local-port", "0") == "hello 10.80.0.10, this is hello of serve (2/2)\n"
    )


@pytest.mark.parametrize(
    "command", ["validate -f examples/demo", "explain vpc.spec", "packetdrill tests/scripts/refused.pkt"]
)
def test_commands_that_need_no_root(command):
    assert python(*JUNEAU, *command.split())


def test_the_fast_tier_is_collected_and_names_what_needs_linux():
    with_extras = MACOS | {"WITHOUT_EXTRAS": "0"}  # as `make test` installs them
    output = python("-m", "pytest", "--tier=fast", "--collect-only", "-qq", env=with_extras)
    assert "tests/netstack/aio/" in output
    assert "tests/node/workers/" not in output
    [left_out] = [line for line in output.splitlines() if line.startswith("left out: what needs Linux")]
    assert "node/workers" in left_out


def test_windows():
    lines = python("-c", WINDOWS, env={}).splitlines()
    assert [line.partition(" needs ")[2] for line in lines] == ["Linux or macOS (on Windows, use WSL 2)"] * 4
