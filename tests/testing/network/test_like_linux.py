"""Make the same socket calls on a simulated host and on the kernel's loopback, and compare their results.

Where the machine avoids a call, juneau/sockets/file_socket.py names the difference.
`make fuzz` runs it longer.
"""

from __future__ import annotations

import errno
import fcntl
import itertools
import os
import select
import socket
import struct
import termios
import time
from collections import defaultdict
from socket import AF_INET, AF_INET6, IPPROTO_IPV6, IPPROTO_TCP, SOCK_DGRAM, SOCK_STREAM, SOL_SOCKET

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from juneau.testing.network import Network
from tests.testing.network.own_loopback import own_loopback

pytestmark = pytest.mark.root

LONG = os.environ.get("HYPOTHESIS_PROFILE") == "long"
SETTLE_TIMEOUT = 10.0
"""Real seconds for the kernel to reach the simulated state. It usually has, when a call returns."""
BRIEF = 0.001
"""Timeout of calls that would block."""
MOST_SOCKETS = 8
PORTS = 3
FIRST_PORTS = itertools.cycle(range(1024, 32_000, PORTS))
"""Each example has other ports, because the kernel keeps those of earlier ones in TIME-WAIT."""
EPHEMERAL = range(32_768, 61_000)
EVENTS = 0x2FFF

sockets = st.integers(0, MOST_SOCKETS - 1)
ports = st.integers(0, PORTS - 1)
LOOPBACK, WILDCARD = ("127.0.0.1", "::1"), ("0.0.0.0", "::")
"""An address is a pair: one for AF_INET sockets, and one for AF_INET6 sockets."""
MAPPED = [(ip, f"::ffff:{ip}") for ip in ("127.0.0.1", "0.0.0.0", "127.0.0.2")]
ips = st.sampled_from([LOOPBACK, WILDCARD, *MAPPED])
foreign_ips = st.sampled_from([("192.0.2.1", "2001:db8::9"), ("192.0.2.1", "::ffff:192.0.2.1")])
choices = st.integers(0, 1)
payloads = st.sampled_from([b"abc", b"", b"x", bytes(range(250)) * 8])
sizes = st.sampled_from([100, 0, 1, 2, 5000])
receive_flags = st.sets(
    st.sampled_from([socket.MSG_PEEK, socket.MSG_WAITALL, socket.MSG_DONTWAIT, socket.MSG_OOB]), max_size=2
).map(sum)
send_flags = st.sampled_from([0, socket.MSG_DONTWAIT, socket.MSG_NOSIGNAL])
timeouts = st.sampled_from([None, 0, BRIEF])

V6ONLY = IPPROTO_IPV6, socket.IPV6_V6ONLY
SETTABLE = {
    (SOL_SOCKET, socket.SO_REUSEADDR): [1, 0, 7, b"x"],
    (SOL_SOCKET, socket.SO_KEEPALIVE): [1, 0],
    (SOL_SOCKET, socket.SO_BROADCAST): [1, 0],
    (SOL_SOCKET, socket.SO_LINGER): [struct.pack("ii", 1, 0), struct.pack("ii", 0, 0), 1],
    (SOL_SOCKET, socket.SO_SNDBUF): [100_000, 200_000],
    (SOL_SOCKET, socket.SO_RCVBUF): [100_000, 200_000],
    (SOL_SOCKET, socket.SO_RCVLOWAT): [3, 0],
    (SOL_SOCKET, socket.SO_TYPE): [1],
    V6ONLY: [1, 0, 7],
    (IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS): [9, 256],
    (IPPROTO_TCP, socket.TCP_KEEPIDLE): [600, 0, 40_000],
    (IPPROTO_TCP, socket.TCP_KEEPCNT): [3, 0, 128],
    (IPPROTO_TCP, socket.TCP_USER_TIMEOUT): [600_000, -1],
}
READABLE = [
    V6ONLY,
    *(
        (SOL_SOCKET, name)
        for name in (socket.SO_ERROR, socket.SO_ACCEPTCONN, socket.SO_TYPE, socket.SO_PROTOCOL)
    ),
    *((SOL_SOCKET, name) for name in (socket.SO_DOMAIN, socket.SO_REUSEADDR, socket.SO_RCVLOWAT)),
    *((IPPROTO_TCP, name) for name in (socket.TCP_NODELAY, socket.TCP_KEEPINTVL)),
]


