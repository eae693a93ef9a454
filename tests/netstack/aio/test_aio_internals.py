"""This Python has every private name of asyncio that `asyncio_internals` uses."""

from __future__ import annotations

import ast
import asyncio
import inspect
import os
import socket
import ssl
import sys
from asyncio import base_subprocess, constants, protocols, sslproto, transports
from contextlib import closing

import pytest

from juneau.netstack.aio import asyncio_internals, streams, tls_protocol, transport

ADAPT = f"is missing in Python {sys.version.split()[0]}: adapt juneau/netstack/aio/asyncio_internals.py"
OURS = {"_gathered", "_pieces", "_pieces_bytes", "_take", "_held", "_handler", "_handler_done", "_lost_by"}
OURS |= {
    "_end",
    "_end_yield",
    "_is_yielding",
    "_driver",
    "_info",
    "_options",
    "_pump",
    "_server",
    "_socket_class",
    "_decrypts_at_once",
    "_deliver",
    "_encrypt_full_records",
    "_has_own_shutdown_timeout",
    "_has_unread",
    "_is_fin_pending",
    "_send",
    "_records",
    "_aborts_on_close",
    "_deliver_decrypted",
    "_half_closes",
    "_has_close_notify",
    "_has_sent_fin",
    "_omits_close_notify",
    "_send_fin",
    "_takes_pieces",
    "_discard_unread",
    "_reads_to_eof",
    "_error_after_data",
    "_quick_reads",
    "_plain_transport",
    "_portion_of",
    "_yield_if_due",
}


def private_attributes(module) -> set[str]:
    nodes = ast.walk(ast.parse(inspect.getsource(module)))
    names = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    return {name for name in names if name.startswith("_") and not name.startswith("__")}


def declared(cls) -> set[str]:
    names = {*inspect.get_annotations(cls), *vars(cls)}
    return {name for name in names if name.startswith("_") and not name.startswith("__")}


@pytest.fixture
async def originals():
    """An object of asyncio for each base class."""
    loop = asyncio.SelectorEventLoop()
    near, far = socket.socketpair()
    reader = asyncio.StreamReader(loop=loop)
    protocol = asyncio.StreamReaderProtocol(reader, loop=loop)
    plain = loop._make_socket_transport(near, protocol)
    tls = sslproto.SSLProtocol(loop, asyncio.Protocol(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), None, True)
    yield {
        asyncio_internals.TlsInternals: tls,
        asyncio_internals.ReaderInternals: reader,
        asyncio_internals.ProtocolInternals: protocol,
        asyncio_internals.WriterInternals: asyncio.StreamWriter(plain, protocol, reader, loop),
        asyncio_internals.TransportInternals: plain,
    }
    asyncio_internals.tls_transport_of(tls).abort()
    plain.close()
    plain._call_connection_lost(None)
    loop.close()
    far.close()


async def test_asyncio_has_what_the_base_classes_declare(originals):
    for cls, original in originals.items():
        for name in declared(cls):
            assert hasattr(original, name), f"{type(original).__name__}.{name} {ADAPT}"


async def test_asyncio_has_what_the_functions_use(originals):
    tls = originals[asyncio_internals.TlsInternals]
    owners = [
        asyncio,
        asyncio.BaseEventLoop,
        asyncio.Future,
        asyncio.Handle,
        asyncio.unix_events,
        base_subprocess.BaseSubprocessTransport,
        constants,
        protocols,
        sslproto,
        transports,
        *originals.values(),
    ]
    of_loops = {"_selector", "_get_backend_id"}  # the next test uses these
    for name in private_attributes(asyncio_internals) - of_loops:
        assert any(hasattr(owner, name) for owner in owners), f"{name} {ADAPT}"
    upper = asyncio_internals.tls_transport_of(tls)
    assert asyncio_internals.is_tls_transport(upper)


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_a_loops_epoll_instance_is_found(library):
    with closing(pytest.importorskip(library).new_event_loop()) as loop:
        assert os.readlink(f"/proc/self/fd/{asyncio_internals.epoll_descriptor(loop)}").endswith(
            "[eventpoll]"
        )


async def test_the_plain_transport_is_found_below_tls(originals):
    tls = originals[asyncio_internals.TlsInternals]
    plain = originals[asyncio_internals.TransportInternals]
    tls._transport = plain  # as `connection_made` does, but without a handshake

    assert asyncio_internals.plain_transport(asyncio_internals.tls_transport_of(tls)) is plain
    assert asyncio_internals.plain_transport(plain) is plain
    tls._transport = None


def test_asyncios_loop_has_what_its_subprocesses_and_pipes_get_from_ours():
    loop = asyncio.SelectorEventLoop()
    loop.close()
    for name in declared(asyncio_internals.SubprocessesAndPipes):
        assert hasattr(loop, name), f"the event loop's {name} {ADAPT}"


async def test_subclasses_use_only_what_is_declared(originals):
    known = OURS.union(*map(declared, originals))
    for module in (streams, tls_protocol, transport):
        assert private_attributes(module) <= known, "declare it in asyncio_internals.py, or list it in OURS"
