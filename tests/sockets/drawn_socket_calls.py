"""Draws programs of non-blocking socket calls, runs them, and names their differences from Linux.

A program has sockets on two sides, which talk only to each other. For a service, the near side is the service
and the far side a Pod. Elsewhere both are on one loopback. A step is a socket's number, a call and arguments.
"""

import asyncio
import errno
import itertools
import socket
import struct
from contextlib import suppress

NEAR, FAR = 0, 1
PORTS = 4
"""Those of one program: two for each side."""
FIRST_PORTS = itertools.cycle(range(1024, 32_000, PORTS))
"""Each run has other ports, because those of earlier ones are in TIME-WAIT."""
HUGE = 32 << 20
FLAGS = [0] * 4 + [socket.MSG_PEEK, socket.MSG_DONTWAIT, socket.MSG_WAITALL, socket.MSG_OOB]
SETTINGS = [
    ("SO_KEEPALIVE", 1),
    ("SO_LINGER", struct.pack("ii", 1, 0)),
    ("SO_RCVBUF", 100_000),
    ("SO_SNDBUF", 100_000),
    ("TCP_KEEPIDLE", 600),
    ("TCP_KEEPIDLE", 0),
]
OPTIONS = ["SO_ERROR"] * 4 + ["SO_TYPE", "SO_ACCEPTCONN", "SO_KEEPALIVE", "SO_REUSEADDR", "TCP_NODELAY"]
ONLY_LOOK = ("getsockname", "getpeername", "readable", "writable", "getsockopt")
MAKE_SOCKET = ("new", "accept", "dup", "detach")
CALLS = [
    *ONLY_LOOK,
    *MAKE_SOCKET,
    *["bind", "listen", "connect", "sendto", "recvfrom", "recv_into", "setsockopt"] * 2,
    *["shutdown", "close", "getsockopt"] * 3,
    *["send", "recv"] * 7,
]


def draw(rng):
    """Return whether the program uses TCP, and its steps. Most begin with a part of an ordinary exchange."""
    is_tcp = rng.random() < 0.65
    first = rng.choice([NEAR, NEAR, FAR])
    steps = [(0, "new", first), (1, "new", 1 - first), (0, "bind", rng.choice(["own", "any"]), 0)]
    if is_tcp:
        sender = rng.choice([1, 2])
        steps += [(0, "listen"), (1, "connect", 0), (0, "accept", 2), (sender, "send", 3)]
        steps += [(3 - sender, "recv", 1, 0), (3 - sender, "close")]
    else:
        steps += [(1, "bind", "own", 0), (1, "connect", 0), (1, "send", 3)]
    steps = steps[: rng.choice([2, 3, 4, 5, 6, 6, 6, 7, 7, 9])]
    has_pair = (0, "accept", 2) in steps
    files = [0, 1, 2] if has_pair else [0, 1]  # for each socket, the first one with the same open file
    roles = {step[0]: step[1] for step in steps if step[1] in ("listen", "connect")}
    for _ in range(rng.randint(3, 9)):
        call = rng.choice(CALLS)
        number = rng.choice([1, 2]) if has_pair and rng.random() < 0.7 else rng.randrange(len(files))
        if call == "new":
            number = len(files)
        if is_tcp and call in ("listen", "connect") and roles.setdefault(files[number], call) != call:
            continue  # versions of Linux differ in whether a socket may change its role
        steps.append((number, call, *_arguments(rng, call, is_tcp, len(files))))
        if call in MAKE_SOCKET:
            files.append(files[number] if call in ("dup", "detach") else len(files))
    if has_pair and rng.random() < 0.04:
        steps.append((rng.choice([1, 2]), "send", HUGE))  # last, because the buffers have other sizes
    return is_tcp, steps


def _arguments(rng, call, is_tcp, next_number):
    lengths = [3, 3, 3, 1, 0, 1000] if is_tcp else [3, 3, 3, 1, 0, 1000, 70_000]
    match call:
        case "new":
            return [rng.choice([NEAR, FAR])]
        case "bind":
            return rng.choice(["own", "any"]), rng.choice([0, 0, 1, None])
        case "connect":
            return [rng.choice([0, 0, 1])]
        case "accept" | "dup" | "detach":
            return [next_number]
        case "send":
            return [rng.choice(lengths)]
        case "sendto":
            return rng.choice(lengths), rng.choice([0, 0, 1])
        case "recv" | "recvfrom":
            return rng.choice([100, 100, 100, 2000, 1, 2, 0, -1]), rng.choice(FLAGS)
        case "recv_into":
            return rng.choice([100, 2, 0]), rng.choice([0, socket.MSG_TRUNC, socket.MSG_PEEK])
        case "shutdown":
            return [rng.choice([socket.SHUT_WR, socket.SHUT_WR, socket.SHUT_RD, socket.SHUT_RDWR])]
        case "setsockopt":
            return rng.choice(SETTINGS)
        case "getsockopt":
            return [rng.choice(OPTIONS)]
    return ()


