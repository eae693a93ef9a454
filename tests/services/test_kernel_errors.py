"""Services that use the node's sockets get the kernel's errors. The two event loops report them differently.

Most other tests of these services run in a simulated network, which behaves like asyncio's loop.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import closing
from ipaddress import IPv4Address
from typing import Any

import pytest

from juneau.services.built_in.proxy.local_address import is_local
from juneau.services.built_in.syslog.settings import SyslogSettings
from juneau.services.built_in.syslog.sink_connection import Connection


@pytest.mark.parametrize(("address", "expected"), [("127.0.0.1", True), ("203.0.113.77", False)])
async def test_the_proxy_detects_the_addresses_of_the_machine(address: str, expected: bool):
    assert is_local(IPv4Address(address)) is expected


async def test_a_sink_that_resets_while_the_connection_is_made_is_an_error_like_others():
    """Otherwise the Subnet's forwarder would end: uvloop raises RuntimeError for a closed transport."""

    class Reset(Connection):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            with sink.accept()[0] as accepted:
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    with socket.create_server(("127.0.0.1", 0)) as sink:
        settings = SyslogSettings(sink=f"tcp://127.0.0.1:{sink.getsockname()[1]}")
        with closing(Reset(settings, changed := asyncio.Event())) as connection:
            await connection.open()
            await changed.wait()
            assert isinstance(connection.error, ConnectionResetError)
            assert not connection.is_writable


async def test_a_udp_sink_that_does_not_listen_is_an_error():
    with socket.socket(type=socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        taken.connect(taken.getsockname())  # so it refuses the datagrams of others
        settings = SyslogSettings(sink=f"udp://127.0.0.1:{taken.getsockname()[1]}")
        with closing(Connection(settings, changed := asyncio.Event())) as connection:
            await connection.open()
            connection.send([b"one", b"two", b"three"])
            await changed.wait()
            assert isinstance(connection.error, ConnectionRefusedError)
