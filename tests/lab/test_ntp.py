"""Real NTP clients in Pods without egress. None of them changes the clock of this machine."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from juneau.node.observe.client import get
from juneau.services.built_in.ntp.message import SECOND
from juneau.services.built_in.ntp.reference_clocks import MAX_DISTANCE
from tests.harness.measurements import measure
from tests.lab.labcli import JUNEAU, LabCli
from tests.manifests.manifest_text import pod, subnet, vpc
from tests.services.ntp.time_server import TimeServer
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

SOURCE = f"127.77.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
"""Port 123 of an address that no other test uses."""
NOBODY = "127.78.0.1"
SERVER = "10.80.0.3"
OWN_FILE = "include /etc/chrony/chrony.conf"
"""What the init container has written."""
OFTEN = f"server {SERVER} iburst minpoll 0 maxpoll 0"
MODES = """
import socket
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.settimeout(60)
for mode in (0, 1, 2, 4, 5, 6, 7, 3):  # answers keep this order, and repeat the transmit timestamp
    sock.sendto(bytes([0x20 | mode] + [mode] * 99), ("10.80.0.3", 123))
answer = sock.recv(2000)
print(answer[24], len(answer))
"""


class Chrony:
    """The state of a running chronyd."""

    def __init__(self, socket: str) -> None:
        self._socket = socket

    def ask(self, what: str) -> list[list[str]]:
        command = ["chronyc", "-h", self._socket, "-c", what]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        return [line.split(",") for line in done.stdout.splitlines()]

    def source(self) -> tuple[str, str, int, int]:
        """Return the state (`*`: selected), the address, the stratum, and the last 8 polls as bits."""
        for _, state, address, stratum, _, reach, *_ in self.ask("sources"):
            return state, address, int(stratum), int(reach, 8)
        return "", "", 0, 0

    def replies(self) -> tuple[int, int]:
        """Return how many have come, and how many of them chronyd uses."""
        received, _, good = self.ask("ntpdata")[0][31:34]  # newer versions have further columns
        return int(received), int(good)


@contextmanager
def chronyd(
    *directives: str, prefix: tuple[str, ...] = (), env: dict[str, str] | None = None
) -> Iterator[Chrony]:
    """Run it with `-x`: it does not touch the clock."""
    with tempfile.TemporaryDirectory() as folder:  # a short path, as for all sockets
        socket = f"{folder}/socket"
        files = (f"pidfile {folder}/pid", f"bindcmdaddress {socket}", "cmdport 0")
        program = shutil.copy(str(shutil.which("chronyd")), folder)  # AppArmor confines the original
        command = [*prefix, program, "-x", "-d", "-u", "root", *directives, *files]
        with Path(folder, "log").open("w+") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env=env)
            try:
                wait_until(lambda: Path(socket).exists() or process.poll() is not None)
                assert process.poll() is None, Path(folder, "log").read_text()
                yield Chrony(socket)
            finally:
                process.terminate()
                process.wait(timeout=60)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, require: Callable[[str], None]) -> Iterator[LabCli]:
    require("" if shutil.which("chronyd") else "no chronyd (apt install chrony)")
    lab = LabCli(tmp_path_factory.mktemp("ntp"))
    servers = {"blue": SOURCE, "green": SOURCE, "lost": NOBODY}
    objects = [
        text
        for name, server in servers.items()
        for text in (
            vpc(name, f"{{virtualServices: {{ntp: {{enabled: true, upstreams: [{server}]}}}}}}"),
            subnet(name, name),
            pod(name, name, "10.80.0.10", "{containers: [{name: main, image: none}]}"),
        )
    ]
    with chronyd("local stratum 3", f"bindaddress {SOURCE}", "allow"):
        lab.up("\n---\n".join(objects))
        yield lab
        lab.run("lab", "down")
    assert lab.leftovers() == []


def assert_right_time(offset_s: float) -> None:
    """Half of any stall adds to the offset. tests/services/ntp checks it exactly, in virtual time."""
    assert abs(offset_s) < 10
    measure("ntp.offset", abs(offset_s) * 1000)


def client(lab: LabCli, pod: str, directive: str) -> AbstractContextManager[Chrony]:
    return chronyd(directive, prefix=(*JUNEAU, "lab", "exec", pod, "--"), env=lab.env)


@pytest.mark.measures
def test_chronyd_selects_our_server_and_stays_with_it(shared: LabCli):
    with client(shared, "blue", OWN_FILE) as blue, client(shared, "green", OFTEN) as green:
        for chrony in (blue, green):
            wait_until(lambda chrony=chrony: chrony.source()[:3] == ("*", SERVER, 4))
        wait_until(lambda: green.source()[3] == 0o377)
        assert green.source()[:3] == ("*", SERVER, 4)
        (tracking,) = green.ask("tracking")
        assert_right_time(float(tracking[5]))
        measure("ntp.dispersion", float(tracking[11]) * 1000)


@pytest.mark.slow
@pytest.mark.parametrize(("margin_s", "state"), [(-0.5, "*"), (0.05, "d")])
async def test_chronyd_ignores_a_server_above_the_distance_that_we_report(require, margin_s, state):
    """In `selectdata`, `*` marks the selected server, and `d` one whose root distance is too large."""
    require("" if shutil.which("chronyd") else "no chronyd (apt install chrony)")
    dispersion = int((MAX_DISTANCE / SECOND + margin_s) * 2**16)
    server = TimeServer(change=lambda good: [good._replace(root_dispersion=dispersion)])
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(lambda: server, local_addr=("127.0.0.1", 0))
    port = transport.get_extra_info("sockname")[1]

    def wait_for_state():
        with chronyd(f"server 127.0.0.1 port {port} minpoll -2 maxpoll -2") as chrony:
            wait_until(lambda: [row[0] for row in chrony.ask("selectdata")] == [state])
            return chrony.source()[0]

    with closing(transport):
        assert (await asyncio.to_thread(wait_for_state) == "*") == (state == "*")


def test_chronyd_rejects_us_while_we_have_no_time(shared: LabCli):
    with client(shared, "lost", OFTEN) as chrony:
        wait_until(lambda: chrony.replies()[0] >= 4)
        assert chrony.replies()[1] == 0
        assert chrony.source() == ("?", SERVER, 0, 0)
        (row,) = chrony.ask("selectdata")
        assert row[:2] == ["M", SERVER]  # M: no samples


def test_only_clients_get_an_answer(shared: LabCli):
    done = shared.in_pod("blue", sys.executable, "-c", MODES)
    assert done.stdout == "3 48\n", done.stderr


def test_the_status_of_the_subnet_has_the_address_of_the_server(shared: LabCli):
    status = shared.json("get", "subnet", "blue")["status"]
    assert status["ntp"] == SERVER
    done = shared.in_pod("blue", "sh", "-c", f"ntpdig {SERVER} && ip neighbour show {SERVER}")
    assert f"lladdr {status['ntpMAC']} " in done.stdout


@pytest.mark.measures
def test_a_simple_client_gets_the_time_with_its_first_request(shared: LabCli):
    done = shared.in_pod("green", "ntpdig", "--json", "--samples", "1", SERVER)
    assert done.returncode == 0, done.stderr
    answer = json.loads(done.stdout)
    assert (answer["host"], answer["stratum"], answer["leap"]) == (SERVER, 4, "no-leap")
    assert_right_time(answer["offset"])


@pytest.mark.measures
def test_operators_see_where_the_time_comes_from(shared: LabCli):
    for name in ("blue", "green", "lost"):
        shared.in_pod(name, "ntpdig", SERVER)
    question = {"name": "ntp", "what": "sources"}

    def after_good_polls() -> dict[str, Any]:
        """A reply is missed if its server stalls for a second. The next poll corrects that."""
        rows = {row["vpc"]: row for row in get(shared.state.control, "service", question)}
        return {} if any(row["error"] not in ("", "Connection refused") for row in rows.values()) else rows

    rows = wait_until(after_good_polls)
    assert {vpc: (row["server"], row["used"], row["error"]) for vpc, row in rows.items()} == {
        "blue": (SOURCE, True, ""),
        "green": (SOURCE, True, ""),
        "lost": (NOBODY, False, "Connection refused"),
    }
    assert rows["blue"]["stratum"] == 3
    assert_right_time(rows["blue"]["offset"])
