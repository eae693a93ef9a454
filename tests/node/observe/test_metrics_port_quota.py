"""A hostile client at the metrics port."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from unittest.mock import MagicMock

import pytest

from juneau.control.http_connection_limits import CONNECTIONS
from juneau.node.observe.control_socket import ControlSocket
from tests.stand_ins.ports import reserved_port
from tests.timing.waiting import WAIT_TIMEOUT_S


@pytest.fixture
async def address() -> AsyncIterator[tuple[str, int]]:
    control = ControlSocket(MagicMock())
    with reserved_port() as port:
        await control.serve_metrics("127.0.0.1", port)
    yield "127.0.0.1", port
    await control.stop()


def status(client: socket.socket, field: bytes = b"Accept: */*") -> int:
    client.sendall(b"GET /healthz HTTP/1.1\r\nHost: x\r\n%s\r\n\r\n" % field)
    return int(client.recv(4096)[9:12])


async def test_a_client_with_many_connections_loses_only_its_own(address: tuple[str, int]):
    def attack() -> None:
        with ExitStack() as stack:
            old, *hostile, new = (
                stack.enter_context(socket.create_connection(address, WAIT_TIMEOUT_S, (source, 0)))
                for source in ("127.0.0.1", *["127.0.0.2"] * 2 * CONNECTIONS, "127.0.0.1")
            )
            assert status(new) == status(old) == 200
            assert not any(each.recv(1) for each in hostile[:CONNECTIONS])

    await asyncio.to_thread(attack)


async def test_invalid_requests_do_not_fill_the_log(
    address: tuple[str, int], caplog: pytest.LogCaptureFixture
):
    with socket.create_connection(address, WAIT_TIMEOUT_S) as client:
        assert await asyncio.to_thread(status, client, b"no field") == 400
    assert not [each for each in caplog.records if each.exc_info]
