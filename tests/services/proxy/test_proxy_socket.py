"""The proxy's connection to a server, on a socket of the kernel."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from ipaddress import IPv4Address

import pytest

from juneau.model.ids import TenantId
from juneau.netstack.aio.send_queue import unsent
from juneau.services.built_in.proxy.buffer_sizing import LARGE, SMALL, Buffers
from juneau.services.built_in.proxy.errors import Failure
from juneau.services.built_in.proxy.quotas import Client, MemoryQuota
from juneau.services.built_in.proxy.stream_io import SERVER, Peer
from juneau.services.built_in.proxy.upstream import _open_streams


@pytest.fixture
async def ends() -> AsyncIterator[tuple[Peer, socket.socket]]:
    buffers = Buffers(MemoryQuota(), Client(TenantId(1, 1), "10.0.0.1"), Counter())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        streams = await _open_streams(IPv4Address("127.0.0.1"), listener.getsockname()[1])
        peer = Peer(SERVER, *streams, buffers)
        with listener.accept()[0] as server:
            yield peer, server
    buffers.release()
    peer.writer.transport.abort()
    await peer.close()


async def test_a_fast_download_does_not_let_the_kernels_buffer_grow(ends: tuple[Peer, socket.socket]):
    """The client may stop reading afterwards, on hundreds of connections."""
    peer, server = ends
    own, sizes, left = peer.writer.get_extra_info("socket"), set(), 2**26
    sending = asyncio.create_task(asyncio.to_thread(server.sendall, bytes(left)))
    while left:
        sizes.add(own.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF))
        left -= len(await peer.read())
    await sending
    assert min(sizes) == SMALL.from_server < max(sizes) <= LARGE.from_server


@pytest.mark.parametrize("then", ["reads", "resets"])
async def test_the_last_bytes_stay_counted_while_the_kernel_has_them(
    ends: tuple[Peer, socket.socket], then: str
):
    peer, server = ends
    server.shutdown(socket.SHUT_WR)
    assert not await peer.has_data()
    with suppress(Failure):
        while True:
            peer.writer.write(bytes(SMALL.piece))
            peer.sent += SMALL.piece
            await peer.flush(idle_s=0.2)
    assert unsent(peer.writer.transport)
    if then == "reads":
        await asyncio.to_thread(server.recv, peer.sent, socket.MSG_WAITALL)
    else:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        server.close()
    await peer.flush(idle_s=60)
    assert not unsent(peer.writer.transport)
