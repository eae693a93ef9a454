"""The load client against `bench.handler` on loopback. No test expects anything to happen within a time."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

from bench.handler import Handler, UdpEcho, handle
from bench.load import program
from tests.timing.waiting import until

pytestmark = pytest.mark.skipif(shutil.which("cc") is None, reason="no cc")
SECONDS = "0.2"


@pytest.fixture
async def ports() -> AsyncIterator[dict[str, str]]:
    connected = set()

    class Counted(Handler):
        def connection_made(self, transport):
            connected.add(self)
            super().connection_made(transport)

        def connection_lost(self, exc):
            connected.remove(self)

    loop = asyncio.get_running_loop()
    streams = await asyncio.start_server(handle, "127.0.0.1", 0)
    protocol = await loop.create_server(Counted, "127.0.0.1", 0)
    udp, _ = await loop.create_datagram_endpoint(UdpEcho, ("127.0.0.1", 0))
    yield {
        "streams": str(streams.sockets[0].getsockname()[1]),
        "protocol": str(protocol.sockets[0].getsockname()[1]),
        "udp": str(udp.get_extra_info("sockname")[1]),
    }
    for server in (streams, protocol):
        loop.remove_reader(server.sockets[0].fileno())  # accepts no more
    await until(lambda: not connected and len(asyncio.all_tasks()) == 1)
    for server in (udp, streams, protocol):
        server.close()
    await asyncio.sleep(0)


async def run(*arguments: str) -> tuple[int, str, str]:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(program(), *arguments, stdout=pipe, stderr=pipe)
    out, err = await asyncio.wait_for(process.communicate(), 90)
    return process.returncode or 0, out.decode(), err.decode()


async def load(command: str, port: str, *options: str) -> dict[str, Any]:
    code, out, err = await run(command, "127.0.0.1", port, SECONDS, *options)
    assert (code, err) == (0, "")
    found: dict[str, Any] = json.loads(out)
    return found


async def echo(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
    writer.close()


def rate(amount, seconds):
    return pytest.approx(amount / seconds, rel=0.02, abs=0.1)  # it is printed with one decimal


@pytest.mark.parametrize("service", ["streams", "protocol"])
async def test_an_upload_is_counted_by_the_server(ports: dict[str, str], service: str):
    found = await load("up", ports[service])
    assert found["bytes"] > 0
    assert found["bytes"] % (256 * 1024) == 0
    assert found["mbit_s"] == rate(found["bytes"] * 8e-6, found["seconds"])


@pytest.mark.parametrize("service", ["streams", "protocol"])
async def test_a_download_takes_the_given_time(ports: dict[str, str], service: str):
    found = await load("down", ports[service])
    assert found["bytes"] > 0
    assert found["seconds"] >= 0.2


@pytest.mark.parametrize("service", ["streams", "protocol"])
async def test_round_trips_are_reported_as_percentiles(ports: dict[str, str], service: str):
    began = time.monotonic()
    found = await load("rr", ports[service])
    percentiles = [found[f"{name}_us"] for name in ("min", "p50", "p90", "p99", "p999", "max")]
    assert percentiles[0] > 0
    assert percentiles == sorted(percentiles)
    assert found["count"] * found["p50_us"] <= 2e6 * (time.monotonic() - began), (
        "half take the median or more"
    )


@pytest.mark.parametrize("at_once", ["1", "8"])
@pytest.mark.parametrize("service", ["streams", "protocol"])
async def test_connect_request_close(ports: dict[str, str], service: str, at_once: str):
    found = await load("crr", ports[service], "-c", at_once, "-n", "20")
    assert found["count"] >= 20
    assert found["per_s"] == rate(found["count"], found["seconds"])


async def test_many_connections_all_get_answers(ports: dict[str, str]):
    found = await load("many", ports["streams"], "-c", "50", "-s", "100")
    assert found["count"] >= 50
    assert found["p99_us"] > 0


async def test_a_connection_that_is_answered_after_the_time_is_in_the_percentiles():
    served = []

    async def starving(reader, writer):
        served.append(writer)
        if len(served) == 1:
            await reader.readline()
            writer.write(await reader.readexactly(64))  # the request before the clock starts
            request = await reader.readexactly(64)
            await asyncio.sleep(0.5)
            writer.write(request)
            await echo(reader, writer)
        else:
            await handle(reader, writer)

    async with await asyncio.start_server(starving, "127.0.0.1", 0) as server:
        found = await load("many", str(server.sockets[0].getsockname()[1]), "-c", "2")
        await until(lambda: all(writer.is_closing() for writer in served))
    assert found["max_us"] > 490_000


async def test_paced_requests_are_sent_at_the_given_rate(ports: dict[str, str]):
    found = await load("paced", ports["streams"], "-r", "500")
    assert found["count"] == 100  # 0.2 s


async def test_the_latency_of_a_paced_request_counts_from_when_it_was_due():
    """The server stalls once: all requests that are due meanwhile are late, not only the first."""
    ended = asyncio.Event()

    async def stalling(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        request = await reader.readexactly(64)
        await asyncio.sleep(0.1)
        writer.write(request)
        await echo(reader, writer)
        ended.set()

    server = await asyncio.start_server(stalling, "127.0.0.1", 0)
    found = await load("paced", str(server.sockets[0].getsockname()[1]), "-r", "500")
    server.close()
    await ended.wait()
    assert found["max_us"] > 80_000
    assert found["p50_us"] <= found["p90_us"]
    assert found["p90_us"] > 60_000  # half of the 0.2 s was stalled


@pytest.mark.parametrize("window", ["1", "16"])
async def test_udp_loses_nothing_on_loopback(ports: dict[str, str], window: str):
    found = await load("udp", ports["udp"], "-w", window, "-n", "100", "-l", "30000")
    assert found["received"] == found["count"] > 0
    assert found["lost"] == 0
    assert found["sent"] - found["received"] <= int(window)


async def test_udp_counts_what_is_lost():
    class LosesEvery10th(UdpEcho):
        seen = 0

        def datagram_received(self, data: bytes, addr: Any) -> None:
            self.seen += 1
            if self.seen % 10:
                super().datagram_received(data, addr)

    loop = asyncio.get_running_loop()
    udp, _ = await loop.create_datagram_endpoint(LosesEvery10th, ("127.0.0.1", 0))
    found = await load("udp", str(udp.get_extra_info("sockname")[1]), "-w", "4", "-n", "40")
    udp.close()
    assert found["lost"] >= 1  # 4 in flight cannot bring 40 answers unless some are given up
    assert found["received"] < found["sent"]


async def test_idle_connections_are_held_until_stdin_ends(ports: dict[str, str]):
    pipe = asyncio.subprocess.PIPE
    arguments = ("idle", "127.0.0.1", ports["streams"], "300", "-c", "30")
    client = await asyncio.create_subprocess_exec(program(), *arguments, stdin=pipe, stdout=pipe)
    assert client.stdout is not None
    assert client.stdin is not None
    assert json.loads(await client.stdout.readline())["open"] == 30
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.wait(), 0.2)
    client.stdin.close()
    assert await asyncio.wait_for(client.wait(), 60) == 0


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("up",), "load COMMAND"),
        (("fly", "127.0.0.1", "9", "1"), "load COMMAND"),
        (("up", "localhost", "9", "1"), "ADDRESS"),
        (("up", "127.0.0.1", "9", "0"), "SECONDS"),
        (("udp", "127.0.0.1", "9", "1", "-s", "5"), "-s: allowed 16..1400"),
    ],
)
async def test_wrong_arguments_are_refused(arguments: tuple[str, ...], error: str):
    code, out, err = await run(*arguments)
    assert code in (1, 2)
    assert (out, err[: len(error)]) == ("", error)


async def test_a_refused_connection_is_an_error():
    server = await asyncio.start_server(handle, "127.0.0.1", 0)
    port = str(server.sockets[0].getsockname()[1])
    server.close()
    code, out, err = await run("rr", "127.0.0.1", port, "1")
    assert (code, out) == (1, "")
    assert "connect: Connection refused" in err
