"""TCP between Linux and the stack while a veth loses random packets; and many connections in a row."""

from __future__ import annotations

import hashlib
import os
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from pyroute2 import IPRoute

from juneau.lab.network import namespaces
from juneau.lab.state import find_pod
from juneau.node.networking.netns import run_inside
from juneau.packetplane.bpf import kernel_headers
from tests.harness.measurements import measure
from tests.lab.labcli import TWO_VPCS, LabCli, pod, resident
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(300)]
MINUTES = pytest.mark.soak
"""These tests take most of a minute each, because they wait for timers. `make soak` runs them."""

HANDLERS = Path(__file__).with_name("handlers.py")
VIP = "10.80.0.3"
BULK, CLIENT_CLOSES, SERVER_CLOSES = 8000, 8100, 8101
MIB = 1 << 20

LOSSY = """
#include <uapi/linux/bpf.h>
#include <uapi/linux/if_ether.h>
#include <uapi/linux/pkt_cls.h>

BPF_ARRAY(percent, u64, 1);
BPF_ARRAY(seen, u64, 2);
BPF_ARRAY(lost, u64, 2);

static inline int pass_or_drop(struct __sk_buff *skb, int way)
{
	u64 *chance;
	int zero = 0;

	chance = percent.lookup(&zero);
	if (!chance || skb->protocol != bpf_htons(ETH_P_IP)) /* Lost ARP would only test how Linux retries it. */
		return TC_ACT_OK;
	seen.atomic_increment(way);
	if (bpf_get_prandom_u32() % 100 >= *chance)
		return TC_ACT_OK;
	lost.atomic_increment(way);
	return TC_ACT_SHOT;
}

int lossy_up(struct __sk_buff *skb) { return pass_or_drop(skb, 0); }
int lossy_down(struct __sk_buff *skb) { return pass_or_drop(skb, 1); }
"""
TC_H_CLSACT_INGRESS, TC_H_CLSACT_EGRESS = 0xFFFF_FFF2, 0xFFFF_FFF3
ETH_P_ALL = 3


class FrameCounts(NamedTuple):
    """Number of IPv4 frames in one direction. A GSO packet counts once."""

    seen: int
    lost: int


class LossyPod:
    """Makes a Pod's eth0 lose random IPv4 frames in both directions."""

    def __init__(self, namespace: str) -> None:
        import bcc  # here, because it is not installed everywhere

        with kernel_headers.provided():
            self._bpf = bcc.BPF(text=LOSSY.encode(), cflags=["-Wno-macro-redefined"])
        programs = [self._bpf.load_func(name, bcc.BPF.SCHED_CLS) for name in (b"lossy_up", b"lossy_down")]
        run_inside(namespaces.path(namespace), lambda: self._attach([program.fd for program in programs]))

    @staticmethod
    def _attach(fds: list[int]) -> None:
        with IPRoute() as netlink:
            (eth0,) = netlink.link_lookup(ifname="eth0")
            netlink.tc("add", "clsact", eth0)
            for parent, fd in zip((TC_H_CLSACT_EGRESS, TC_H_CLSACT_INGRESS), fds, strict=True):
                netlink.tc(
                    "add-filter", "bpf", eth0, handle=1, parent=parent, prio=1, protocol=ETH_P_ALL,
                    fd=fd, name="lossy", direct_action=True,
                )  # fmt: skip

    def lose(self, percent: int) -> None:
        """Lose `percent` of the frames from now on, and reset the counts."""
        self._set(b"percent", 0, percent)
        for table in (b"seen", b"lost"):
            for way in (0, 1):
                self._set(table, way, 0)

    def counts(self) -> tuple[FrameCounts, FrameCounts]:
        """Return the counts for uploads and downloads, as seen from the Pod."""
        up, down = (
            FrameCounts(self._bpf[b"seen"][way].value, self._bpf[b"lost"][way].value) for way in (0, 1)
        )
        return up, down

    def _set(self, table: bytes, index: int, value: int) -> None:
        entries = self._bpf[table]
        entries[entries.Key(index)] = entries.Leaf(value)

    def close(self) -> None:
        self._bpf.cleanup()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("loss"))
    services = [part for name in ("Handlers", "Short") for part in ("--service", f"{HANDLERS}:{name}")]
    lab.up(TWO_VPCS + pod("blue", "blue", "10.80.0.10"), *services)
    yield lab
    lab.run("lab", "down")
    assert lab.leftovers() == []


@pytest.fixture(scope="module")
def lossy(shared: LabCli) -> Iterator[LossyPod]:
    lossy = LossyPod(find_pod(shared.settings, "blue").netns)
    yield lossy
    lossy.close()


def set_offload(shared: LabCli, state: str) -> None:
    """Switch offload at both ends of the veth. With `off`, frames must be segmented before they can be lost.

    Even with all features off, Linux segments only after the clsact hook. `gso_max_segs` 1 prevents that.
    """
    features = [word for name in ("tso", "gso", "gro") for word in (name, state)]
    segments = "65535" if state == "on" else "1"
    host = find_pod(shared.settings, "blue").host_ifname
    subprocess.run(["ethtool", "-K", host, *features], check=True, timeout=60)
    for command in (
        ["ethtool", "-K", "eth0", *features],
        ["ip", "link", "set", "eth0", "gso_max_segs", segments],
    ):
        done = shared.in_pod("blue", *command)
        assert done.returncode == 0, done.stderr


