"""A Pod floods a VIP with SYNs. Half-open connections stay limited, and clients can still connect.

The first flood is slow enough for one core of the node: clients in the same Pod connect by SYN cookies.
The second flood overloads the node. The Pod's queue of the TAP overflows, so its own clients may fail; the
test measures clients in another VPC.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import quantiles
from typing import NamedTuple

import pytest

from juneau.netstack.limits import MIB, Limits
from juneau.netstack.tcp.settings import TcpSettings
from tests.harness.measurements import effort, measure
from tests.lab.isolated_host import IsolatedHost, isolated_host
from tests.lab.labcli import TWO_VPCS, LabCli, pod, resident
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

HANDLERS = Path(__file__).with_name("handlers.py")
VIP, WHO = "10.80.0.3", 8001
SYNS = effort(test=10_000, bench=100_000)
PACED, FLAT_OUT = 10_000, 0
"""SYNs per second; 0: as fast as one core can send."""
SYN_RECEIVED_S = (1 << TcpSettings().synack_retries + 1) - 1
"""Seconds until a half-open connection times out, after the last retransmission of its SYN-ACK: 63."""

NO_RESETS = "ip rule add pref 10 ipproto tcp sport 1024-32767 blackhole"
"""Otherwise the Pod's kernel would answer SYN-ACKs with RSTs, which end half-open connections. The flood uses
these source ports; clients use higher ones."""

FLOOD = """
import select, socket, struct, sys, time
mac, count, rate = bytes.fromhex(sys.argv[1].replace(":", "")), int(sys.argv[2]), int(sys.argv[3])
us, vip, port = socket.inet_aton("10.80.0.10"), socket.inet_aton(sys.argv[4]), int(sys.argv[5])
def folded(data):
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16: total = (total & 0xffff) + (total >> 16)
    return total
ip = bytearray(struct.pack("!BBHHHBBH4s4s", 0x45, 0, 44, 1, 0x4000, 64, 6, 0, us, vip))
ip[10:12] = struct.pack("!H", folded(bytes(ip)) ^ 0xffff)
front = bytes.fromhex("020000000000") + mac + b"\\x08\\x00" + ip
tcp = struct.Struct("!HHIIHHHHHH")
rest = folded(us + vip + struct.pack("!HHHHHHH", 6, 24, port, 0x6002, 65535, 0x0204, 1410))
raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
raw.bind(("eth0", 0))
began = time.monotonic()
for n in range(1 << 30):
    if not n % 100 and n >= count and select.select([sys.stdin], [], [], 0)[0]: break
    if time.monotonic() > began + 200: sys.exit("nobody has ended the flood")
    if rate and not n % 100:
        socket.socket().connect_ex((sys.argv[4], 1))  # refused once the node has read all SYNs
        time.sleep(max(0, began + n / rate - time.monotonic()))
    if n == 2_000: print("floods", flush=True)
    sport, seq = 1024 + n % 31_744, n * 40_503 & 0xffffffff
    total = rest + sport + (seq >> 16) + (seq & 0xffff)
    total = (total & 0xffff) + (total >> 16)
    total = (total & 0xffff) + (total >> 16)
    raw.send(front + tcp.pack(sport, port, seq, 0, 0x6002, 65535, total ^ 0xffff, 0, 0x0204, 1410))
print(n)
"""
"""Sends at least `count` SYNs, and goes on until its input ends. Prints how many it has sent."""

CLIENTS = """
import json, socket, sys
vip, port, count, pause = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
for _ in range(count):
    start = clock()
    with socket.create_connection((vip, port), 60) as client:
        took = clock() - start
        client.sendall(b"GET / HTTP/1.1\\r\\n\\r\\n")
        answer = b"".join(iter(lambda: client.recv(4096), b""))
    print(json.dumps([took * 1000, answer.partition(b"\\r\\n\\r\\n")[2].decode().strip()]), flush=True)
    time.sleep(pause)
