"""What counts as a failure of a service, and what the log says about a limit."""

import asyncio
import socket
import struct
from types import SimpleNamespace

import pytest

from juneau.services import TcpLimits, VpcService, rate_limited_error_log
from juneau.services.metrics import NO_TENANT
from juneau.testing.services import ServiceNetwork
from tests.programs.three_applications import Aiohttp, Asgi, Wsgi


async def send_and_reset(host, data=b""):
    _, writer = await asyncio.open_connection(host, 80)
    writer.write(data)
    await asyncio.sleep(1)
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
    await asyncio.sleep(5)


@pytest.mark.parametrize(("has_bug", "gone", "errors"), [(False, 1, 0), (True, 0, 1)])
def test_a_reset_in_a_task_group_is_no_failure_but_hides_none(has_bug, gone, errors):
    async def read(reader):
        async with asyncio.TaskGroup() as inner:
            inner.create_task(reader.read())

    async def wait():
        try:
            await asyncio.Event().wait()
        finally:
            if has_bug:
                raise KeyError("a bug")

    class Relay(VpcService):
        tcp_ports = (80,)

        async def handle_tcp(self, reader, writer):
            async with asyncio.TaskGroup() as group:
                group.create_task(read(reader))
                group.create_task(wait())

    with ServiceNetwork(Relay, may_raise=(ExceptionGroup,)) as net:
        net.run(send_and_reset("relay"), on=net.pod("blue"))
        assert net.metrics.total("tcp.client_gone") == gone
        assert net.metrics.total("tcp.handler_errors") == errors


@pytest.mark.parametrize("service", [Asgi, Wsgi, Aiohttp])
def test_a_500_for_a_client_that_has_left_is_not_counted(service):
    with ServiceNetwork(service) as net:
        request = b"POST /500/2 HTTP/1.1\r\nHost: shop\r\nContent-Length: 100\r\n\r\nabc"
        net.run(send_and_reset(service.name, request), on=net.pod("blue"))
        assert net.metrics.total("http.server.requests") == 1
        assert net.metrics.total("http.server.5xx") == 0


def test_counters_outlast_a_failed_serve_but_not_their_vpc():
    class Shop(VpcService):
        tcp_ports = (80,)

        async def start(self):
            self.was_visited = asyncio.Event()

        async def handle_tcp(self, reader, writer):
            self.was_visited.set()

        async def serve(self, vpc):
            await self.was_visited.wait()
            raise KeyError("a bug")

    def accepted():
        counters = net.metrics.snapshot().items()
        return {
            labels.tenant: events["tcp.accepted"] for labels, events in counters if "tcp.accepted" in events
        }

    with ServiceNetwork(Shop, may_raise=(KeyError,)) as net:
        blue = net.pod("blue")
        for _ in range(2):
            net.run(send_and_reset("shop"), on=blue)
        assert NO_TENANT not in accepted()
        assert list(accepted().values()) == [2]

        net.delete_vpc("blue")
        assert accepted() == {NO_TENANT: 2}


class Feed(VpcService):
    tcp_ports = (80,)
    tcp_limits = TcpLimits(idle_s=40)

    async def handle_tcp(self, reader, writer):
        async for line in reader:
            writer.write(line)


def test_each_byte_restarts_the_idle_time():
    async def client():
        reader, writer = await asyncio.open_connection("feed", 80)
        for _ in range(5):
            await asyncio.sleep(35)  # two or three of the four checks that end a connection
            writer.write(b"ping\n")
            assert await reader.readline() == b"ping\n"

        quiet_since = net.now
        with pytest.raises(ConnectionResetError):
            await reader.read()
        writer.close()
        return net.now - quiet_since

    with ServiceNetwork(Feed) as net:
        assert 40 <= net.run(client(), on=net.pod("blue")) <= 50


def test_idle_resets_are_logged_once_a_minute_with_the_name_of_the_limit(caplog, monkeypatch):
    async def subscribe_three_times():
        connections = [await asyncio.open_connection("feed", 80) for _ in range(3)]
        await asyncio.sleep(100)
        for _, writer in connections:
            writer.close()

    with ServiceNetwork(Feed) as net:
        monkeypatch.setattr(rate_limited_error_log, "time", SimpleNamespace(monotonic=lambda: net.now))
        blue = net.pod("blue")
        for _ in range(2):
            net.run(subscribe_three_times(), on=blue)
        assert net.metrics.total("tcp.idle") == 6

    first, second = caplog.messages
    assert "reset a connection after 40 s without data (see tcp_limits.idle_s): vpc=blue" in first
    assert second == f"{first} (2 more were not logged)"
