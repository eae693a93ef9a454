"""The built-in services run in a sandboxed process, which does not share its fate with the node daemon."""

from __future__ import annotations

import os
import re
import signal
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from juneau.node.workers.built_in_lifecycle import WRITABLE_MAPS
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps.dns_cache import LEASE_S
from juneau.packetplane.maps.pinned_map_readers import open_map
from tests.harness.measurements import effort, measure
from tests.lab.labcli import pod, read_if_there
from tests.lab.services_lab import DNS, ECHO, check_new_pod, no_connection_lost, no_query_lost, services_lab
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

_INSIDE = """
import errno, os, socket
from juneau.packetplane.bpf import maps
from juneau.services import VirtualService

def packet_socket():
    links = (fd for fd in range(999) if os.path.realpath(f"/proc/self/fd/{fd}").count("socket:"))
    return next(each for fd in links if (each := socket.socket(fileno=os.dup(fd))).family == socket.AF_PACKET)

class Inside(VirtualService):
    '''It has the address of DNS, so a lab runs it in that process.'''
    offset, udp_ports = 2, (7,)

    def handle_udp(self, request, responder):
        try:
            return repr(eval(request.payload)).encode()
        except OSError as error:
            return errno.errorcode[error.errno].encode()
"""
_ASK = """
import socket, sys
link = socket.socket(type=socket.SOCK_DGRAM)
link.settimeout(60)
link.sendto(sys.argv[3].encode(), (sys.argv[1], int(sys.argv[2])))
print(link.recv(999).hex())
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    source = tmp_path_factory.mktemp("source") / "inside.py"
    source.write_text(_INSIDE)
    with services_lab(tmp_path_factory.mktemp("built-in"), "--service", f"{source}:Inside") as lab:
        yield lab
        assert "Traceback" not in lab.log()
        process = Path(f"/proc/{lab.status()['servicesPid']}/cmdline")
    wait_until(lambda: not read_if_there(process))


def ask(lab, address, port, text):
    return bytes.fromhex(lab.ok_in_pod("a", sys.executable, "-I", "-c", _ASK, address, str(port), text))


@contextmanager
def stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):  # the daemon has replaced it
            os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize(
    ("code", "result"),
    [
        ("0 in (*os.getresuid(), *os.getresgid(), *os.getgroups())", "False"),
        ("os.listdir('/var/run')", "ENOENT"),  # where a Pod's token is
        ("os.stat('{api}')", "ENOENT"),
        ("socket.socket(socket.AF_UNIX)", "EPERM"),
        ("socket.socket(socket.AF_PACKET, socket.SOCK_RAW)", "EPERM"),
        ("packet_socket().setsockopt(socket.SOL_SOCKET, 27, 0)", "EPERM"),  # SO_DETACH_FILTER
        ("maps.open_pin('{pins}/nic_map')", "EPERM"),
        ("maps.create_map('x', maps.MapInfo(1, 4, 4, 1, 0))", "EPERM"),
        ("[each for each in os.listdir('/proc') if each.isdigit()]", "['1']"),
    ],
)
def test_the_sandbox(shared, code, result):
    code = code.format(api=shared.state.api, pins=shared.settings.plane.pin_path)
    assert ask(shared, "10.80.0.2", 7, code).decode() == result


def test_it_has_the_tap_and_only_its_own_maps(shared):
    held = "".join(map(read_if_there, Path(f"/proc/{shared.status()['servicesPid']}/fdinfo").iterdir()))
    opened = [open_map(shared.settings.plane, spec) for spec in (*WRITABLE_MAPS, abi.CALLER_MAP)]
    allowed = "".join(Path(f"/proc/self/fdinfo/{each.fd}").read_text() for each in opened)
    for each in opened:
        each.close()
    assert set(re.findall("map_id:.*", held)) == set(re.findall("map_id:.*", allowed))
    assert all(spec.name.startswith(("dns_", "name_", "resolved_")) for spec in WRITABLE_MAPS)
    callers = re.findall("map_id:.*", allowed)[-1]
    [info] = (each for each in re.split("(?m)^pos:", held) if f"{callers}\n" in each)
    assert int(re.findall(r"(?m)^flags:\s+(\d+)", info)[0], 8) & os.O_ACCMODE == os.O_RDONLY
    assert set(re.findall(r"iff:\s(.*)", held)) == {shared.settings.plane.tap_name}


@pytest.mark.measures
def test_all_services_answer_while_the_daemon_is_stopped(shared):
    pids = shared.pids()
    with stopped(pids[0]), no_query_lost(shared, DNS, ECHO) as figures:
        time.sleep(effort(test=LEASE_S + 1, bench=60))
        with no_connection_lost(shared):
            assert ask(shared, "10.80.0.3", 123, "#" + "x" * 47)[24:32] == b"x" * 8  # NTP's origin timestamp
            shared.ok_in_pod("a", "ping", "-c1", "-W60", "10.80.0.1")
    measure("stopped_daemon.slowest", figures["slowest_ms"])
    assert shared.pids() == pids


def test_the_next_daemon_adopts_the_process_with_its_connections(shared):
    daemon, services, worker = shared.pids()
    with no_query_lost(shared, DNS, ECHO), no_connection_lost(shared):
        os.kill(daemon, signal.SIGKILL)
        wait_until(lambda: shared.log().count("the services of this daemon answer") == 2)
        check_new_pod(shared, "after-daemon")
    assert shared.pids()[1:] == [services, worker]


@pytest.mark.parametrize("turn", ["adopted", "child"])
def test_a_killed_process_is_replaced_while_the_others_go_on(shared, turn):
    daemon, services, worker = shared.pids()
    with no_query_lost(shared, ECHO):
        os.kill(services, signal.SIGKILL)
        wait_until(lambda: shared.status()["servicesPid"] not in (0, services))
        check_new_pod(shared, turn)
    assert shared.pids()[::2] == [daemon, worker]
    assert shared.json("drops")["workers"]["built-in"]["worker.restarts"] > 0


def test_a_pod_starts_while_the_process_reads_nothing(shared):
    with stopped(shared.status()["servicesPid"]):
        shared.ok("apply", "-f", shared.write(pod("early", "blue"), "pod.yaml"))
        shared.ok("wait", "pod", "early")
    check_new_pod(shared, "early")


@pytest.mark.slow
def test_a_query_to_a_hung_process_is_answered_by_the_next_one(shared):
    with stopped(hung := shared.status()["servicesPid"]):
        assert ask(shared, "10.80.0.2", 7, "6 * 7") == b"42"
    assert shared.status()["servicesPid"] != hung
    assert "worker built-in: blocked for" in shared.log()
