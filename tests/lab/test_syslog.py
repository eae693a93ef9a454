"""logger and rsyslog in Pods without egress send through juneau to rsyslog on the node."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import yaml

from juneau.node.observe.client import get
from tests.docs.doc_blocks import block
from tests.harness.measurements import measure
from tests.lab.labcli import JUNEAU, NO_DNS_CACHE, LabCli
from tests.manifests.manifest_text import pod, subnet, vpc
from tests.stand_ins.self_signed import certificate
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

PAGE = "docs/operate/built-in-services.md"
SINK = f"127.79.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
"""An address that no other test uses."""
QUEUE = 1000
FAST = {"messagesPerSecond": 10**6, "bytesPerSecond": 10**9, "queueBytes": 2**25}
LOGGER = "logger --server $SYSLOG_HOST --port 514"
TLS_INPUT = """
global(defaultNetstreamDriverCertFile="{0}/tls.crt" defaultNetstreamDriverKeyFile="{0}/tls.key"
       defaultNetstreamDriverCAFile="{0}/../syslog/tls.crt")
input(type="imtcp" address="{1}" port="6514" ruleset="juneau"
      streamDriver.name="ossl" streamDriver.mode="1" streamDriver.authMode="x509/certvalid")
"""
CLIENT = """
global(defaultNetstreamDriverCAFile="{folder}/syslog/tls.crt")
module(load="imfile")
input(type="imfile" file="{folder}/{tag}" tag="{tag}:" ruleset="out")
ruleset(name="out") {{ action(type="omfwd" target=`echo $SYSLOG_HOST` protocol="tcp" {options}) }}
"""
TLS_CLIENT = """port="6514" tcp_framing="octet-counted" template="RSYSLOG_SyslogProtocol23Format"
streamDriver="ossl" streamDriverMode="1" streamDriverAuthMode="x509/name" streamDriverPermittedPeers="syslog"
"""
FLOOD = """
import os, socket, threading
def flood(kind, data):
    sock = socket.socket(type=kind)
    sock.connect((os.environ["SYSLOG_HOST"], 514))
    while True:
        sock.sendall(data)
for kind, data in %s:
    threading.Thread(target=flood, args=(kind, data), daemon=True).start()
input()
"""
DNS_TIMES = r"""
import socket, time
sock, times = socket.socket(type=socket.SOCK_DGRAM), []
sock.settimeout(10)
for _ in range(500):
    began = time.monotonic()
    sock.sendto(b"id\1\0\0\1\0\0\0\0\0\0\7cluster\5local\0\0\6\0\1", ("10.80.0.2", 53))
    sock.recv(512)
    times.append(1000 * (time.monotonic() - began))
    time.sleep(0.002)
