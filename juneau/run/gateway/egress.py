"""Forwards the command's connections and datagrams to kernel sockets, if a NAT gateway would allow them."""

from __future__ import annotations

import asyncio
import errno
import socket
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final, NamedTuple

from juneau.base.interruptible_work import Steps
from juneau.base.splice import splice
from juneau.model import egress_destinations
from juneau.model.egress_destinations import AddressOwner
from juneau.model.flow_reports import Flow
from juneau.model.name_grants import gateway_port
from juneau.netstack.aio.forwarder import Refusal, TcpRequest, UdpFlow
from juneau.run import CIDR
from juneau.run.gateway.keepalive import Keepalive
from juneau.run.gateway.uploads import Uploads
from juneau.services.built_in.proxy.local_address import is_local

GRANT_S: Final = 3600
"""The number of seconds for which an address stays allowed after the lookup, and after each new connection.
Many programs keep an address, whatever its TTL.
"""
NO_DESCRIPTOR: Final = (errno.EMFILE, errno.ENFILE)
_MOST: Final = 65_536
"""The most entries in each table of `Grants`: that of allowed addresses and ports, and that of the addresses'
names. Above that, the oldest entry is dropped.
"""
_LARGEST: Final = 65_535
_READ_BURST: Final = 64


class Grant(NamedTuple):
    until: float
    name: str


class Grants:
    """The pairs of address and port that the command may reach because it has looked up an allowed name, each
    with its expiry. It stands in for `NameGrants`, with which a node's DNS service records them in BPF maps.
    """

    def __init__(self) -> None:
        self.on_evicted: Callable[[int], None] = lambda vpc_id: None
        self._grants: OrderedDict[tuple[bytes, int], Grant] = OrderedDict()
        self.names: OrderedDict[bytes, str] = OrderedDict()

    def grant(
        self, vpc_id: int, rule_id: int, pattern: int, address: bytes, until: float, name: str = ""
    ) -> None:
        port = gateway_port(rule_id)
        known = self.find(address, port)
        if known is not None and known.until > until:
            return
        if _put(self._grants, (address, port), Grant(until, name)):
            self.on_evicted(vpc_id)

    def is_granted(self, vpc_id: int, rule_id: int, address: bytes) -> bool:
        known = self.find(address, gateway_port(rule_id))
        return known is not None and known.until > time.monotonic()

    def find(self, address: bytes, port: int) -> Grant | None:
        """Return the record that a DNS answer has allowed this packed address and port, even if it has
        expired. Return None if there is none.
        """
        return self._grants.get((address, port))

    def use(self, address: bytes, port: int) -> bool:
        """Set the grant for this packed address and port to expire `GRANT_S` seconds from now, and return
        True. Return False if no DNS answer has allowed them, or the grant has expired.
        """
        known = self.find(address, port)
        now = time.monotonic()
        if known is None or known.until <= now:
            return False
        _put(self._grants, (address, port), Grant(now + GRANT_S, known.name))
        return True

    def record_name(
        self, vpc_id: int, address: bytes, name: str, until: float, patterns: Sequence[str] = ()
    ) -> None:
        _put(self.names, address, name)

    def forget(self, vpc_id: int) -> None:
        """Do nothing, because the command's VPC is never deleted."""

    def sweep(self, vpc_exists: Callable[[int], bool]) -> Steps[Mapping[int, Collection[str]]]:
        yield
        return {}


def _put(table: OrderedDict[Any, Any], key: object, value: object) -> bool:
    """Store the value as the newest entry of the table.

    Return whether the oldest entry was evicted for it.
    """
    table[key] = value
    table.move_to_end(key)
    if len(table) <= _MOST:
        return False
    table.popitem(last=False)
    return True


