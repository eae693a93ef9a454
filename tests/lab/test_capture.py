"""`juneau capture` with real traffic. The tests read the files themselves and with tshark."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from juneau.netstack.wire import pcapng
from juneau.node.observe.client import get
from tests.lab.capture_process import finish, packets, start
from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.root

HANDLERS = Path(__file__).with_name("handlers.py")
VIP = "10.80.0.3"
BULK, WHO = 8000, 8001
PODS = pod("blue", "blue", "10.80.0.10") + pod("mate", "blue", "10.80.0.11") + pod("green", "green")
SEND_UNKNOWN_PROTOCOL = (
    "import socket; socket.socket(socket.AF_INET, socket.SOCK_RAW, 200).sendto(b'odd', ('10.80.0.3', 0))"
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("captured"))
    lab.up(TWO_VPCS + PODS, "--service", f"{HANDLERS}:Handlers")
    yield lab
    lab.run("lab", "down")
    assert lab.leftovers() == []


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "capture.pcapng"


def ask(shared: LabCli, where: str) -> None:
    assert shared.in_pod(where, "curl", "-sS", "--max-time", "60", f"http://{VIP}:{WHO}/").returncode == 0


def so_far(file: Path) -> list[pcapng.Packet]:
    """For a file that is still being written: a reader may see half a block."""
    return list(pcapng.read_packets(pcapng.BlockCutter().feed(file.read_bytes())))


def wait_for_packet(file: Path, interface: str) -> None:
    wait_until(lambda: any(packet.interface == interface for packet in so_far(file)))


def interfaces(file: Path) -> set[str]:
    return {packet.interface for packet in packets(file)}


def test_packets_have_interface_direction_and_drop_reason(shared: LabCli, file: Path):
    process = start(shared, file)
    for where in ("blue", "green"):
        ask(shared, where)
    assert shared.in_pod("mate", "python3", "-c", SEND_UNKNOWN_PROTOCOL).returncode == 0
    wait_for_packet(file, "blue/mate")
    assert finish(process).splitlines()[-1] == f"{len(packets(file))} packets"

    assert interfaces(file) == {"blue/blue", "blue/mate", "green/green"}
    for packet in packets(file):
        from_vip = packet.data[12:16] == bytes([10, 80, 0, 3])
        assert from_vip == (packet.direction == pcapng.OUTBOUND), "inbound packets come from the Pod"
    dropped = {(p.interface, p.comment) for p in packets(file) if p.comment}
    assert dropped == {("blue/mate", "dropped: ip.unknown_protocol")}
    assert {row.interface for row in pcapng.read_statistics(file.read_bytes())} == interfaces(file)


@pytest.mark.skipif(shutil.which("tshark") is None, reason="no tshark")
def test_tshark_reads_it(shared: LabCli, file: Path):
    process = start(shared, file, "--vpc", "blue")
    ask(shared, "blue")
    shared.in_pod("mate", "python3", "-c", SEND_UNKNOWN_PROTOCOL)
    wait_for_packet(file, "blue/mate")
    finish(process, signal.SIGTERM)
    fields = ("frame.interface_name", "frame.packet_flags_direction", "frame.comment", "http.response.code")
    command = ["tshark", "-r", str(file), "-T", "fields", "-E", "separator=|", "-d", f"tcp.port=={WHO},http"]
    command += [word for field in fields for word in ("-e", field)]
    run = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    rows = run.stdout.splitlines()
    assert "blue/blue|0x00000001||" in rows
    assert "blue/blue|0x00000002||200" in rows
    assert "blue/mate|0x00000001|dropped: ip.unknown_protocol|" in rows


def test_frames_that_reach_no_stack_are_captured(shared: LabCli, file: Path):
    tap = shared.settings.plane.tap_name
    frame = bytes(12) + b"\x08\x00" + bytes(50)
    process = start(shared, file)
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as outside:
        outside.bind((tap, 0))
        outside.send(frame)
    wait_for_packet(file, tap)
    finish(process)
    assert [(p.data, p.direction, p.comment) for p in packets(file) if p.interface == tap] == [
        (frame, pcapng.INBOUND, "dropped: rx.no_stamp")
    ]


def test_capture_of_one_pod_or_one_vpc(shared: LabCli, tmp_path: Path):
    by_pod, by_vpc = tmp_path / "pod", tmp_path / "vpc"
    processes = [start(shared, by_pod, "--pod", "blue"), start(shared, by_vpc, "--vpc", "green")]
    for where in ("mate", "blue", "green"):
        ask(shared, where)
    for process in processes:
        finish(process)
    assert interfaces(by_pod) == {"blue/blue"}
    assert interfaces(by_vpc) == {"green/green"}


def test_capture_of_an_unknown_pod_or_vpc_fails(shared: LabCli, file: Path):
    for option, message in (
        (
            "--pod",
            f"no pod x in lab {shared.settings.name!r} (pods: default/blue, default/green, default/mate)",
        ),
        ("--vpc", "request capture: no vpc x (vpcs: blue, default, green)"),
    ):
        done = shared.run("capture", "-w", str(file), option, "x")
        assert done.returncode == 1
        assert done.stderr == f"error: {message}\n"
        assert not file.exists()


def test_count_and_duration_end_the_capture(shared: LabCli, file: Path):
    process = start(shared, file, "--count", "3")
    ask(shared, "blue")
    assert process.communicate(timeout=60)[1].splitlines()[-1] == "3 packets"
    assert process.returncode == 0
    assert len(packets(file)) == 3
    wait_until_gone(lambda: shared.json("conns"))  # its last packets
    started = time.monotonic()
    assert shared.run("capture", "-w", str(file), "--duration", "0.3").stderr.endswith("it\n0 packets\n")
    assert time.monotonic() - started > 0.3
    assert packets(file) == []


def test_a_slow_reader_loses_packets_and_gets_their_number(shared: LabCli):
    process = shared.start("capture", "-w", "-", text=False)
    assert process.stdout is not None
    head = os.read(process.stdout.fileno(), 100)
    done = shared.in_pod(
        "blue", "curl", "-sS", "--max-time", "60", "-o", "/dev/null", f"http://{VIP}:{BULK}/64"
    )
    assert done.returncode == 0, "the stacks do not wait for the reader of the capture"
    process.send_signal(signal.SIGINT)
    out, stderr = process.communicate(timeout=60)
    assert process.returncode == 0
    data = head + out
    lost = sum(row.dropped for row in pcapng.read_statistics(data))
    assert lost > 0
    taken = len(list(pcapng.read_packets(data)))
    assert stderr.decode().splitlines()[-1].startswith(f"{taken} packets, {lost} lost because")


def test_packets_that_a_worker_leaves_out_are_counted_too(shared: LabCli, file: Path):
    process = start(shared, file)
    ask(shared, "blue")
    daemon = get(shared.state.control, "status")["pid"]
    os.kill(daemon, signal.SIGSTOP)
    try:
        done = shared.in_pod(
            "blue", "curl", "-sS", "--max-time", "60", "-o", "/dev/null", f"http://{VIP}:{BULK}/12"
        )
    finally:
        os.kill(daemon, signal.SIGCONT)
    assert done.returncode == 0, done.stderr
    stderr = finish(process)
    lost = {row.interface: row.dropped for row in pcapng.read_statistics(file.read_bytes())}
    assert sum(len(packet.data) for packet in packets(file)) < 12 << 20
    assert lost["blue/blue"] > 0
    assert f", {lost['blue/blue']} lost because" in stderr


def test_a_reader_that_closes_the_pipe_is_no_error(shared: LabCli):
    process = shared.start("capture", "-w", "-", text=False)
    assert process.stdout is not None
    os.read(process.stdout.fileno(), 100)
    process.stdout.close()
    ask(shared, "blue")
    assert process.wait(60) == 0
    assert process.stderr is not None
    process.stderr.close()


def test_a_file_that_cannot_be_written_is_an_error(shared: LabCli, tmp_path: Path):
    done = shared.run("capture", "-w", str(tmp_path / "no" / "x"), "--duration", "1")
    assert (done.returncode, done.stderr) == (1, f"error: open {tmp_path}/no/x: No such file or directory\n")
    process = shared.start("capture", "-w", "/dev/full")
    assert "error: write /dev/full: No space left on device\n" in process.communicate(timeout=60)[1]
    assert process.returncode == 1


def test_captures_end_with_the_lab(lab: LabCli, file: Path):
    lab.up(TWO_VPCS + PODS, "--service", f"{HANDLERS}:Handlers")
    process = start(lab, file)
    ask(lab, "blue")
    wait_until(lambda: len(so_far(file)) > 5)
    lab.ok("lab", "down")
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == 0, stderr
    assert len(packets(file)) > 5
    assert list(pcapng.read_statistics(file.read_bytes()))


def test_the_capture_of_a_killed_lab_ends_with_a_whole_block(lab: LabCli, file: Path):
    pid = lab.up(TWO_VPCS + PODS, "--service", f"{HANDLERS}:Handlers")["pid"]
    process = start(lab, file)
    ask(lab, "blue")
    wait_until(lambda: len(so_far(file)) > 5)
    os.kill(pid, signal.SIGKILL)
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == 1
    assert stderr.splitlines()[-1].startswith("error: read capture: the lab died")
    assert len(packets(file)) > 5
