"""A DNS server on the node's loopback. The first label of a name selects the fault in its reply."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer, ThreadingUDPServer
from threading import Thread
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import dns.rrset

from tests.stand_ins.ports import same_port

GOOD, FORGED = "192.0.2.1", "203.0.113.66"
MANY = sorted(f"192.0.2.{n}" for n in range(1, 121))
_RESET = struct.pack("ii", 1, 0)


def reply(query: Any, *addresses: str, name: str = "", tc: bool = False) -> Any:
    """`name`: of another question. Only A records exist; AAAA gets an empty answer."""
    if name:
        other = dns.message.make_query(name, query.question[0].rdtype)
        other.id, query = query.id, other
    found = dns.message.make_response(query, recursion_available=True)
    question = query.question[0]
    if question.rdtype == 1 and addresses:
        found.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", *addresses))
    else:
        found.authority.append(_soa())
    found.flags |= dns.flags.TC if tc else 0
    return found


def _soa() -> Any:
    return dns.rrset.from_text("example.", 60, "IN", "SOA", "ns.example. root.example. 1 60 60 60 60")


def answer(query: Any, send: Callable[[Any], None], *, tcp: bool) -> None:
    """`send` sends a reply. Over TCP, the connection is reset unless it is called."""
    labels = str(query.question[0].name).split(".")
    if labels[1:] != ["example", ""]:
        unknown = reply(query)
        unknown.set_rcode(dns.rcode.NXDOMAIN)
        send(unknown)
        return
    how = labels[0]
    if how in ("wrong-id", "only-lies"):
        forged = reply(query, FORGED)
        forged.id ^= 1
        send(forged)
    if how == "wrong-question":
        send(reply(query, FORGED, name="www.example."))
    if how in ("silent", "only-lies"):
        return
    if how == "slow":
        time.sleep(0.4)  # of the 1.5 s that an attempt may take
    if how in ("large", "resets") and not tcp:
        send(reply(query, *MANY[:3], tc=True))
    elif how != "resets":
        send(reply(query, *(MANY if how == "large" else [GOOD])))


class _Udp(BaseRequestHandler):
    def handle(self) -> None:
        data, sock = self.request
        query = dns.message.from_wire(data)
        if str(query.question[0].name).startswith("other-port."):
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
                other.sendto(reply(query, FORGED).to_wire(), self.client_address)
        answer(query, lambda made: sock.sendto(made.to_wire(), self.client_address), tcp=False)


class _Tcp(BaseRequestHandler):
    def handle(self) -> None:
        self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        with suppress(OSError):
            size = int.from_bytes(self.request.recv(2, socket.MSG_WAITALL), "big")
            query = dns.message.from_wire(self.request.recv(size, socket.MSG_WAITALL))

            def send(made: Any) -> None:
                wire = made.to_wire(max_size=65535)
                self.request.sendall(len(wire).to_bytes(2, "big") + wire)
                self.request.recv(1)  # until the client closes

            answer(query, send, tcp=True)


@contextmanager
def running() -> Iterator[int]:
    """Yield the port."""
    stream, datagrams = same_port()
    with (
        ThreadingUDPServer(datagrams.getsockname(), _Udp, bind_and_activate=False) as udp,
        ThreadingTCPServer(stream.getsockname(), _Tcp, bind_and_activate=False) as tcp,
    ):
        for server, bound in ((udp, datagrams), (tcp, stream)):
            server.socket.close()
            server.socket, server.daemon_threads = bound, True
            Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield stream.getsockname()[1]
        finally:
            udp.shutdown()
            tcp.shutdown()