def why_blocked(address: IPv4Address, private: Sequence[IPv4Network]) -> str:
    """Return why the command may not reach this address under any name, or "" if a name can allow it.

    The reason is a code for flow reports: "served" (in the command's own subnet), "gateway_forbidden" (always
    blocked), "gateway_private" (it needs --allow-private) or "no_descriptor" (too many open files to check
    it). `private` has the ranges of --allow-private. No packet is sent.
    """
    if address in CIDR:
        return "served"
    blocked = egress_destinations.why_blocked(address, private)
    if isinstance(blocked, AddressOwner):
        return "gateway_forbidden"
    if blocked:
        return "gateway_private"
    try:
        is_own = is_local(address)
    except OSError as error:
        if error.errno in NO_DESCRIPTOR:
            return "no_descriptor"
        return "gateway_forbidden"  # the broadcast address of one of the machine's networks
    if not is_own:
        return ""
    if not egress_destinations.is_private(address):
        return "gateway_forbidden"
    if IPv4Network(address) in private:  # a range is not meant to open the servers of the machine itself
        return ""
    return "gateway_private"


class Egress:
    def __init__(
        self,
        grants: Grants,
        private: Sequence[IPv4Network],
        deny: Callable[[Flow], None],
        resolve: Callable[[str], Awaitable[object]],
        uploads: Uploads,
    ) -> None:
        """Create the forwarder. `grants` has the addresses and ports that DNS answers have allowed, and
        `private` the ranges of --allow-private.

        `deny` reports a denied flow. `resolve` looks a name up again, which renews the grants for its
        addresses.
        """
        self._grants = grants
        self._private = private
        self._deny = deny
        self._resolve = resolve
        self._uploads = uploads

    async def _why_denied(self, host: str, port: int) -> str:
        reason = why_blocked(IPv4Address(host), self._private)
        if reason:
            return reason
        address = socket.inet_aton(host)
        grant = self._grants.find(address, port)
        if grant is None:
            return "gateway_domain"
        if grant.until <= time.monotonic():
            await self._resolve(grant.name)
        if not self._grants.use(address, port):
            return "gateway_expired"
        return ""

    async def _allows(
        self, protocol: str, attempt: TcpRequest | UdpFlow, destination: tuple[str, int]
    ) -> bool:
        host, port = destination
        reason = await self._why_denied(host, port)
        if reason:
            name = self._grants.names.get(socket.inet_aton(host), "")
            self._deny(Flow("gateway", "denied", attempt.source[0], host, name, port, protocol, reason))
            attempt.refuse()
        return not reason

    async def tcp(self, request: TcpRequest, destination: tuple[str, int]) -> None:
        """Forward a TCP connection of the command to `destination` if that is allowed, or else refuse it.

        The server is connected first, so that the command sees why that fails, and can try another address.
        """
        if not await self._allows("tcp", request, destination):
            return
        try:
            with socket.socket() as sock:
                sock.setblocking(False)
                await asyncio.get_running_loop().sock_connect(sock, destination)
                with self._uploads.track(sock):
                    await forward(request, sock)
        except OSError as error:
            request.refuse(_refusal(error))

    async def udp(self, flow: UdpFlow, destination: tuple[str, int]) -> None:
        if not await self._allows("udp", flow, destination):
            return
        loop = asyncio.get_running_loop()

        def fail(error: OSError) -> None:
            if error.errno not in (errno.EAGAIN, errno.ENOBUFS, errno.EMSGSIZE):
                flow.refuse(_refusal(error))

        def on_readable() -> None:
            try:
                for _ in range(_READ_BURST):
                    flow.send(sock.recv(_LARGEST))
            except OSError as error:
                fail(error)

        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            try:
                sock.connect(destination)
            except OSError as error:
                fail(error)
                return
            loop.add_reader(sock.fileno(), on_readable)
            try:
                async for data in flow:
                    try:
                        sock.send(data)
                    except OSError as error:
                        fail(error)
            finally:
                loop.remove_reader(sock.fileno())


async def forward(request: TcpRequest, sock: socket.socket) -> None:
    """Accept the command's connection, and join it with a connected socket until both have ended."""
    with ExitStack() as undo:

        async def accept(factory: Callable[[], asyncio.Protocol]) -> None:
            transport, _ = await request.accept_protocol(factory)
            undo.callback(Keepalive(transport, sock).close)

        await splice(accept, sock)


def _refusal(error: OSError) -> Refusal:
    return "closed" if error.errno == errno.ECONNREFUSED else "unreachable"