class Side:
    """The sockets of the kernel, or of the simulated host."""

    def __init__(self, first_port):
        self.first_port = first_port
        self.sockets, self.files = [], []

    def __getitem__(self, index):
        return self.sockets[index % len(self.sockets)]

    def add(self, sock):
        """Let no call block for long, and none wait for a delayed ACK."""
        self.sockets.append(sock)
        for name in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            sock.setsockopt(SOL_SOCKET, name, struct.pack("ll", 0, round(BRIEF * 1e6)))
        if sock.type == SOCK_STREAM:
            sock.setsockopt(IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def address(self, index, ip, port):
        return ip[self[index].family == AF_INET6], 0 if port is None else self.first_port + port

    def outcome(self, call):
        try:
            return self.comparable(call(self))
        except (OSError, ValueError) as error:
            return type(error).__name__, errno.errorcode.get(getattr(error, "errno", None))

    def comparable(self, value):
        match value:
            case (str(ip), int(port), *rest):
                name = "ephemeral" if port in EPHEMERAL else port and f"port {port - self.first_port}"
                return ip, name, *rest
            case tuple() | list():
                return [self.comparable(item) for item in value]
            case socket.socket():
                return value.family, value.type, value.proto, value.gettimeout()
        return value

    def state(self):
        """Return all that can be seen without changing it."""
        looks = (
            events,
            unread,
            socket_name,
            peer_name,
            lambda sock: select.select([sock], [sock], [sock], 0),
        )
        return [[self.outcome(lambda _: look(sock)) for look in looks] for sock in self.sockets]  # noqa: B023

    def close(self):
        for each in self.files + self.sockets:
            each.close()


def events(sock):
    poll = select.poll()
    poll.register(sock, EVENTS)
    return [hex(found) for _, found in poll.poll(0)]


def unread(sock):
    return struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.FIONREAD, bytes(4)))


def socket_name(sock):
    return sock.getsockname()


def peer_name(sock):
    return sock.getpeername()


