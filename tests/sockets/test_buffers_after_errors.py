"""While a program handles the error of a socket call, it can resize the bytearray that it has passed.

asyncio's transport does that with its write buffer. Each call is made on the kernel too, as a control.
"""

import asyncio
import contextlib
import os
import socket
import ssl

import pytest

from juneau.testing.network import Network
from tests.sockets.accepted_socket import run, says_hello

LARGE = 32 << 20  # more than the buffers of a connection take
SENDING = {
    "send": lambda sock, data: sock.send(data),
    "sendall": lambda sock, data: sock.sendall(data),
    "sendto": lambda sock, data: sock.sendto(data, ("127.0.0.1", 9)),
    "sendmsg": lambda sock, data: sock.sendmsg([data]),
}
RECEIVING = {
    "recv_into": lambda sock, buffer: sock.recv_into(buffer),
    "recvfrom_into": lambda sock, buffer: sock.recvfrom_into(buffer),
    "recvmsg_into": lambda sock, buffer: sock.recvmsg_into([bytearray(1), buffer]),
}
CALLS = SENDING | RECEIVING


@pytest.fixture(params=["kernel", "test kit"])
def sock(request):
    """A non-blocking socket whose peer neither reads nor writes."""
    with contextlib.ExitStack() as stack:
        if request.param == "test kit":
            net = stack.enter_context(Network())
            stack.enter_context(net.entered(net.host("a")))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        client = stack.enter_context(socket.create_connection(listener.getsockname()))
        client.setblocking(False)
        yield client


def check_resizable_after(call, sock, size=9):
    buffer = bytearray(size)
    with pytest.raises(OSError) as raised:
        call(sock, buffer)
    buffer.clear()
    assert raised.value.__traceback__ is not None  # so the frames of the call are still there


@pytest.mark.parametrize("name", CALLS)
def test_after_a_failed_call(sock, name):
    sock.shutdown(socket.SHUT_WR)
    check_resizable_after(CALLS[name], sock)


def test_after_a_failed_write_to_the_descriptor(sock):
    sock.shutdown(socket.SHUT_WR)
    check_resizable_after(lambda sock, data: os.write(sock.fileno(), data), sock)


def test_after_a_sendall_that_has_sent_a_part(sock):
    check_resizable_after(SENDING["sendall"], sock, LARGE)


def test_after_a_failed_send_with_tls(sock):
    context = ssl.create_default_context()
    with context.wrap_socket(sock, server_hostname="a", do_handshake_on_connect=False) as secure:
        check_resizable_after(SENDING["send"], secure)  # the handshake would block


@pytest.mark.parametrize("name", CALLS)
def test_after_a_failed_call_in_a_service(name):
    async def use(sock):
        sock.recv(9)
        sock.shutdown(socket.SHUT_WR)
        check_resizable_after(CALLS[name], sock)
        return "checked"

    assert run(use, says_hello) == ["checked"]


def test_after_a_failed_sock_sendall_in_a_service():
    async def use(sock):
        buffer = bytearray(9)
        sock.shutdown(socket.SHUT_WR)
        try:
            await asyncio.get_running_loop().sock_sendall(sock, buffer)
        except BrokenPipeError:
            buffer.clear()
            return "checked"

    assert run(use, says_hello) == ["checked"]
