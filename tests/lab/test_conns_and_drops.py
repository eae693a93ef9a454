"""`juneau conns` and `juneau drops` with real traffic; and the cost of captures."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from juneau.control import manifest_reader
from juneau.lab.lab import Lab
from juneau.node.observe.client import capture
from juneau.services.packages import packages
from juneau.services.references import ServiceReference
from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

HANDLERS = Path(__file__).with_name("handlers.py")
VIP = "10.80.0.3"
BULK, WHO, NEVER_READS = 8000, 8001, 8003
PODS = pod("blue", "blue", "10.80.0.10") + pod("green", "green", "10.80.0.10")
SENDS = f"""
import socket, sys
s = socket.create_connection(("{VIP}", {NEVER_READS}))
s.sendall(b"x" * 1000)
print("sent", flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("inspected"))
    lab.up(TWO_VPCS + PODS, "--service", f"{HANDLERS}:Handlers")
    yield lab
    lab.run("lab", "down")
    assert lab.leftovers() == []


@pytest.fixture(scope="module")
def client(shared: LabCli) -> Iterator[subprocess.Popen[str]]:
    """A client in Pod blue, connected to a handler that never reads."""
    arguments = ("lab", "exec", "blue", "--", sys.executable, "-c", SENDS)
    with shared.start(*arguments, stdin=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "sent\n"
        wait_until(lambda: [row["info"]["bytes_received"] for row in shared.json("conns")] == [1000])
        yield process
        process.communicate(timeout=60)


def table(shared: LabCli, *arguments: str) -> list[dict[str, str]]:
    """Run a command that prints a table. Returns its rows as dictionaries, by column."""
    header, *lines = shared.ok(*arguments).splitlines()
    starts = [match.start() for match in re.finditer(r"\S+", header)]
    spans = list(zip(starts, [*starts[1:], None], strict=True))
    names = header.split()
    return [dict(zip(names, (line[a:b].strip() for a, b in spans), strict=True)) for line in lines]


@pytest.mark.usefixtures("client")
def test_conns_name_pod_and_service(shared: LabCli):
    (row,) = table(shared, "conns")
    assert re.fullmatch(r"10\.80\.0\.10:\d+", row.pop("PEER"))
    assert row == {
        "VPC": "blue", "STATE": "ESTABLISHED", "RECV-Q": "0", "SEND-Q": "0", "LOCAL": f"{VIP}:{NEVER_READS}",
        "POD": "default/blue", "SERVICE": "handlers",
    }  # fmt: skip


@pytest.mark.usefixtures("client")
def test_conns_info_shows_the_state_of_tcp(shared: LabCli):
    _, row, info = shared.ok("conns", "--info").splitlines()
    assert "ESTABLISHED" in row
    assert info.startswith("    ts sack cubic wscale:")
    for pattern in (
        r"rto:\d",
        r"mss:1398 pmtu:1450 cwnd:\d{5}",
        r"rcv_wnd:\d",
        r"segs_out:\d",
        r"segs_in:\d",
    ):
        assert re.search(pattern, info), info
    assert "bytes_received:1000" in info
    (found,) = shared.json("conns")
    assert (found["pod"], found["service"], found["subnet"]) == ("default/blue", "handlers", "blue")
    assert found["info"]["bytes_received"] == 1000


@pytest.mark.usefixtures("client")
def test_conns_lists_listeners_and_time_wait(shared: LabCli):
    listening = table(shared, "conns", "-l")
    assert {row["STATE"] for row in listening} == {"LISTEN"}
    assert {(row["VPC"], row["LOCAL"], row["SERVICE"]) for row in listening} > {
        ("blue", f"{VIP}:{BULK}", "handlers"), ("green", "10.80.0.2:53", "dns"),
    }  # fmt: skip
    assert {row["RECV-Q"] for row in listening} == {"0"}
    assert {row["SEND-Q"] for row in listening} == {"128"}
    # The side that closes first has TIME-WAIT: here, the handler.
    assert shared.in_pod("green", "curl", "-sS", "--max-time", "60", f"http://{VIP}:{WHO}/").returncode == 0
    waiting = wait_until(lambda: [row for row in table(shared, "conns", "-a") if row["STATE"] == "TIME-WAIT"])
    assert [(r["VPC"], r["LOCAL"], r["POD"], r["SERVICE"]) for r in waiting] == [
        ("green", f"{VIP}:{WHO}", "default/green", "handlers")
    ]
    states = {row["STATE"] for row in table(shared, "conns", "-a")}
    assert states == {"LISTEN", "ESTABLISHED", "TIME-WAIT"}


def test_drops_explains_each_counter(shared: LabCli):
    assert shared.in_pod("green", "curl", "-sS", f"http://{VIP}:81/").returncode == 7
    rows = {(row["WHERE"], row["VPC"], row["NAME"]): row for row in table(shared, "drops")}
    row = rows["stack", "green", "tcp.no_connection"]
    assert int(row["COUNT"]) >= 1
    assert row["MEANING"].endswith("answered by a RST")
    assert all(int(row["COUNT"]) for row in rows.values())
    assert not [name for _, _, name in rows if name in ("ip.received", "bound")]


def test_drops_all_shows_every_counter(shared: LabCli):
    rows = {(row["WHERE"], row["VPC"], row["NAME"]): row for row in table(shared, "drops", "--all")}
    assert rows["plane", "", "bpf.spoofed_mac"]["COUNT"] == "0"
    assert int(rows["plane", "", "bpf.to_service"]["COUNT"]) > 0
    assert rows["stack", "blue", "tcp.drop.paws"]["COUNT"] == "0"
    assert ("handlers", "blue", "bound") in rows
    assert [key for key, row in rows.items() if not row["MEANING"]] == []


# A lab inside the test process, so that the test sees its packet plane


async def test_stacks_have_an_observer_only_during_a_capture(tmp_path: Path):
    cli = LabCli(tmp_path)
    observed_service = packages([ServiceReference(f"{HANDLERS}:Observed")], installed=False)
    lab = Lab(cli.settings, manifest_reader.parse(TWO_VPCS + PODS), packages=observed_service)

    def observed() -> set[bool]:
        of_stacks = cli.ok_in_pod("blue", "curl", "-sS", "--max-time", "60", f"http://{VIP}:8200/").split()
        assert len(of_stacks) >= 2, "one for each Vpc with the service"
        return {text == "True" for text in of_stacks} | {lab.node.plane.drop_observer is not None}

    def capture_and_disconnect() -> None:
        assert observed() == {False}
        with capture(lab.state.control) as stream:
            assert stream.read()
            wait_until(lambda: observed() == {True})
        wait_until(lambda: observed() == {False})

    with lab.state.locked():
        try:
            await lab.up()
            await asyncio.to_thread(capture_and_disconnect)
        finally:
            await lab.close()