class BothSides(RuleBasedStateMachine):
    kind = SOCK_STREAM
    families = (AF_INET,)

    def __init__(self):
        super().__init__()
        self.net = Network()
        self.host = self.net.host("here")
        self.kernel, self.simulated = Side(next(FIRST_PORTS)), Side(1024)
        self.history = defaultdict(set)
        self.connected_from_wildcard = set()
        """The ports of the TCP sockets that were bound to `::` when they connected."""

    def both(self, call):
        expected = self.kernel.outcome(call)
        with self.net.entered(self.host):
            assert self.simulated.outcome(call) == expected
            state = self.simulated.state()
        deadline = time.monotonic() + SETTLE_TIMEOUT
        while self.kernel.state() != state and time.monotonic() < deadline:
            time.sleep(0.001)
        assert state == self.kernel.state()
        return expected

    def teardown(self):
        self.kernel.close()
        self.simulated.close()
        self.net.close()

    def calls(self, sock):
        """Return the set of the calls that were noted for the socket and its duplicates."""
        number = self.kernel[sock].fileno()
        return set() if number < 0 else self.history[os.fstat(number).st_ino]

    def changes_family(self, sock, ip):
        """Return whether a dual-stack UDP socket that has connected over IPv6 would now use IPv4."""
        real = self.kernel[sock]
        if self.kind != SOCK_DGRAM or real.family != AF_INET6 or real.fileno() < 0 or ip not in MAPPED:
            return False
        return real.getsockname()[0] == "::1" and not real.getsockopt(*V6ONLY)

    def first_socket(self):
        """Return the address at which a socket of either family reaches the first one."""
        return LOOPBACK if self.kernel[0].family == AF_INET6 else MAPPED[0]

    def below_socket_limit(self):
        return len(self.kernel.sockets) < MOST_SOCKETS

    @rule(choice=choices)
    def create(self, choice):
        family = self.families[choice % len(self.families)]
        if self.below_socket_limit():
            self.both(lambda side: side.add(socket.socket(family, self.kind)))

    @rule(sock=sockets)
    def dup(self, sock):
        if self.below_socket_limit():
            self.both(lambda side: side.add(side[sock].dup()))

    @rule(sock=sockets, ip=ips | foreign_ips, port=ports | st.none())
    def bind(self, sock, ip, port):
        ip_of_socket, _ = self.kernel.address(sock, ip, port)
        if ip_of_socket.endswith("0.0.0.0") and f"port {port}" in self.connected_from_wildcard:
            return  # Linux still counts IPv4's wildcard as in use
        self.both(lambda side: side[sock].bind(side.address(sock, ip, port)))

    @rule(sock=sockets)
    def listen(self, sock):
        if "failed shutdown" in self.calls(sock):
            return  # Linux shuts down each connection that it accepts
        if "connect" not in self.calls(sock):  # versions of Linux differ
            self.calls(sock).add("listen")
            self.both(lambda side: side[sock].listen(64))

    @rule(sock=sockets)
    def accept(self, sock):
        def call(side):
            child, address = side[sock].accept()
            return side.add(child), address

        if self.below_socket_limit():
            self.both(call)

    @rule(sock=sockets, ip=ips, port=ports, name=st.sampled_from(["connect", "connect_ex"]))
    def connect(self, sock, ip, port, name):
        if self.changes_family(sock, ip):
            return
        own = self.kernel.outcome(lambda side: side[sock].getsockname())
        if f"port {port}" in own and "shutdown" in self.calls(sock):
            return  # a socket that is shut down connects to itself
        if self.kind == SOCK_STREAM and own[0] == "::" and ip not in MAPPED:
            self.connected_from_wildcard.add(own[1])
        if "listen" not in self.calls(sock):  # versions of Linux differ
            self.calls(sock).add("connect")
            self.both(lambda side: getattr(side[sock], name)(side.address(sock, ip, port)))

    @rule(sock=sockets, data=payloads, flags=send_flags, name=st.sampled_from(["send", "sendall"]))
    def send(self, sock, data, flags, name):
        self.both(lambda side: getattr(side[sock], name)(data, flags))

    @rule(sock=sockets, data=payloads, ip=ips, port=ports)
    def sendto(self, sock, data, ip, port):
        if not self.changes_family(sock, ip):
            self.both(lambda side: side[sock].sendto(data, side.address(sock, ip, port)))

    @rule(sock=sockets, parts=st.lists(payloads, max_size=2))
    def sendmsg(self, sock, parts):
        self.both(lambda side: side[sock].sendmsg(parts))

    @rule(
        sock=sockets, size=sizes, flags=receive_flags, name=st.sampled_from(["recv", "recvfrom", "recvmsg"])
    )
    def receive(self, sock, size, flags, name):
        arguments = (size, 0, flags) if name == "recvmsg" else (size, flags)
        self.both(lambda side: getattr(side[sock], name)(*arguments))

    @rule(sock=sockets, size=sizes, flags=receive_flags | st.just(socket.MSG_TRUNC))
    def recv_into(self, sock, size, flags):
        def call(side):
            buffer = bytearray(size)
            return side[sock].recv_into(buffer, 0, flags), buffer

        self.both(call)

    @rule(sock=sockets, how=st.sampled_from([socket.SHUT_WR, socket.SHUT_RD, socket.SHUT_RDWR, 3]))
    def shutdown(self, sock, how):
        self.calls(sock).add("shutdown")
        if self.both(lambda side: side[sock].shutdown(how)) == ("OSError", "ENOTCONN"):
            self.calls(sock).add("failed shutdown")

    @rule(sock=sockets)
    def close(self, sock):
        self.both(lambda side: side[sock].close())

    @rule(sock=sockets)
    def makefile(self, sock):
        self.both(lambda side: side.files.append(side[sock].makefile("rb", 0)))

    @rule(close=st.booleans())
    def use_file(self, close):
        if self.kernel.files:
            self.both(lambda side: side.files.pop().close() if close else side.files[-1].read(2))

    @rule(sock=sockets, timeout=timeouts)
    def settimeout(self, sock, timeout):
        self.both(lambda side: side[sock].settimeout(timeout))

    @rule(sock=sockets, setting=st.sampled_from([(o, v) for o, values in SETTABLE.items() for v in values]))
    def setsockopt(self, sock, setting):
        option, value = setting
        if self.kind == SOCK_DGRAM and option[1] == socket.SO_REUSEADDR:
            return  # two UDP sockets on one port
        self.both(lambda side: (side[sock].setsockopt(*option, value), side[sock].getsockopt(*option, 8)))

    @rule(sock=sockets, option=st.sampled_from(READABLE))
    def getsockopt(self, sock, option):
        self.both(lambda side: side[sock].getsockopt(*option))


