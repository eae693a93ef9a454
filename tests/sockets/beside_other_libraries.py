"""Runs the test kit, `through` or a service beside a library that patches the standard library.

Usage: `beside_other_libraries.py LIBRARY`. Each combination runs in a fork, because some patches never end.
It prints what each client got, as JSON. The address of each has a real server, which it must not reach.
"""

import _socket
import asyncio
import contextlib
import datetime
import errno
import json
import os
import socket
import ssl
import sys
import time
import warnings
from socket import getaddrinfo as imported_getaddrinfo
from socket import socket as imported_socket
from time import monotonic as imported_monotonic
from unittest import mock

REAL = _socket.socket()
OLDER_CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


def switches_of(library):
    """Return the functions that start and end the patches of a library."""
    match library:
        case "pytest-socket":
            import pytest_socket

            return pytest_socket.disable_socket, pytest_socket.enable_socket
        case "mocket":
            from mocket import Mocket

            return Mocket.enable, Mocket.disable
        case "truststore":
            import truststore

            return truststore.inject_into_ssl, truststore.extract_from_ssl
        case "gevent":
            from gevent import monkey

            return monkey.patch_all, lambda: None
        case "freezegun":
            import freezegun

            patch = freezegun.freeze_time("2020-01-01", tick=True)
        case "PySocks":
            import socks

            patch = mock.patch("socket.socket", socks.socksocket)
        case "spy":
            patch = mock.patch("socket.socket", wraps=socket.socket)
    return patch.start, patch.stop


def patched_names():
    return socket.socket, socket.socket.__new__, socket.getaddrinfo, ssl.SSLContext, time.time


def connect(make_socket):
    """Return the network in which a new socket connects, or its error."""
    try:
        with contextlib.closing(make_socket()) as sock:
            sock.setblocking(False)
            if sock.connect_ex(REAL.getsockname()) == errno.EOPNOTSUPP:
                sock.connect(REAL.getsockname())  # for the message
            bases = {cls.__name__ for cls in type(sock).__mro__}
            return "stack" if bases & {"FileSocket", "ScopedSocket"} else type(sock).__name__
    except Exception as error:  # noqa: BLE001 (the test judges it)
        return f"{type(error).__name__}: {error}"


async def clients():
    def greet(reader, writer):
        writer.write(b"stack")
        writer.close()

    await asyncio.start_server(greet, *REAL.getsockname())
    await asyncio.start_server(greet, "127.0.0.1", 443, ssl=OLDER_CONTEXT)
    reader, _ = await asyncio.open_connection(*REAL.getsockname())
    assert await reader.read() == b"stack"

    assert connect(imported_socket) == "stack"
    return connect(socket.socket)


def kit(on_entry):
    from juneau.testing.network import Network

    async def main():
        on_entry()
        return await clients()

    with Network() as net:
        return net.run(main(), on=net.host("a"))


def kit_is_whole():
    from juneau.testing.network import Network

    with (
        warnings.catch_warnings(action="error", category=RuntimeWarning),
        Network() as net,
        net.entered(net.host("a")),
    ):
        assert imported_monotonic() == 0
        assert datetime.datetime.now(datetime.UTC).date() == datetime.date(2026, 1, 1)
        assert imported_getaddrinfo is socket.getaddrinfo
        with socket.create_server(("127.0.0.1", 7)), socket.create_connection(("127.0.0.1", 7)) as sock:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.wrap_socket(sock, server_hostname="a", do_handshake_on_connect=False).close()


def tunnel(on_entry):
    from juneau.netstack.aio import open_stack
    from juneau.tunnel import Resolver, through

    async def main():
        async with open_stack("10.7.0.2", read=asyncio.Queue().get, write=len, linger_s=0) as stack:
            with through(Resolver(stack)):
                on_entry()
                return await clients()

    return asyncio.get_event_loop().run_until_complete(main())


def worker(on_entry):
    from juneau.worker.servers import native_servers
    from juneau.worker.servers.open_servers import OpenServers
    from juneau.worker.servers.process import prepare

    class AllArePods(OpenServers):
        def route(self, host, **options):
            return mock.Mock(host=host)

        async def connect(self, *args):
            raise ConnectionRefusedError

    async def main():
        with prepare(None):
            on_entry()
            native_servers.refuse()  # as before each `start` and `serve`
            with AllArePods(None).entered():
                assert connect(imported_socket) == "stack"
                return connect(socket.socket)

    return asyncio.get_event_loop().run_until_complete(main())


def run(user, when, library):
    start, stop = switches_of(library)
    REAL.__init__()
    REAL.bind(("127.0.0.1", 0))
    REAL.listen()
    REAL.setblocking(False)
    asyncio.set_event_loop(asyncio.new_event_loop())  # a guard would refuse its socket pair

    if when == "during":
        result = user(start)
    else:
        start()
        patches = patched_names()
        result = user(stop if when == "ends during" else lambda: None)
        if user is kit and when != "ends during":
            assert patched_names() == patches

    # pytest-socket restores a lookup only if it sees its own guard, so its plugin retries at teardown.
    if when != "ends during" or library == "pytest-socket":
        stop()
    if library != "gevent":
        assert user(lambda: None) == "stack"
        if user is kit:
            kit_is_whole()

    with contextlib.suppress(BlockingIOError):
        REAL._accept()
        return "the real server"
    return result


def in_forks(when, library):
    for user in (kit, tunnel, worker):
        if os.fork() == 0:
            try:
                result = run(user, when, library)
            except Exception as error:  # noqa: BLE001 (the test judges it)
                sys.excepthook(type(error), error, error.__traceback__)
                result = f"{type(error).__name__}: {error}"
            print(json.dumps([user.__name__, when, result]), flush=True)
            os._exit(0)
        os.wait()


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    switches_of(sys.argv[1])  # imports the library only once
    in_forks("before the import", sys.argv[1])

    import juneau.testing.network
    import juneau.tunnel
    import juneau.worker.servers.native_servers  # noqa: F401

    for when in ("before", "during", "ends during"):
        in_forks(when, sys.argv[1])
