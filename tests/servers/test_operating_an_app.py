"""An application's connections while its worker drains, its counters, and its WSGI threads."""

import asyncio
import threading
import time
from contextlib import asynccontextmanager

import pytest

from juneau.services import VpcService, get_readiness, http_metrics
from juneau.testing.services import ServiceNetwork
from juneau.worker.servers.wsgi_output import Output
from tests.programs.three_applications import Aiohttp, Asgi, Wsgi

each_interface = pytest.mark.parametrize("service", [Asgi, Wsgi, Aiohttp])


def request(path):
    return f"GET {path} HTTP/1.1\r\nHost: shop\r\n\r\n".encode()


@asynccontextmanager
async def asking(host, path):
    reader, writer = await asyncio.open_connection(host, 80)
    writer.write(request(path))
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


async def ask(host, path):
    async with asking(host, path) as (reader, _):
        return await reader.readline()


@each_interface
def test_a_draining_worker_announces_each_close_and_lets_an_idle_connection_wait(service):
    async def client():
        clock = asyncio.get_running_loop().time
        async with (
            asking(service.name, "/200/3") as (busy, _),
            asking(service.name, "/200/0") as (reused, writer),
            asking(service.name, "/200/0") as (idle, _),
        ):
            for reader in reused, idle:
                assert b"close" not in await reader.readuntil(b"none")
            await asyncio.sleep(0.1)
            began = clock()
            net.node.begin_drain()

            await asyncio.sleep(1)
            writer.write(request("/200/0"))
            for reader, closed_after_s in (reused, 1), (busy, 3):
                response = await reader.read()
                assert b"connection: close" in response.lower()
                assert b"none" in response
                assert round(clock() - began) == closed_after_s

            await idle.read()
            assert round(clock() - began) == 5

    with ServiceNetwork(service) as net:
        net.run(client(), on=net.pod("blue"))


@each_interface
def test_requests_and_server_errors_are_counted_for_each_vpc(service):
    with ServiceNetwork(service) as net:
        blue = net.pod("blue")
        for path in "/200/2", "/404/0", "/503/0", "/0/0":
            net.run(ask(service.name, path), on=blue)
        net.run(ask(service.name, "/200/0"), on=net.pod("green"))

        metrics = net.metrics
        counts = [
            (events[http_metrics.REQUESTS], events.get(http_metrics.SERVER_ERRORS, 0))
            for _, events in sorted(metrics.snapshot().items())
        ]
        histogram = http_metrics.histogram_of(metrics.request_durations[service.name])

    assert counts == [(4, 2), (1, 0)]
    assert (histogram.count, histogram.counts[histogram.bounds.index(2.5)], round(histogram.sum)) == (5, 1, 2)


def shop_of(app):
    class Shop(VpcService, app=app):
        tcp_ports = (80,)

    return Shop


async def ask_and_leave(path, times):
    for _ in range(times):
        async with asking("shop", path):
            await asyncio.sleep(0.1)


def test_a_vpc_is_not_ready_while_all_its_threads_are_stuck(caplog):
    def app(environ, start_response):
        start_response("200 OK", [])
        if environ["PATH_INFO"] == "/stream":
            yield b"first"
        get_readiness().set_not_ready("no prices")
        upstream.wait()

    with ServiceNetwork(shop_of(app)) as net:
        upstream = threading.Event()
        stuck, streaming, with_spare_threads = pods = [net.pod(name) for name in ("blue", "green", "red")]
        net.run(ask_and_leave("/", 10), on=stuck)
        net.run(ask_and_leave("/stream", 10), on=streaming)
        net.run(ask_and_leave("/", 2), on=with_spare_threads)

        def reasons_after(seconds):
            net.run(asyncio.sleep(seconds))
            return [net.not_ready(pod)["shop"] for pod in pods]

        assert reasons_after(25) == ["no prices"] * 3
        assert reasons_after(15) == [
            "no prices; all its WSGI threads have been stuck for 30 s",
            "no prices",
            "no prices",
        ]
        assert caplog.text.count("upstream.wait()") == 1

        upstream.set()
        assert reasons_after(2) == ["no prices"] * 3


@pytest.mark.parametrize("size", [10, 8192])
def test_a_streamed_chunk_does_not_wait_for_the_next(size):
    def app(environ, start_response):
        start_response("200 OK", [])
        for _ in range(3):
            yield bytes(size) + b"end"
            time.sleep(1)

    async def arrivals():
        began = time.monotonic()
        async with asking("shop", "/") as (reader, _):
            return [round(time.monotonic() - began, 1) for _ in range(3) if await reader.readuntil(b"end")]

    with ServiceNetwork(shop_of(app)) as net:
        assert net.run(arrivals(), on=net.pod("blue")) == [0, 1, 2]
        net.run(asyncio.sleep(2))


@pytest.mark.parametrize("has_length", [True, False])
def test_a_download_waits_for_a_slow_reader_and_is_joined_only_if_it_has_a_length(has_length, monkeypatch):
    written = 0
    is_closed = False
    piece_sizes = []
    send = Output._send_checked

    async def record_and_send(output, message):
        if "body" in message:
            piece_sizes.append(len(message["body"]))
        await send(output, message)

    monkeypatch.setattr(Output, "_send_checked", record_and_send)

    def app(environ, start_response):
        nonlocal written, is_closed
        start_response("200 OK", [("Content-Length", str(100 << 20))] if has_length else [])
        try:
            while written < 100 << 20:
                written += 8192
                yield bytes(8192)
        finally:
            is_closed = True

    async def read_slowly():
        async with asking("shop", "/") as (reader, _):
            await asyncio.sleep(10)
            await reader.readuntil(b"\r\n\r\n")

    with ServiceNetwork(shop_of(app)) as net:
        net.run(read_slowly(), on=net.pod("blue"))
        net.run(asyncio.sleep(1))
        assert is_closed
    assert written < 8 << 20  # the TCP buffers of both ends, and three pieces of 512 KiB
    if has_length:
        assert piece_sizes[0] > 100_000
    else:
        assert set(piece_sizes) == {8192}  # the client sees these as HTTP chunks