class Tcp(BothSides):
    @initialize(
        steps=st.sampled_from([5, 4, 3, 1]),
        reuse=st.booleans(),
        timeout=timeouts,
        pair=st.tuples(choices, choices),
        listen_at=st.sampled_from([LOOPBACK, WILDCARD]),
    )
    def begin(self, steps, reuse, timeout, pair, listen_at):
        """Make some of the calls that open a connection, which random calls would seldom find."""
        for choice in pair:
            self.create(choice)
        self.setsockopt(0, ((SOL_SOCKET, socket.SO_REUSEADDR), int(reuse)))
        calls = (
            lambda: self.settimeout(1, timeout),
            lambda: self.bind(0, listen_at, 0),
            lambda: self.listen(0),
            lambda: self.connect(1, self.first_socket(), 0, "connect"),
            lambda: self.accept(0),
        )
        for call in calls[:steps]:
            call()


class Udp(BothSides):
    kind = SOCK_DGRAM

    @initialize(
        bound=st.lists(st.sampled_from([LOOPBACK, WILDCARD]), max_size=2),
        connected=st.booleans(),
        pair=st.tuples(choices, choices),
    )
    def begin(self, bound, connected, pair):
        for choice in pair:
            self.create(choice)
        for n, ip in enumerate(bound):
            self.bind(n, ip, n)
        if connected:
            self.connect(1, self.first_socket(), 0, "connect")


class TcpBothFamilies(Tcp):
    families = AF_INET6, AF_INET


class UdpBothFamilies(Udp):
    families = AF_INET6, AF_INET


def compare(machine, **changes):
    chosen = (
        {"max_examples": 5_000, "stateful_step_count": 40}
        if LONG
        else {"max_examples": 50, "derandomize": True}
    )
    usual = settings(stateful_step_count=25, deadline=None, suppress_health_check=list(HealthCheck))
    with own_loopback():
        run_state_machine_as_test(machine, settings=settings(usual, **chosen | changes))


@pytest.mark.parametrize("machine", [Tcp, Udp, TcpBothFamilies, UdpBothFamilies])
def test_calls_have_the_results_of_linux(machine):
    compare(machine)


@pytest.fixture(params=[Tcp, TcpBothFamilies])
def tcp(request):
    """A machine for fixed calls. Each of them compares the two sides."""
    with own_loopback():
        machine = request.param()
        yield machine
        machine.teardown()


def test_a_port_bound_after_a_refusal_stays_when_connect_reports_it(tcp):
    tcp.begin(steps=1, reuse=False, timeout=0, pair=(0, 0), listen_at=LOOPBACK)
    for _ in range(2):
        tcp.connect(1, LOOPBACK, 0, "connect")
        tcp.bind(1, LOOPBACK, None)


def test_a_socket_that_was_once_bound_to_an_address_keeps_the_one_of_a_refused_connect(tcp):
    tcp.begin(steps=1, reuse=False, timeout=None, pair=(0, 0), listen_at=LOOPBACK)
    for ip in (MAPPED[0], WILDCARD):
        tcp.bind(1, ip, None)
        tcp.connect(1, MAPPED[0], 0, "connect")
    assert tcp.kernel[1].getsockname()[0] in MAPPED[0]


def test_a_connection_has_the_options_that_its_listener_had_at_the_handshake(tcp):
    option = SOL_SOCKET, socket.SO_RCVLOWAT
    tcp.begin(steps=3, reuse=False, timeout=None, pair=(0, 0), listen_at=LOOPBACK)
    for value in (2, 3, 4):
        tcp.create(0)
        tcp.connect(-1, LOOPBACK, 0, "connect")
        tcp.setsockopt(0, (option, value))
    for _ in range(3):
        tcp.accept(0)
        tcp.getsockopt(-1, option)
    assert [sock.getsockopt(*option) for sock in tcp.kernel.sockets[-3:]] == [1, 2, 3]
