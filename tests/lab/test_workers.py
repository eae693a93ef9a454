"""Third-party services run in workers: what one does harms neither the node nor other services."""

from __future__ import annotations

import json
import os
import pty
import re
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from textwrap import indent
from typing import Any, Final

import pytest

from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from juneau.worker.process import forks
from tests.harness.measurements import effort, measure
from tests.lab import labcli
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import NO_DNS_CACHE, TWO_VPCS, LabCli, pod
from tests.lab.workers_lab import (
    _HERE,
    CLIENTS,
    MAPS,
    PODS,
    SEND,
    SERVICES,
    TAP,
    begin,
    others_answer,
    run,
    worker,
)
from tests.stand_ins.ports import reserved_port
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    cli = LabCli(tmp_path_factory.mktemp("workers"))
    cli.up(TWO_VPCS + PODS, *SERVICES, NO_DNS_CACHE)
    yield cli
    cli.run("lab", "down")
    assert cli.leftovers() == []


def kill_worker(lab: LabCli) -> None:
    """Between two processes the pid is 0, which for `kill` means the tests' own process group."""
    os.kill(wait_until(lambda: worker(lab)["pid"]), signal.SIGKILL)


_BLOCK: Final = "import time; time.sleep(3)"
_BAD: Final = {
    "sleeps for 3 s": _BLOCK,
    "loops forever": "while True: pass",
    "allocates without end": "kept = []\nwhile True: kept.append(bytearray(1 << 20))",
    "leaks tasks": "import asyncio\nloop = asyncio.get_running_loop()\n"
    "while True: loop.create_task(asyncio.sleep(1000))",
    "prints without end": "while True: print('x' * 1000)",
    "ends the process": "import os; os._exit(3)",
    "gets SIGKILL": "",
}


@pytest.mark.measures
@pytest.mark.parametrize("what", _BAD)
def test_others_answer_while_a_service(shared: LabCli, what: str) -> None:
    with others_answer(shared):
        if _BAD[what]:
            begin(shared, _BAD[what])
        else:
            kill_worker(shared)
        time.sleep(effort(test=0.5, bench=4))
    wait_until(lambda: run(shared, "result = 'works'") == "works")


def test_a_blocked_worker_is_counted_and_its_stack_is_logged(shared: LabCli) -> None:
    before = worker(shared)["events"].get("worker.blocked", 0)
    run(shared, "def stands_here():\n    import time; time.sleep(4)\nstands_here()")
    wait_until(lambda: "line 2 in stands_here" in shared.log())
    assert worker(shared)["events"]["worker.blocked"] > before


@pytest.mark.parametrize("end", ["raise MemoryError", "sys.exit()", "result = 'child'"])
def test_a_child_that_returns_into_the_event_loop_does_not_disturb_its_worker(
    shared: LabCli, end: str
) -> None:
    pid, warnings = worker(shared)["pid"], shared.log().count(forks.RETURNED)
    code = f"import os, sys\nif not os.fork(): {end}\nelse: result = os.waitstatus_to_exitcode(os.wait()[1])"
    assert run(shared, code) == "1"
    assert (run(shared, "result = 'works'"), worker(shared)["pid"]) == ("works", pid)
    wait_until(lambda: shared.log().count(forks.RETURNED) == warnings + 1)


def test_a_child_can_run_an_event_loop_of_its_own(shared: LabCli) -> None:
    code = """
import asyncio, multiprocessing, sys
def main(): sys.exit(asyncio.run(asyncio.sleep(0.1, 7)))
child = multiprocessing.get_context("fork").Process(target=main)
child.start()
child.join()
result = child.exitcode
"""
    assert run(shared, code) == "7"


def test_a_worker_that_sends_heartbeats_but_does_not_read_is_named_and_then_replaced(shared: LabCli) -> None:
    pid = worker(shared)["pid"]
    run(shared, MAPS + "maps._tell.__self__._channel.transport.pause_reading()")
    [late] = [row for row in shared.status()["services"] if row["error"] == "it has not responded in 5 s"]
    assert late["service"].endswith("eval_service.py")

    wait_until(lambda: worker(shared)["pid"] not in (0, pid))
    assert "was stopped (it sends heartbeats, but does not read what the daemon sends)" in shared.log()
    wait_until(lambda: run(shared, "result = 'works'") == "works")


@pytest.mark.measures
def test_a_killed_worker_is_replaced_and_its_connections_are_reset(shared: LabCli) -> None:
    wait_until(lambda: run(shared, "result = 'works'") == "works")
    code = f"""
import socket, time
link = socket.create_connection({("10.80.0.20", 7100)})
print("open", flush=True)
began = time.monotonic()
try:
    link.recv(1)
except ConnectionResetError:
    print(time.monotonic() - began)
"""
    client = shared.start_in_pod("blue1", sys.executable, "-c", code)
    assert client.stdout is not None
    assert client.stdout.readline() == "open\n"
    kill_worker(shared)
    output, errors = client.communicate(timeout=90)
    assert output, errors
    measure("bad_service.reset", float(output))
    wait_until(lambda: run(shared, "result = 'works'") == "works")


