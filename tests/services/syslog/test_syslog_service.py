"""The syslog service for Pods of two VPCs with the same addresses, in a simulated network."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from juneau.netstack.types import parse_ip
from juneau.services.built_in.syslog import forwarder
from juneau.services.built_in.syslog.receiver import PER_ITERATION
from juneau.services.built_in.syslog.service import LINGER_S, SyslogService
from juneau.services.built_in.syslog.settings import SyslogSettings
from juneau.testing.services import ServiceNetwork
from tests.stand_ins.self_signed import certificate

FAST = {"messagesPerSecond": 10**6, "bytesPerSecond": 10**9}


class Sink(asyncio.Protocol, asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.data = bytearray()
        self.transport: Any = None

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.data += data

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.data += data

    def numbers(self) -> list[int]:
        return [int(number) for number in re.findall(rb"number (\d+);", self.data)]


class World:
    """The VPCs blue and green. Each has a Pod, and a host of its own name for its sink."""

    def __init__(self) -> None:
        self.service = SyslogService()
        self.net = ServiceNetwork(self.service, seed=1)
        self.pods = {name: self.net.pod(name) for name in ("blue", "green")}
        for number, name in enumerate(self.pods, 1):
            self.net.host(name, f"192.0.2.{number}")
            self.set(name)

    def set(self, vpc: str = "blue", **settings: object) -> None:
        settings = {"enabled": True, "sink": f"tcp://{vpc}", **settings}
        self.net.put(replace(self.net.view.vpcs[vpc], settings={"syslog": settings}))

    def sink(self, host: str = "blue", tls: ssl.SSLContext | None = None) -> Sink:
        sink, loop, on = Sink(), self.net.loop, self.net.hosts[host]
        self.net.run(loop.create_datagram_endpoint(lambda: sink, ("0.0.0.0", 514)), on=on)
        self.net.run(loop.create_server(lambda: sink, "0.0.0.0", 6514 if tls else 514, ssl=tls), on=on)
        return sink

    def tcp(self, messages: Iterable[bytes], vpc: str = "blue", tls: ssl.SSLContext | None = None) -> None:
        self.net.run(send(messages, tls), on=self.pods[vpc])
        self.wait(1)

    def udp(self, messages: Iterable[bytes], vpc: str = "blue") -> None:
        with self.net.entered(self.pods[vpc]), socket.socket(type=socket.SOCK_DGRAM) as sock:
            for message in messages:
                sock.sendto(message, (socket.gethostbyname("syslog"), 514))
                time.sleep(1e-5)
        self.wait(1)

    def wait(self, seconds: float) -> None:
        self.net.run(asyncio.sleep(seconds), on=self.pods["blue"])

    def count(self, event: str) -> int:
        return self.net.metrics.total(f"syslog.{event}")

    def state(self) -> dict[str, Any]:
        return self.net.run(self.service.sinks(), on=self.net.node)[0]


async def send(messages: Iterable[bytes], tls: ssl.SSLContext | None = None) -> None:
    _, writer = await asyncio.open_connection("syslog", 6514 if tls else 514, ssl=tls)
    with closing(writer):
        writer.write(b"".join(messages))
    await writer.wait_closed()


def numbered(*limits: int, size: int = 0) -> list[bytes]:
    return [b"<13>number %d;%b\n" % (number, b"x" * size) for number in range(*limits)]


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setenv("JUNEAU_TLS_DIR", str(tmp_path))
    world = World()
    with world.net:
        yield world
    ends = "forwarded", "dropped_queue_full", "dropped_in_transit", "dropped_stopped"
    assert world.count("received") == sum(map(world.count, ends)), "every message is counted once"


def test_it_is_off_until_a_vpc_enables_it(world: World):
    with pytest.raises(OSError):
        world.net.run(send([]), on=world.net.pod("red"))


def test_each_sink_gets_the_messages_of_its_vpc(world: World):
    for vpc in world.pods:
        sink = world.sink(vpc)
        world.udp([b"<9>1 - - - - - - text\n"], vpc)
        world.tcp([b"\n<9>1 - - - - - - text\r\n21 <9>1 - - - - - - text<9>1 - - - - - - text"], vpc)
        origin = f'vpc="{vpc}" subnet="{vpc}-subnet-1" ns="default" pod="{vpc}-pod-1" ip="10.80.0.10"'
        origin += ' node="node"'
        expected = [f'<9>1 - - - - - [vpc@32473 {origin} seq="{n}"] text' for n in (1, 2, 3, 4)]
        assert sink.data.decode() == "".join(f"{len(each)} {each}" for each in expected)


def test_a_line_end_does_not_begin_a_message_at_the_sink(world: World):
    sink = world.sink()
    world.set(sinkFraming="Lines")
    world.udp([b"one\n<13>two"])
    assert sink.data.endswith(b"] one#012<13>two\n")
    assert world.count("parse_errors") == 1


@pytest.mark.parametrize(
    ("settings", "kept"), [({}, 65_536), ({"maxMessageBytes": 480}, 480), ({"sink": "udp://blue"}, 60_000)]
)
def test_long_messages_are_truncated(world: World, settings: dict[str, Any], kept: int):
    sink = world.sink()
    world.set(**settings)
    world.tcp([b"100000 " + b"x" * 100_000, *numbered(1), b"9 xx"])
    assert [len(text) for text in re.findall(rb' truncated="true"\] (x+)', sink.data)] == [kept, 2]
    assert (sink.numbers(), world.count("truncated")) == ([0], 2)


def test_line_ends_do_not_make_a_message_longer_than_the_limit(world: World):
    """rsyslog would read the rest as a new message, without an origin."""
    sink = world.sink()
    world.set(sinkFraming="Lines", maxMessageBytes=481)
    world.udp([b"a" + b"\n" * 400 + b"b"])
    assert sink.data.endswith(b' truncated="true"] a' + b"#012" * 120 + b"\n")


def test_a_reset_that_discards_messages_is_counted(world: World):
    async def send_and_reset() -> None:
        _, writer = await asyncio.open_connection("syslog", 514)
        writer.writelines(numbered(10, 13))
        await asyncio.sleep(0.1)
        writer.transport.abort()

    sink = world.sink()
    world.set(messagesPerSecond=1)
    world.tcp(numbered(10))
    world.net.run(send_and_reset(), on=world.pods["blue"])
    world.wait(20)
    assert (sink.numbers(), world.count("interrupted")) == ([*range(10)], 1)


def test_a_silent_address_of_the_sink_leaves_time_for_the_next(world: World):
    sink = world.sink()
    with world.net.entered(world.net.node):
        world.net.names.put("both", (parse_ip("192.0.2.99"), parse_ip("192.0.2.1")))
    world.set(sink="tcp://both")
    world.tcp(numbered(1))
    world.wait(10)
    assert sink.numbers() == [0]


async def test_slow_names_of_sinks_delay_no_other(monkeypatch: pytest.MonkeyPatch):
    real, released, asked = socket.getaddrinfo, threading.Event(), []

    def getaddrinfo(host: str, *args: Any, **options: Any) -> Any:
        asked.append(host)
        if host != "localhost":
            released.wait(60)
        return real("127.0.0.1", *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with socket.create_server(("127.0.0.1", 0)) as server:
        hosts = [f"127.{number}" for number in range(1, 34)] * 2 + ["localhost"]  # never sent to a DNS server
        urls = [f"tcp://{host}:{server.getsockname()[1]}" for host in hosts]
        senders = [forwarder.Forwarder("blue", SyslogSettings(sink=url), Counter()) for url in urls]
        for sender in senders:
            sender.put(b"text")
        await senders[-1].flush(20)
        await asyncio.gather(*(sender.close() for sender in senders))
        released.set()
    assert senders[-1].events["syslog.forwarded"] == 1
    assert len(asked) == len(set(asked)) > 0


def test_the_newest_messages_wait_for_the_sink(world: World, caplog: pytest.LogCaptureFixture):
    world.set(queueMessages=100)
    world.tcp(numbered(250))
    world.wait(100)
    assert (world.state()["messages"], world.count("dropped_queue_full")) == (100, 150)
    gauges = {
        each.name: each.values["blue", "blue-subnet-1"] for each in world.net.metrics.collectors["syslog"]()
    }
    assert gauges == {
        "syslog_queue_messages": 100,
        "syslog_queue_bytes": world.state()["bytes"],
        "syslog_sink_up": 0,
    }
    assert 20 < world.count("sink_errors") < 50
    assert caplog.text.count(world.state()["error"]) == 1
    sink = world.sink()
    world.wait(forwarder.RETRY_S + 1)
    assert (sink.numbers(), world.state()["error"]) == ([*range(150, 250)], "")


def test_a_sink_that_does_not_read_delays_no_other(world: World):
    slow, other = world.sink(), world.sink("green")
    world.set(queueBytes=2**17, **FAST)
    world.tcp(numbered(1))
    slow.transport.pause_reading()
    world.tcp(numbered(1, 200, size=20_000))
    assert 2**16 < world.state()["bytes"] <= 2**17
    world.tcp(numbered(10), "green")
    assert other.numbers() == [*range(10)]
    slow.transport.abort()
    world.wait(5)
    assert world.count("dropped_in_transit") > 0
    assert slow.numbers()[-3:] == [197, 198, 199]


def test_subnets_share_the_memory_of_the_node(world: World, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(forwarder, "NODE_BYTES", 10_000)
    world.tcp(numbered(100))
    assert 9000 < world.state()["bytes"] <= 10_000
    world.tcp(numbered(1), "green")
    assert 4000 < world.state()["bytes"] <= 5000


def test_an_idle_connection_to_the_sink_is_closed(world: World):
    sink = world.sink()
    world.udp(numbered(1))
    world.wait(forwarder.IDLE_S)
    assert sink.transport.is_closing()
    world.udp(numbered(1, 2))
    assert (sink.numbers(), world.count("sink_errors")) == ([0, 1], 0)


def test_waiting_messages_go_to_a_corrected_sink(world: World):
    sink = world.sink()
    world.set(sink="tcp://mistake")
    world.tcp(numbered(5))
    world.set()
    world.wait(1)
    assert sink.numbers() == [*range(5)]


@pytest.mark.parametrize(("away_s", "lost"), [(10, 0), (LINGER_S + 1, 5)])
def test_messages_of_a_deleted_vpc_never_reach_its_successor(world: World, away_s: float, lost: int):
    world.tcp(numbered(5))
    other, view = world.sink("green"), world.net.view
    successor = replace(view.vpcs["green"], name="red", vpc_id=view.vpcs["blue"].vpc_id)
    subnet = replace(view.subnets["blue-subnet-1"], vpc="red")
    view.remove(view.vpcs["blue"])
    world.net.put(successor, subnet)
    world.wait(away_s)
    sink = world.sink()
    world.wait(10)
    assert (len(sink.numbers()), world.count("dropped_stopped"), other.data) == (5 - lost, lost, b"")


@pytest.mark.parametrize("limit", [{"messagesPerSecond": 10}, {"bytesPerSecond": 10_150}])
def test_datagrams_above_the_rate_of_a_pod_are_dropped(world: World, limit: dict[str, Any]):
    world.pods["neighbour"] = world.net.pod("blue")
    for vpc in ("blue", "green"):
        world.set(vpc, **limit)
    for pod in world.pods:
        world.udp(numbered(100, size=1000), pod)
    assert (world.count("received"), world.count("dropped_rate_limited")) == (3 * 51, 3 * 49)


@pytest.mark.parametrize("limit", [{"messagesPerSecond": 100}, {"bytesPerSecond": 11_600}])
def test_a_tcp_client_above_its_rate_waits(world: World, limit: dict[str, Any]):
    sink = world.sink()
    world.set(**limit)
    world.tcp(numbered(1500, size=100))
    assert 550 < len(sink.numbers()) < 700
    world.wait(11)
    assert sink.numbers() == [*range(1500)]


def test_unread_data_is_counted_when_the_service_is_disabled(world: World):
    world.set(messagesPerSecond=1)
    world.tcp(numbered(100))
    world.set(enabled=False)
    world.wait(1)
    assert world.count("interrupted") == 1


def test_a_pod_that_the_node_learns_of_late_is_named_from_then_on(world: World):
    sink, pod = world.sink(), world.net.view.pods["default", "blue-pod-1"]

    async def talk() -> None:
        world.net.remove(pod)
        _, writer = await asyncio.open_connection("syslog", 514)
        for known in (pod, replace(pod, name="successor"), pod):
            writer.write(b"text\n")
            await asyncio.sleep(1)
            world.net.put(known)
        writer.close()

    world.net.run(talk(), on=world.pods["blue"])
    assert re.findall(rb'pod="(.*?)"', sink.data) == [b"", b"blue-pod-1", b"blue-pod-1"]


def test_a_flood_leaves_the_event_loop_to_others(world: World, monkeypatch: pytest.MonkeyPatch):
    world.set(**FAST)
    steps, in_turn, put = list[int](), list[bytes](), forwarder.Forwarder.put

    def counting(self: forwarder.Forwarder, message: bytes) -> None:
        if not in_turn:
            world.net.loop.call_soon(in_turn.clear)
        in_turn.append(message)
        steps.append(len(in_turn))
        put(self, message)

    async def flood() -> None:
        await asyncio.gather(*(send([b"a\n"] * 500) for _ in range(10)))
        await asyncio.sleep(1)

    monkeypatch.setattr(forwarder.Forwarder, "put", counting)
    world.net.run(flood(), on=world.pods["blue"])
    assert (len(steps), max(steps)) == (5000, PER_ITERATION)


def test_pods_use_tls_with_the_current_certificate(
    world: World, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    sink = world.sink()
    with pytest.raises(OSError):
        world.tcp(numbered(1), tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    assert "put tls.crt and tls.key there" in caplog.text
    for _ in ("mounted", "renewed"):
        public, _ = certificate(tmp_path / "syslog", "syslog")
        world.tcp(numbered(50, size=1000), tls=ssl.create_default_context(cafile=public))
    assert (sink.numbers(), world.count("tls_errors")) == ([*range(50)] * 2, 1)


def test_node_and_sink_check_each_other(world: World, tmp_path: Path):
    server, client = certificate(tmp_path / "sink", "blue"), certificate(tmp_path / "client", "node")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=client[0])
    context.load_cert_chain(*server)
    context.verify_mode = ssl.CERT_REQUIRED
    sink = world.sink(tls=context)
    right = {"sink": "tls://blue", "sinkCa": server[0].read_text(), "sinkClientCertificate": "client"}
    world.tcp(numbered(3))
    for wrong in (
        {"sinkCa": client[0].read_text()},
        {"sink": "tls://192.0.2.1"},
        {"sinkClientCertificate": ""},
    ):
        world.set(**right | wrong)
        world.wait(1)
        assert world.state()["error"]
        assert (world.state()["messages"], sink.data) == (3, b"")
    world.set(**right)
    world.wait(1)
    assert sink.numbers() == [0, 1, 2]


@pytest.mark.parametrize("scheme", ["tcp", "tls"])
async def test_with_real_sockets_messages_for_a_slow_sink_stay_in_the_queue(scheme: str, tmp_path: Path):
    """The event loop's own buffers have no limit."""
    public, private = certificate(tmp_path, "127.0.0.1", kind="IP")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(public, private)
    tls, authority = (context, public.read_text()) if scheme == "tls" else (None, "")
    accepted = asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]]()
    with closing(
        await asyncio.start_server(lambda *ends: accepted.put(ends), "127.0.0.1", 0, ssl=tls)
    ) as server:
        url = f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        settings = SyslogSettings(sink=url, sink_ca=authority, queue_bytes=2**27)
        sender = forwarder.Forwarder("blue", settings, Counter())
        for message in [b"x" * 50_000] * 600:
            sender.put(message)
        reader, writer = await accepted.get()
        await reader.readexactly(1)
        for _ in range(2000):
            await asyncio.sleep(0)
        assert sender.queue
        await reader.readexactly(600 * 50_006 - 1)
        await sender.flush(20)
        await sender.close()
        writer.close()
    assert sender.events == {"syslog.forwarded": 600}