def retransmitted(shared: LabCli) -> int:
    return int(shared.json("drops")["stacks"]["blue"].get("tcp.retransmitted_segments", 0))


def transfer(shared: LabCli, script: str) -> tuple[str, float]:
    """Run `script`, which prints a sha256, in the Pod. Returns the sha256 and the seconds it took."""
    started = time.monotonic()
    done = shared.in_pod("blue", "sh", "-c", script, timeout=130)
    assert done.returncode == 0, done.stderr + shared.log()
    return done.stdout.split()[0], time.monotonic() - started


def figures(name: str, mib: int, seconds: float, way: FrameCounts) -> None:
    rate = mib * MIB * 8 / seconds / 1e6
    print(f"{name}: {seconds:.2f} s, {rate:.0f} Mbit/s, lost {way.lost} of {way.seen} frames")


@pytest.mark.parametrize(
    ("port", "percent"),
    [
        pytest.param(CLIENT_CLOSES, 0, marks=MINUTES),
        pytest.param(SERVER_CLOSES, 0, marks=MINUTES),
        pytest.param(CLIENT_CLOSES, 1, marks=MINUTES),
    ],
)
@pytest.mark.measures
def test_2000_connections_in_a_row_all_end(shared: LabCli, lossy: LossyPod, port: int, percent: int):
    set_offload(shared, "on")
    wait_for_empty_table(shared)
    connect_in_a_row(shared, port, 500)  # fills caches and pools
    warm = resident(*shared.pids())
    lossy.lose(percent)
    try:
        seconds = connect_in_a_row(shared, port, 2000)
    finally:
        lossy.lose(0)
    full = resident(*shared.pids())
    waiting = len(table(shared))
    if port == SERVER_CLOSES:
        assert waiting >= 2000, "the side that closes first has TIME-WAIT"
    wait_for_empty_table(shared)
    empty = resident(*shared.pids())
    print(
        f"port {port}, {percent} %: 2000 in {seconds:.1f} s, {waiting} in TIME-WAIT; RSS in KiB: "
        f"warm {warm >> 10}, then {full >> 10}, table empty {empty >> 10}"
    )
    measure("connections.memory", (max(full, empty) - warm) / MIB)


def test_the_side_that_closes_first_has_time_wait(shared: LabCli):
    wait_for_empty_table(shared)
    connect_in_a_row(shared, SERVER_CLOSES, 200, first_port=20_000)
    wait_until(lambda: Counter(row.split()[0] for row in table(shared)) == {"TIME_WAIT": 200}, 50)


@pytest.mark.parametrize(
    ("percent", "offload", "mib"),
    [
        (1, "on", 100),
        (1, "off", 10),
        (5, "on", 30),
        *(pytest.param(n, "off", 100, marks=MINUTES) for n in (1, 5)),
    ],
)
def test_large_files_arrive_unchanged_in_both_directions(
    shared: LabCli, lossy: LossyPod, tmp_path: Path, percent: int, offload: str, mib: int
):
    set_offload(shared, offload)
    data = os.urandom(mib * MIB)
    (tmp_path / "up").write_bytes(data)
    try:
        lossy.lose(percent)
        digest, seconds = transfer(shared, f"curl -sS -m 120 -T {tmp_path}/up http://{VIP}:{BULK}/")
        up, _ = lossy.counts()
        figures(f"up, {percent} %, offload {offload}", mib, seconds, up)
        assert digest == hashlib.sha256(data).hexdigest()

        lossy.lose(percent)
        before = retransmitted(shared)
        script = f"set -o pipefail; curl -sS -m 120 http://{VIP}:{BULK}/{mib} | sha256sum"
        digest, seconds = transfer(shared, f"exec bash -c '{script}'")
        _, down = lossy.counts()
        figures(f"down, {percent} %, offload {offload}", mib, seconds, down)
        assert digest == hashlib.sha256(bytes(range(256)) * 4096 * mib).hexdigest()
    finally:
        lossy.lose(0)
    for way in (up, down):
        assert way.lost > way.seen * percent / 100 / 5, "the veth lost frames"
        if offload == "off":
            assert way.seen > mib * MIB / 1500, "each segment is a frame of its own"
    assert retransmitted(shared) - before >= down.lost / 2, (
        "lost data is retransmitted; half of the lost frames may be ACKs"
    )


IN_A_ROW = """
import socket, sys
port, count, first = map(int, sys.argv[1:])
for n in range(count):
    with socket.create_connection(("10.80.0.3", port), 60, ("", first and first + n)) as client:
        client.sendall(b"x")
        assert client.recv(1) == b"x"
        assert port == 8100 or client.recv(1) == b""
"""


def connect_in_a_row(shared: LabCli, port: int, count: int, first_port: int = 0) -> float:
    """Make `count` connections, one after the other. Returns the seconds it took.

    `first_port` 0: Linux chooses their ports, and may take one twice.
    """
    started = time.monotonic()
    done = shared.in_pod("blue", "python3", "-c", IN_A_ROW, *map(str, (port, count, first_port)), timeout=150)
    assert done.returncode == 0, done.stderr + shared.log()
    return time.monotonic() - started


def wait_for_empty_table(shared: LabCli) -> None:
    """Wait until no connection is left, not even in TIME-WAIT, which takes 60 s."""
    wait_until_gone(lambda: table(shared))


def table(shared: LabCli) -> list[str]:
    """Return state and peer of every connection, without listeners."""
    rows = shared.json("conns", "--all")
    return [f"{row['state']} {row['remote']}" for row in rows if row["state"] != "LISTEN"]