_ATTACKS: Final = {
    "open a packet socket": "import socket; socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 3)",
    "open a Unix socket": "import socket; socket.socket(socket.AF_UNIX)",
    # `socket.socket` would listen in the VPC.
    "listen on the node": "import _socket; s = _socket.socket(); s.bind(('0.0.0.0', 0)); s.listen()",
    "become root": "import os; os.setuid(0)",
    "read the password file": "open('/etc/shadow')",
    "read root's files": "import os; os.listdir('/root/.cache')",
    "see pinned maps": "import os; os.listdir('/sys/fs/bpf')",
    "write outside /tmp": "open('/usr/bin/x', 'w')",
    "change a device": "import os; os.chmod('/dev/null', 0)",
    "outlive the node daemon": "import ctypes, os\nlibc = ctypes.CDLL(None, use_errno=True)\n"
    "if libc.prctl(1, 0, 0, 0, 0): raise OSError(ctypes.get_errno(), '')",
    "make a namespace": "import ctypes, os\nlibc = ctypes.CDLL(None, use_errno=True)\n"
    "if libc.unshare(0x10000000): raise OSError(ctypes.get_errno(), '')",
    "trace a process": "import ctypes, os, time\nlibc = ctypes.CDLL(None, use_errno=True)\n"
    "child = os.fork()\nif not child: time.sleep(3); os._exit(0)\n"
    "try:\n    if libc.ptrace(16, child, 0, 0): raise OSError(ctypes.get_errno(), '')\n"
    "finally: os.kill(child, 9); os.waitpid(child, 0)",
    "change the TAP": TAP + "import fcntl\nfcntl.ioctl(tap, 0x400454CB, 1)",
    "empty the log": "import os; os.ftruncate(2, 0)",
}


@pytest.mark.parametrize("what", _ATTACKS)
def test_a_worker_cannot(shared: LabCli, what: str) -> None:
    code = f"try:\n{indent(_ATTACKS[what], '    ')}\n    result = 'done'\n"
    code += "except OSError as error:\n    result = repr(error)"
    found = run(shared, code)
    assert "Error(" in found, found


def test_a_worker_cannot_send_through_the_overlay_to_other_nodes(tmp_path: Path) -> None:
    send = "import socket; result = socket.socket(type=socket.SOCK_DGRAM).sendto(b'x', ('192.0.2.1', %d))"
    with isolated_host(tmp_path) as lab:
        lab.shell("ip link add out up type veth peer name end; ip link set end up")
        lab.shell("ip address add 192.0.2.2/24 dev out")
        lab.up(TWO_VPCS + pod("blue1", "blue"), *SERVICES[:2])
        assert run(lab, send % 14788) == "1"
        assert "PermissionError" in run(lab, send % 14789)


def test_paths_with_symbolic_links_work_in_the_sandbox_and_show_nothing_more(tmp_path, monkeypatch):
    (tmp_path / "venv").symlink_to(sys.prefix)
    monkeypatch.setattr(labcli, "JUNEAU", [str(tmp_path / "venv/bin/python"), *labcli.JUNEAU[1:]])
    (tmp_path / "v1").mkdir()
    (tmp_path / "v1/allowed").write_text("text")
    (tmp_path / "v1/private").touch()
    current = tmp_path / "current"
    current.symlink_to("v1")

    lab = LabCli(tmp_path / "lab")
    manifests = lab.write(TWO_VPCS + pod("blue1", "blue"))
    try:
        options = (*SERVICES[:2], f"--allow-read={current}/allowed")
        lab.run_cold("lab", "up", "--detach", "-f", manifests, *options, check=True)

        assert run(lab, "import pytest; result = pytest.__file__").startswith(str(tmp_path / "venv"))
        assert run(lab, f"result = open('{current}/allowed').read()") == "text"
        assert run(lab, f"import os; result = os.listdir('{current}')") == "['allowed']"
        assert "NXDOMAIN" in lab.ok_in_pod("blue1", "dig", "none.default.svc.cluster.local")
    finally:
        lab.run("lab", "down")


def test_the_children_of_a_worker_share_its_memory(shared: LabCli) -> None:
    """Each of them alone may have as much as the worker."""
    if not Path("/sys/fs/cgroup/memory").is_dir():
        pytest.skip("no control groups of version 1")
    pid = str(worker(shared)["pid"])
    groups = Path("/sys/fs/cgroup/memory").rglob("jw*/cgroup.procs")
    [group] = [each.parent for each in groups if pid in each.read_text().split()]
    assert int((group / "memory.limit_in_bytes").read_text()) == 1 << 30


