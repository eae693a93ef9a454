"""Uses the test kit, `through`, a service and the fuzzer in one process, in every order.

After each of them, a socket outside a scope must be exactly Python's. Orders that begin alike share
their beginning, by `fork`. It prints each order that has passed.
"""

import _socket
import asyncio
import os
import socket
import ssl
import sys
import traceback
from multiprocessing.reduction import ForkingPickler

ORIGINAL = socket.socket
EARLIER = socket.socket()


async def echo(reader, writer):
    writer.write(await reader.read(100))
    writer.close()


async def serve():
    await (await asyncio.start_server(echo, port=7)).serve_forever()


async def ask(host):
    """It makes its own socket, and returns the name of that socket's class."""
    loop = asyncio.get_running_loop()
    with socket.socket() as sock:
        sock.setblocking(False)
        await loop.sock_connect(sock, socket.getaddrinfo(host, 7, socket.AF_INET)[0][4])
        await loop.sock_sendall(sock, b"x")
        assert await loop.sock_recv(sock, 1) == b"x"
        return type(sock).__name__


async def serve_and_ask():
    async with await asyncio.start_server(echo, "127.0.0.1", 7):
        return await ask("localhost")


async def accept_blocking():
    """`accept` makes its socket from a descriptor, which `through` must not take for one of its own."""
    with socket.create_server(("127.0.0.1", 7)) as listener, socket.create_connection(("127.0.0.1", 7)):
        accepted, _ = listener.accept()
        with accepted:
            return type(accepted).__name__


def kit():
    from juneau.testing.network import Network

    with Network() as net:
        assert net.run(serve_and_ask(), on=net.host("a")) == "SimSocket"
        assert net.run(accept_blocking(), on=net.host("b")) == "SimSocket"


def tunnel():
    from juneau.netstack.aio import open_stack
    from juneau.tunnel import Resolver, through

    async def main():
        async with open_stack("10.7.0.2", read=asyncio.Queue().get, write=len, linger_s=0) as stack:
            with through(Resolver(stack)):
                return await serve_and_ask()

    assert asyncio.run(main()) == "TunnelSocket"


def service():
    """First with the patches of a worker, then in the test kit."""
    from juneau.services.framework import FunctionService
    from juneau.testing.services import ServiceNetwork
    from juneau.worker.servers.open_servers import OpenServers
    from juneau.worker.servers.process import prepare

    async def as_in_worker():
        with prepare(None), OpenServers(None).entered(), socket.socket() as sock:
            return type(sock).__name__

    assert asyncio.run(as_in_worker()) == "ScopedSocket"
    with ServiceNetwork(FunctionService(echo, tcp_ports=(7,))) as net:
        assert net.run(ask("echo"), on=net.pod("blue")) == "SimSocket"


def fuzzer():
    from juneau.testing.fuzz import replay
    from juneau.testing.strategies import Receive, Send

    replay(serve, session=[Send(b"x"), Receive(1)], tcp=7)


def check_outside():
    assert socket.socket is ORIGINAL
    assert isinstance(EARLIER, socket.socket)
    assert issubclass(ssl.SSLSocket, socket.socket)
    assert socket.socket.connect is _socket.socket.connect
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert type(listener) is ORIGINAL
        assert type(listener) in ForkingPickler._extra_reducers, "uvicorn could not pass it to its workers"
        socket.create_connection(listener.getsockname(), 20).close()


def in_every_order(done, left):
    if not left:
        print(*done, flush=True)
    for user in left:
        if (child := os.fork()) == 0:
            try:
                user()
                check_outside()
                in_every_order([*done, user.__name__], [each for each in left if each is not user])
            except BaseException:  # noqa: BLE001 (the child must not return)
                print("failed:", *done, user.__name__, traceback.format_exc(), file=sys.stderr, flush=True)
            os._exit(0)
        os.waitpid(child, 0)


if __name__ == "__main__":
    with EARLIER:
        in_every_order([], [kit, tunnel, service, fuzzer])
