"""The connection from the node to a server. A name is resolved once, and the checked address is used."""

from __future__ import annotations

import asyncio
import os
import struct
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from socket import SO_LINGER, SOL_SOCKET
from typing import Final

from juneau.netstack.aio.send_queue import unsent
from juneau.services.built_in.dns.service import DnsService
from juneau.services.built_in.proxy import policy
from juneau.services.built_in.proxy.buffer_sizing import SMALL, Buffers, SizedReads, set_option
from juneau.services.built_in.proxy.cluster_network_policy_check import AdminRules
from juneau.services.built_in.proxy.errors import Failure, Reason
from juneau.services.built_in.proxy.local_address import is_local
from juneau.services.built_in.proxy.message import Target
from juneau.services.built_in.proxy.quotas import Client, ProxyQuotas
from juneau.services.built_in.proxy.settings import Host, ProxySettings
from juneau.services.built_in.proxy.stream_io import SERVER, Peer
from juneau.services.framework import VirtualService

CONNECT_S: Final = 10.0
"""The number of seconds for connecting, for all addresses of a name together."""
ADDRESSES: Final = 4
"""The most addresses of one name that are tried."""


class Upstream:
    """The proxy's connection to a server. It belongs to one client connection and is not pooled, so that no
    response can reach another client. Its methods raise Failure if the server is forbidden or cannot be
    reached, or a quota is used up.
    """

    def __init__(
        self, service: VirtualService, quotas: ProxyQuotas, client: Client, buffers: Buffers
    ) -> None:
        self._service = service
        self._quotas = quotas
        self._client = client
        self._buffers = buffers
        self._peer: Peer | None = None
        self._target: Target | None = None
        self.address: IPv4Address | None = None
        """The server's address that was last checked against the egress policy, even if it was refused. It is
        None before that, and after `close`.
        """
        self.admin_rules: AdminRules | None = None
        """The object that checks the Admin rules of the ClusterNetworkPolicies for the server's address that
        was tried last, or None before the first attempt to connect.
        """
        self.is_reused = False

    @property
    def settings(self) -> ProxySettings:
        try:
            settings: ProxySettings = self._service.settings_of(self._client.tenant)
        except (KeyError, ValueError):  # the Subnet was just deleted, or has invalid settings
            return ProxySettings()
        return settings

    async def connect(self, target: Target) -> Peer:
        """Return a connection to the server, after checking that it is allowed. The connection of the last
        request is used again if it has the same target, and the server has neither closed it nor sent
        anything since.
        """
        if self._peer and self._target == target and await _is_quiet(self._peer):
            self.check_again()
            self.is_reused = True
            return self._peer
        self.close()
        policy.check_host(self.settings, *target)
        if not self._quotas.sockets.take(self._client):
            raise Failure(Reason.TOO_MANY, "too many connections are open (close some, or try again later)")
        try:
            self._peer = await self._open(target)
            self._target = target
        except BaseException:
            self._quotas.sockets.release(self._client)
            raise
        return self._peer

    def check_again(self) -> None:
        """Raise Failure if the open connection is no longer allowed, because the settings or the cluster have
        changed.
        """
        assert self._target is not None
        assert self.address is not None
        policy.check_host(self.settings, *self._target)
        self._check(self.address, self._target.port)

    def close(self, *, reset: bool = False) -> None:
        """Close the connection, if there is one. With `reset`, or if the server has not acknowledged all
        bytes, abort it with a RST, so that the server does not take a partial request as complete.
        """
        peer = self._peer
        self._peer = None
        self.address = None
        self.is_reused = False
        if peer is None:
            return
        self._quotas.sockets.release(self._client)
        transport = peer.writer.transport
        if reset or unsent(transport):  # after `close`, the bytes would wait for the server, uncounted
            set_option(transport, SOL_SOCKET, SO_LINGER, struct.pack("ii", 1, 0))
            transport.abort()
        else:
            transport.close()

    def _check(self, address: IPv4Address, port: int) -> None:
        self.address = address
        policy.check_address(self.settings, self._service.view, address, port)
        assert self.admin_rules is not None
        self.admin_rules.check(port)

    async def _open(self, target: Target) -> Peer:
        addresses = await self._resolve(target.host)
        timeout_s = CONNECT_S / len(addresses)
        for address in addresses[:-1]:
            try:
                return await self._connect_to(address, target, timeout_s)
            except Failure as failure:
                if failure.reason not in (Reason.CONNECT_FAILED, Reason.CONNECT_TIMEOUT):
                    raise
        return await self._connect_to(addresses[-1], target, timeout_s)

    async def _resolve(self, host: Host) -> list[IPv4Address]:
        """Return at most `ADDRESSES` addresses of a name from the VPC's DNS service, or raise Failure if it
        finds none. If `host` is an address, return only that.

        This avoids getaddrinfo, where a few slow names of one Pod would occupy the threads of the whole node.
        """
        if isinstance(host, IPv4Address):
            return [host]
        dns = self._service._juneau_context.find_service(DnsService.name)
        if isinstance(dns, DnsService):
            found = await dns.addresses(host, *self._client, limit=ADDRESSES)
            if found:
                return found
        raise Failure(Reason.NO_ADDRESS, "the VPC's DNS finds no IPv4 address (see `juneau dns query`)")

    async def _connect_to(self, address: IPv4Address, target: Target, timeout_s: float) -> Peer:
        host, port = target
        self.admin_rules = AdminRules(self._service, self._client, host, address)
        self._check(address, port)
        if not self._quotas.connects.take(self._client):
            raise Failure(Reason.RATE_LIMITED, "too many new connections (use keep-alive, or slow down)")
        try:
            async with asyncio.timeout(timeout_s):
                if is_local(address):
                    raise policy.forbidden(Reason.NODE, address)
                return Peer(SERVER, *await _open_streams(address, port), self._buffers)
        except TimeoutError:
            raise Failure(Reason.CONNECT_TIMEOUT, f"connect to {address}: no answer") from None
        except OSError as error:
            cause = os.strerror(error.errno) if error.errno else error
            raise Failure(Reason.CONNECT_FAILED, f"connect to {address}: {cause}") from None


class _Reader(asyncio.StreamReader):
    """A reader that reports a reset only after the data before it, because a server may respond without
    reading the whole request.
    """

    _error: BaseException | None = None

    def set_exception(self, exc: BaseException) -> None:
        self._error = exc
        self.feed_eof()

    async def read(self, n: int = -1) -> bytes:
        data = await super().read(n)
        if not data and self._error is not None:
            raise self._error
        return data


async def _open_streams(address: IPv4Address, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    loop = asyncio.get_running_loop()
    reader = _Reader(limit=SMALL.read // 4)
    transport, protocol = await loop.create_connection(partial(SizedReads, reader), str(address), port)
    return reader, asyncio.StreamWriter(transport, protocol.stream, reader, loop)


async def _is_quiet(server: Peer) -> bool:
    """Return whether the server has neither closed nor sent anything since its last response."""
    with suppress(Failure, TimeoutError):
        async with asyncio.timeout(0) as limit:
            await server.has_data()
    return limit.expired()