def test_a_worker_sees_only_its_own_processes(shared: LabCli) -> None:
    code = "import os; result = [pid for pid in os.listdir('/proc') if pid.isdigit()]"
    assert run(shared, code) == "['1']"


def test_a_worker_reaches_neither_the_node_nor_its_services(shared: LabCli) -> None:
    node = namespaces.path(f"juneau.{shared.settings.name}.node")
    with run_inside(node, lambda: socket.create_server(("0.0.0.0", 0))) as server:
        port = server.getsockname()[1]
        addresses = ["127.0.0.1", "127.1.2.3", "0.0.0.0", "::1", "::ffff:127.0.0.1"]
        addresses += run_inside(node, _own_addresses)
        code = f"""
import socket
result = []
for host in {addresses}:
    try:
        socket.create_connection((host, {port}), timeout=1)
        result.append(host)
    except OSError as error:
        print(host, error)
"""
        assert run(shared, code) == "[]"
        with run_inside(node, lambda: socket.create_connection(("127.0.0.1", port))):
            pass  # others reach it


def _own_addresses() -> list[str]:
    rows = json.loads(subprocess.run(["ip", "-j", "-4", "address"], capture_output=True, check=True).stdout)
    return [info["local"] for row in rows for info in row["addr_info"]]


def test_a_worker_has_egress_without_an_uplink_but_pods_have_none(tmp_path: Path) -> None:
    connect = "import socket; result = socket.create_connection(({!r}, {}), timeout=20).getpeername()[0]"
    with isolated_host(tmp_path) as lab:
        lab.shell("ip address add 198.51.100.7/32 dev lo")
        with lab.inside(lambda: socket.create_server(("0.0.0.0", 0))) as server:
            port = server.getsockname()[1]
            lab.up(TWO_VPCS + PODS + pod("plain", "default"), *SERVICES)
            assert run(lab, connect.format("198.51.100.7", port)).strip("'") == "198.51.100.7"
            assert "Error" in run(lab, connect.format("192.0.0.2", port)), "slirp's alias of the loopback"
            done = lab.in_pod("plain", sys.executable, "-c", connect.format("198.51.100.7", port))
            assert "unreachable" in done.stderr


def test_a_worker_sends_only_from_its_own_addresses_and_only_to_pods(shared: LabCli) -> None:
    status = shared.status()
    target = next(row for row in status["pods"] if row["name"] == "blue2")
    ifindex = socket.if_nametoindex(target["interface"])
    listen = (
        "import socket; s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n"
        "s.bind(('', 5353)); s.settimeout(90)\n"
        "print('ready', flush=True)\nprint(s.recvfrom(99))"
    )
    client = shared.start_in_pod("blue2", sys.executable, "-c", listen)
    assert client.stdout is not None
    assert client.stdout.readline() == "ready\n"
    before = shared.json("drops")["plane"]["bpf.foreign_service"]
    forged = "".join(
        f"send({source!r}, {target['ip']!r}, {ifindex}, 0)\n"
        for source in ("10.80.0.2", "10.80.0.21", "10.80.0.1", "192.0.2.1")
    )
    assert run(shared, SEND + forged) == ""
    assert shared.json("drops")["plane"]["bpf.foreign_service"] == before + 4
    run(shared, SEND + f"send('10.80.0.20', {target['ip']!r}, {ifindex}, 0)")  # its own address
    output, errors = client.communicate(timeout=90)
    assert output.strip() == "(b'forged', ('10.80.0.20', 53))", errors


def test_a_worker_gets_only_the_addresses_of_its_services(shared: LabCli) -> None:
    """It has the channel to the node daemon, through which it asks for addresses."""
    code = """
from juneau.model.ids import Mac, Protocol, ServiceSpec, Vip, VirtualAddr
from juneau.worker.members import id_of
subnet = service.view.subnets['blue']
tenant = service.view.tenant(subnet)
for last in (1, 2, 10, 21):
    maps.add_vip(Vip(tenant, subnet.cidr[last], Mac('0a:00:00:00:00:01')))
for last, port in ((2, 53), (21, 7200)):
    at = VirtualAddr(subnet.cidr[last], port, Protocol.UDP)
    maps.bind_service(ServiceSpec(id_of(service), tenant, at, Mac('0a:00:00:00:00:01')))
"""
    assert run(shared, MAPS + code) == ""
    wait_until(lambda: "is not reserved for anything" in shared.log())
    for client in ("blue2", "green1"):
        shared.ok_in_pod(client, sys.executable, "-I", CLIENTS, "measure", input="")


def test_the_nodes_own_connections_are_as_before(shared: LabCli) -> None:
    with reserved_port() as closed, pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", closed), timeout=30)