"""


class Handshake(NamedTuple):
    took_ms: float
    answer: str


@pytest.fixture(scope="module")
def warm_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    pods = pod("blue", "blue", "10.80.0.10") + pod("green", "green", "10.80.0.10")
    with isolated_host(tmp_path_factory.mktemp("flood")) as lab:  # there, the Pods never share a TAP queue
        lab.up(TWO_VPCS + pods, "--service", f"{HANDLERS}:Handlers")
        assert lab.in_pod("blue", *NO_RESETS.split()).returncode == 0
        for where in ("blue", "green"):
            finish(start_clients(lab, where, 20, 0))
        yield lab


def start_clients(lab: LabCli, where: str, count: int, pause_s: float) -> subprocess.Popen[str]:
    script = (sys.executable, "-c", lab.clock() + CLIENTS, VIP, str(WHO), str(count), str(pause_s))
    return lab.start_in_pod(where, *script)


@contextmanager
def flooding(lab: LabCli, syns: int, rate: int) -> Iterator[list[int]]:
    """The table of half-open connections is full in the body. Afterwards the list has the number of SYNs."""
    mac = next(row["mac"] for row in lab.json("lab", "status")["pods"] if row["name"] == "blue")
    script = (sys.executable, "-c", FLOOD, mac, str(syns), str(rate), VIP, str(WHO))
    sent: list[int] = []
    with lab.start_in_pod("blue", *script, stdin=subprocess.PIPE) as flood:
        assert flood.stdout.readline() == "floods\n"
        yield sent
        out, err = flood.communicate(timeout=200)
    assert flood.returncode == 0, err
    sent.append(int(out))


def finish(clients: subprocess.Popen[str]) -> list[Handshake]:
    out, err = clients.communicate(timeout=200)
    assert clients.returncode == 0, err
    return [Handshake(*json.loads(line)) for line in out.splitlines()]


def counted(lab: LabCli) -> dict[str, int]:
    found: dict[str, int] = lab.json("drops")["stacks"]["blue"]
    return found


def half_open(lab: LabCli) -> int:
    return sum(row["state"] == "SYN_RECEIVED" for row in lab.json("conns", "--all"))


def overflowed(lab: IsolatedHost) -> int:
    taps = json.loads(lab.shell("ip -json -stats link show type tun"))
    return sum(tap["stats64"]["tx"]["dropped"] for tap in taps)


def p99(handshakes: list[Handshake]) -> float:
    return quantiles((h.took_ms for h in handshakes), n=100)[98]


@pytest.mark.measures
def test_syn_flood(warm_lab: LabCli):
    pids, count = warm_lab.pids(), effort(test=50, bench=400)
    before, start_bytes = counted(warm_lab), resident(*pids)
    with flooding(warm_lab, SYNS, PACED) as sent:
        clients = [start_clients(warm_lab, "blue", 20, 0.02), start_clients(warm_lab, "green", count, 0.01)]
        blue, green = map(finish, clients)
        wait_until(lambda: half_open(warm_lab) == Limits().half_open)  # a busy worker reports none
    measure("syn_flood.memory", (resident(*pids) - start_bytes) / MIB)
    measure("syn_flood.p99", p99(green))
    wait_until(lambda: counted(warm_lab)["ip.received"] - before["ip.received"] >= sent[0])
    events = {name: count - before.get(name, 0) for name, count in counted(warm_lab).items()}
    assert events["tcp.syn_cookies_sent"] >= (sent[0] - Limits().half_open) * 0.9
    assert len(green) == count
    assert [h.answer for h in blue] == [warm_lab.tenant("blue", "blue")] * 20
    assert events["tcp.syn_cookies_accepted"] == 20, "each client connected by a cookie"


@pytest.mark.measures
def test_another_vpc_during_a_flood_that_overloads_the_node(warm_lab: IsolatedHost):
    pids, count = warm_lab.pids(), effort(test=100, bench=1_000)
    before, start_bytes = counted(warm_lab), resident(*pids)
    with flooding(warm_lab, effort(test=SYNS, bench=10 * SYNS), FLAT_OUT) as sent:
        os.kill(pids[-1], signal.SIGSTOP)  # on a busy machine, the flood alone may be too slow
        try:
            wait_until(lambda: overflowed(warm_lab))
        finally:
            os.kill(pids[-1], signal.SIGCONT)
        green = finish(start_clients(warm_lab, "green", count, 0.001))
    measure("syn_flood.memory", (resident(*pids) - start_bytes) / MIB)
    measure("syn_flood.p99", p99(green))
    measure("syn_flood.read", 100 - 100 * overflowed(warm_lab) / sent[0])
    wait_until(
        lambda: counted(warm_lab).get("tcp.syn_cookies_sent", 0) > before.get("tcp.syn_cookies_sent", 0)
    )
    assert [h.answer for h in green] == [green[0].answer] * count


@pytest.mark.soak
def test_no_cookies_are_needed_after_a_flood(warm_lab: LabCli):
    """It waits for a minute. tests/scripts/syn_flood_ends.pkt shows the same in virtual time."""
    with flooding(warm_lab, 2 * Limits().half_open, PACED):
        wait_until(lambda: half_open(warm_lab) == Limits().half_open)
    wait_until(lambda: half_open(warm_lab) == 0, SYN_RECEIVED_S + WAIT_TIMEOUT_S)
    sent = counted(warm_lab)["tcp.syn_cookies_sent"]
    assert finish(start_clients(warm_lab, "blue", 1, 0))[0].answer == warm_lab.tenant("blue", "blue")
    assert counted(warm_lab)["tcp.syn_cookies_sent"] == sent