print(round(sorted(times)[250], 2), round(sorted(times)[495], 2))
"""


@contextmanager
def rsyslogd(lab: LabCli, configuration: str, pod: str = "") -> Iterator[None]:
    with tempfile.TemporaryDirectory() as folder:
        one_thread = 'main_queue(queue.workerThreads="1")'  # several would change the order
        Path(folder, "conf").write_text(f'global(workDirectory="{folder}")\n{one_thread}\n{configuration}')
        program = shutil.copy(str(shutil.which("rsyslogd")), folder)  # AppArmor confines the original
        prefix = (*JUNEAU, "lab", "exec", pod, "--") if pod else ()
        with subprocess.Popen(
            [*prefix, program, "-n", "-iNONE", "-f", f"{folder}/conf"], env=lab.env
        ) as process:
            try:
                yield
            finally:
                process.terminate()


def is_listening() -> bool:
    with socket.socket() as sock:
        return sock.connect_ex((SINK, 514)) == 0


@contextmanager
def sink(lab: LabCli, folder: Path) -> Iterator[None]:
    """Write a file for each VPC into `folder`, as the document says."""
    text = block(PAGE, "rsyslog", "text").replace("/var/log/vpc", str(folder)).replace("127.0.0.1", SINK)
    with rsyslogd(lab, text + TLS_INPUT.format(lab.folder / "sink", SINK)):
        wait_until(is_listening)
        yield


def arrived(file: Path, count: int) -> str:
    wait_until(lambda: file.exists() and file.read_bytes().count(b"\n") >= count)
    return file.read_text()


def numbers(pattern: str, text: str) -> list[int]:
    return [int(number) for number in re.findall(pattern, text)]


def shell(lab: LabCli, pod: str, command: str) -> None:
    lab.ok_in_pod(pod, "sh", "-ec", command)


def events(lab: LabCli) -> Counter[str]:
    found = Counter[str]()
    for row in get(lab.state.control, "drops")["services"]:
        found.update({name.removeprefix("syslog."): count for name, count in row["events"].items()})
    return found


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, require: Callable[[str], None]) -> Iterator[LabCli]:
    has_tls = any(Path("/usr/lib").glob("*/rsyslog/lmnsd_ossl.so"))
    require("" if has_tls else "no rsyslog with TLS (apt install rsyslog rsyslog-openssl)")
    lab = LabCli(tmp_path_factory.mktemp("syslog"))
    lab.env["JUNEAU_TLS_DIR"] = str(lab.folder)
    certificate(lab.folder / "syslog", "syslog")
    authority = certificate(lab.folder / "sink", SINK, kind="IP")[0].read_text()
    spec = yaml.safe_load(block(PAGE, "settings", "yaml").replace("logs.example", SINK))["spec"]
    own = {
        "blue": {},
        "secure": FAST | {"sink": f"tls://{SINK}", "sinkCa": authority, "sinkClientCertificate": "syslog"},
        "small": {"queueMessages": QUEUE, "sinkFraming": "Lines"},
    }
    objects = [
        text
        for name, settings in own.items()
        for text in (
            vpc(name, json.dumps(spec)),
            subnet(name, name, more=f", virtualServices: {json.dumps({'syslog': settings})}"),
            pod(name, name, "10.80.0.10", "{containers: [{name: main, image: none}]}"),
        )
    ]
    lab.up("\n---\n".join(objects), NO_DNS_CACHE)
    yield lab
    log = lab.log()
    lab.run("lab", "down")
    assert "Traceback" not in log
    assert lab.leftovers() == []


def test_the_example_of_the_document_and_a_forged_datagram(shared: LabCli, tmp_path: Path):
    with sink(shared, tmp_path):
        shell(shared, "blue", block(PAGE, "send", "sh"))
        assert arrived(tmp_path / "blue.log", 1) == block(PAGE, "result", "text")
        text = "x" * 3000  # in fragments
        forged = """--sd-id VPC@32473 --sd-param 'vpc="secure"'"""
        shell(shared, "blue", f"{LOGGER} --udp --size 4000 {forged} {text}")
        assert arrived(tmp_path / "blue.log", 2).endswith(f'[pod@32473 vpc="secure"] {text}\n')


@pytest.mark.parametrize("total", [4000, pytest.param(100_000, marks=pytest.mark.soak)])
def test_all_messages_arrive_in_order(
    shared: LabCli, tmp_path: Path, figure: Callable[[str], None], total: int
):
    loggers = {"lines": "--rfc3164", "counted": "--octet-count"}
    daemons = {"plain": 'port="514"', "tls": TLS_CLIENT}
    for tag in loggers | daemons:
        (shared.folder / tag).write_text("".join(f"{tag}-{number}\n" for number in range(total // 4)))
    before = events(shared)
    with sink(shared, tmp_path), ExitStack() as running:
        began = time.monotonic()
        for tag, options in daemons.items():
            text = CLIENT.format(folder=shared.folder, tag=tag, options=options)
            running.enter_context(rsyslogd(shared, text, "secure"))
        for tag, options in loggers.items():
            shell(shared, "secure", f"{LOGGER} --tcp {options} --file {shared.folder / tag}")
        text = arrived(tmp_path / "secure.log", total)
        figure(f"syslog: {total} messages of four clients in {time.monotonic() - began:.1f} s")
    for tag in loggers | daemons:
        assert numbers(rf' pod="secure" .* {tag}-(\d+)\n', text) == [*range(total // 4)]
    wait_until(lambda: (events(shared) - before)["forwarded"] >= total)
    counted = events(shared) - before
    assert (counted["received"], counted["forwarded"], counted["parse_errors"]) == (total, total, 0)


@pytest.mark.parametrize("away_s", [0, pytest.param(10, marks=pytest.mark.soak)])
def test_while_the_sink_is_down_messages_are_queued_or_counted(shared: LabCli, tmp_path: Path, away_s: float):
    kept, before = {"secure": 3000, "small": QUEUE}, events(shared)
    with sink(shared, tmp_path):
        for name in kept:
            shell(shared, name, f"{LOGGER} --tcp 0")
            arrived(tmp_path / f"{name}.log", 1)
    question = {"name": "syslog", "what": "sinks"}
    wait_until(
        lambda: all(
            row["error"] for row in get(shared.state.control, "service", question) if row["vpc"] in kept
        )
    )
    for name in kept:
        shell(shared, name, f"seq 3000 | {LOGGER} --tcp")
    wait_until(lambda: (events(shared) - before)["received"] == 6002)
    time.sleep(away_s)
    with sink(shared, tmp_path):
        for name, count in kept.items():
            text = arrived(tmp_path / f"{name}.log", 1 + count)
            sequence, expected = numbers(r'seq="(\d+)"', text), [0, *range(3001 - count, 3001)]
            assert numbers(r" (\d+)\n", text) == [number - sequence[0] for number in sequence] == expected
    assert (events(shared) - before)["dropped_queue_full"] == 3000 - QUEUE


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "streams"),
    [("small", "[(socket.SOCK_DGRAM, b'a')]"), ("secure", r"[(socket.SOCK_STREAM, b'a\n' * 9999)] * 50")],
    ids=["udp", "tcp without a rate limit"],
)
@pytest.mark.measures
def test_dns_answers_during_a_flood(shared: LabCli, figure: Callable[[str], None], name: str, streams: str):
    """It comes last, because it leaves full queues."""
    ask = "lab", "exec", "blue", "--", sys.executable, "-c", DNS_TIMES
    command = "lab", "exec", name, "--", "timeout", "60", sys.executable, "-c", FLOOD % streams
    before, quiet = events(shared), shared.ok(*ask).split()
    with shared.start(*command, stdin=subprocess.PIPE) as flood:
        wait_until(lambda: (events(shared) - before)["received"] > 5000)
        busy = shared.ok(*ask).split()
        assert flood.poll() is None
    figure(f"syslog: DNS, median/p99 in ms: {'/'.join(quiet)}; while {name} floods {'/'.join(busy)}")
    measure("syslog_flood.dns", float(busy[0]) - float(quiet[0]))