@pytest.mark.parametrize("message", ["'vip', [[]], True", "'services', ['dns', 'neighbour']"])
def test_a_malformed_control_message_only_kills_the_worker(shared: LabCli, message: str) -> None:
    pid = worker(shared)["pid"]
    run(shared, MAPS + f"maps._tell(({message}))")
    wait_until(lambda: worker(shared)["pid"] not in (0, pid))
    wait_until(lambda: run(shared, "result = 'works'") == "works")


_GREETING: Final = """
async def handle(reader, writer):
    writer.write(b"{}")
"""
_CALL: Final = (
    f"{sys.executable} -c \"import socket; print(socket.create_connection(('10.80.0.3', 7000)).recv(9))\""
)


def test_serve_reloads_a_changed_file(lab: LabCli, tmp_path: Path) -> None:
    source = tmp_path / "greeting.py"
    source.write_text(_GREETING.format("old"))
    wait = f"until {_CALL} | grep new; do sleep 0.2; done"
    serving = lab.start(
        "serve", f"{source}:handle", "--tcp", "7000", "--reload", "--exec", f"{_CALL}; echo ready; {wait}"
    )
    assert serving.stdout is not None
    assert serving.stdout.readline() == "b'old'\n"
    source.write_text(_GREETING.format("new"))
    output, errors = serving.communicate(timeout=120)
    assert "b'new'" in output, errors


_RELOADED: Final = """
import pathlib, socket, sys, time
source, server = pathlib.Path(sys.argv[1]), ("10.80.0.3", 7000)
def ask(link):
    with link:
        link.send(b"?")
        return link.recv(9).decode()
early, code = socket.create_connection(server, 100), source.read_text()
source.write_text("a typo")
while "SyntaxError" not in pathlib.Path(sys.argv[2]).read_text():
    assert ask(socket.create_connection(server, 100)) == "old"
    time.sleep(0.01)
source.write_text(code.replace("old", "new"))
while (answer := ask(socket.create_connection(server, 100))) == "old":
    time.sleep(0.002)
print(answer, ask(early))
"""


def test_no_request_fails_during_a_reload_or_after_a_typo(lab: LabCli, tmp_path: Path) -> None:
    code = "async def handle(reader, writer):\n    await reader.read(1)\n    writer.write(b'old')\n"
    source, log = lab.write(code, "greeting.py"), tmp_path / "log"
    client = f"{sys.executable} {lab.write(_RELOADED, 'client.py')} {source} {log}"
    with log.open("w") as errors:
        serving = lab.start(
            "serve", f"{source}:handle", "--tcp=7000", "--reload", "--exec", client, stderr=errors
        )
    assert serving.communicate(timeout=150)[0] == "new old\n", log.read_text()


def test_a_worker_that_cannot_start_is_reported_and_retried_with_backoff(lab: LabCli, tmp_path: Path) -> None:
    source, good = tmp_path / "eval_service.py", (_HERE / "eval_service.py").read_text()
    source.write_text(good)
    lab.up(TWO_VPCS + pod("blue1", "blue"), "--service", f"{source}:Anything")
    source.write_text("raise ValueError('cannot start')")
    kill_worker(lab)
    wait_until(lambda: lab.log().count("ended with status 1") >= 2)
    first, second, *_ = map(float, re.findall(r"ended with status 1: started again in (\S+) s", lab.log()))
    assert first < second
    assert f'File "{source}", line 1' in lab.log()
    assert "cannot start" in worker(lab)["problem"]
    source.write_text(good)
    wait_until(lambda: run(lab, "result = 'works'") == "works")


def test_breakpoint_opens_the_debugger_on_the_terminal(lab: LabCli, tmp_path: Path) -> None:
    """Also for longer than a blocked worker may live."""
    source = tmp_path / "stops.py"
    source.write_text(
        "async def handle(reader, writer):\n    found = 'a value'\n    breakpoint()\n"
        "    writer.write(b'went on')\n"
    )
    ours, terminal = pty.openpty()
    with open(ours, "r+b", buffering=0) as keys:
        serving = lab.start(
            *("serve", f"{source}:handle", "--tcp", "7000", "--exec", _CALL),
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
        )
        os.close(terminal)
        seen = _read_until(keys, b"(Pdb) ")
        time.sleep(12)
        keys.write(b"print(found * 2)\n")
        seen += _read_until(keys, b"a valuea value")
        keys.write(b"continue\n")
        seen += _read_until(keys, b"b'went on'")
        assert serving.wait(timeout=90) == 0, seen


def _read_until(keys: Any, wanted: bytes) -> bytes:
    seen = b""
    while wanted not in seen:
        assert select.select([keys], [], [], 90)[0], seen
        seen += keys.read(1000)
    return seen