class Run:
    """One run of one program. `settle` waits for the network. `contexts`: those of the two sides."""

    def __init__(self, is_tcp, hosts, settle, contexts=None):
        self.kind = socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM
        self.hosts = hosts
        self.settle = settle
        self.contexts = contexts
        self.family = socket.AF_INET6 if ":" in hosts[0] else socket.AF_INET
        self.wildcard = "::" if ":" in hosts[0] else "0.0.0.0"
        self.first_port = next(FIRST_PORTS)
        self.sockets = {}
        self.sides = {}

    async def results(self, steps):
        found = [await self._step(*step) for step in steps]
        for number in self.sockets:
            await self._step(number, "close")
        return found

    async def _step(self, number, call, *args):
        if call == "new":
            self.sides[number] = args[0]
        elif number not in self.sockets:
            return "no socket"
        outcome = self._outcome(number, call, args)
        if self.contexts is not None:
            outcome = asyncio.create_task(outcome, context=self.contexts[self.sides[number]].copy())
        result = await outcome
        if call not in ONLY_LOOK:
            await self.settle()
        return result

    async def _outcome(self, number, call, args):
        try:
            if call in ("readable", "writable"):
                return await self._is_ready(self.sockets[number], call)
            result = self._call(number, call, args)
        except OSError as error:
            return errno.errorcode[error.errno]
        except ValueError:
            return "ValueError"
        return "ok" if result is None else result

    async def _is_ready(self, sock, call):
        if sock.fileno() < 0:
            return "closed"
        loop = asyncio.get_running_loop()
        add = loop.add_reader if call == "readable" else loop.add_writer
        remove = loop.remove_reader if call == "readable" else loop.remove_writer
        seen = []
        add(sock.fileno(), lambda: seen.append(remove(sock.fileno())))
        await self.settle()
        remove(sock.fileno())
        return bool(seen)

    def _add(self, number, side, sock):
        self.sockets[number] = sock
        self.sides[number] = side
        sock.setblocking(False)

    def _address(self, side, port, where="own"):
        host = self.hosts[side] if where == "own" else self.wildcard
        return host, 0 if port is None else self.first_port + 2 * side + port

    def _shown(self, address):
        """Return an address without what differs from run to run."""
        if not address:
            return None
        offset = address[1] - self.first_port
        port = f"port {offset}" if 0 <= offset < PORTS else "ephemeral"
        return address[0] == self.wildcard, address[1] and port, address[2:]

    def _call(self, number, call, args):
        sock = self.sockets.get(number)
        side = self.sides[number]
        match call, *args:
            case "new", _:
                self._add(number, side, socket.socket(self.family, self.kind))
                with suppress(OSError):  # for TCP, results would otherwise depend on delayed ACKs
                    self.sockets[number].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            case "bind", where, port:
                sock.bind(self._address(side, port, where))
            case "connect", port:
                sock.connect(self._address(1 - side, port))
            case "accept", new:
                child, peer = sock.accept()
                self._add(new, side, child)
                return self._shown(peer)
            case "dup", new:
                self._add(new, side, sock.dup())
            case "detach", new:
                if sock.fileno() < 0:
                    return sock.detach()
                self._add(new, side, socket.socket(fileno=sock.detach()))
            case "send", length:
                return sock.send(_data(length)) == length
            case "sendto", length, port:
                return sock.sendto(_data(length), self._address(1 - side, port))
            case "recvfrom", size, flags:
                data, sender = sock.recvfrom(size, flags)
                return data, self._shown(sender)
            case "recv_into", size, flags:
                buffer = bytearray(size)
                return sock.recv_into(buffer, 0, flags), bytes(buffer)
            case ["getsockname" | "getpeername"]:
                return self._shown(getattr(sock, call)())
            case "setsockopt", name, value:
                sock.setsockopt(*_option(name), value)
                return sock.getsockopt(*_option(name), 8)
            case "getsockopt", name:
                return sock.getsockopt(*_option(name))
            case _:
                return getattr(sock, call)(*args)
        return None


def _data(length):
    return bytes(length) if length == HUGE else (b"0123456789" * 7000)[:length]


def _option(name):
    return socket.IPPROTO_TCP if name.startswith("TCP") else socket.SOL_SOCKET, getattr(socket, name)


def differences(programs, on_linux, ours):
    """Return an example for each kind: the protocol, the call, and both results.

    A program counts only up to its first difference, which may change the state of a socket.
    """
    found = {}
    for (is_tcp, steps), expected, results in zip(programs, on_linux, ours, strict=True):
        for at, step in enumerate(steps):
            if expected[at] != results[at]:
                found["tcp" if is_tcp else "udp", step[1], expected[at], results[at]] = steps[: at + 1]
                break
    return found
