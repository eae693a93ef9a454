"""The command's resolver: the DNS service, except that addresses of allowed names come from the machine.

`getaddrinfo` gives them as to any other program there, with /etc/hosts, search domains and NSS modules.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from ipaddress import IPv4Address
from typing import Any, Final

from juneau.model.domain_patterns import parse_name, patterns_matching
from juneau.model.ids import ServiceId, TenantId
from juneau.model.name_grants import GatewayNames, NameRule, gateway_port, gateway_rule_id
from juneau.run.gateway.egress import GRANT_S, Grants
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.message import (
    TCP_MAX,
    Answer,
    Query,
    Rcode,
    Record,
    Reject,
    Type,
    build_answer,
    parse_query,
)
from juneau.services.built_in.dns.resolver import FromPod
from juneau.services.built_in.dns.service import DnsService
from juneau.services.udp_handler_runner import PacketRequest, Responder

MAX_NAMES: Final = 1000
"""The most names that --learn records; further ones are resolved, but not recorded. A NAT gateway's
`allowedDomains` has the same limit.
"""
_TTL_S: Final = 5
"""The TTL of our answers in seconds. `getaddrinfo` does not tell the real one."""
_CACHED: Final = 1024
_RCODES: Final = {socket.EAI_NONAME: Rcode.NXDOMAIN, getattr(socket, "EAI_NODATA", 0): Rcode.NOERROR}


def rules_of(vpc: str, allowed: Sequence[tuple[str, tuple[int, ...]]]) -> GatewayNames:
    """Return the name rules of a NAT gateway in the VPC `vpc`. `allowed` has pairs of a domain pattern and
    the ports at which the gateway allows it.
    """
    ports = sorted({port for _, each in allowed for port in each})
    by_port = {port: tuple(pattern for pattern, each in allowed if port in each) for port in ports}
    return GatewayNames(vpc, vpc, tuple(NameRule(gateway_rule_id(1, port), by_port[port]) for port in ports))


class MachineDns(DnsService):
    name = DnsService.name
    _juneau_built_in_id = ServiceId.DNS

    def __init__(
        self,
        rules: GatewayNames,
        served: Mapping[str, IPv4Address],
        grants: Grants,
        proxied: Callable[[str, list[int]], IPv4Address | None] = lambda name, ports: None,
    ) -> None:
        """Create the resolver. `served` maps each name of --serve or --key to the address that it gets.
        `proxied` is `Proxied.address_of`.
        """
        super().__init__()
        self.resolved: set[str] = set()
        """The allowed names that the command has looked up and that have addresses; at most `MAX_NAMES`."""
        self._served = served
        self._proxied = proxied
        self._grants = grants
        self._rule_ids: dict[str, list[int]] = {}
        for rule in rules.rules:
            for pattern in rule.patterns:
                self._rule_ids.setdefault(pattern, []).append(rule.rule_id)
        self._lookups: dict[str, tuple[float, asyncio.Task[tuple[Rcode, list[bytes]]]]] = {}

    def handle_udp(self, request: PacketRequest, responder: Responder) -> Any:
        own = self._own(request.payload, tcp=False)
        if own is None:
            return super().handle_udp(request, responder)
        return own if isinstance(own, bytes) else own()

    def resolve_tcp(self, message: bytes, tenant: TenantId, client: str, via: FromPod | None = None) -> Any:
        own = self._own(message, tcp=True)
        if own is None:
            return super().resolve_tcp(message, tenant, client, via)
        return own

    def _own(self, message: bytes, *, tcp: bool) -> bytes | Callable[[], Awaitable[bytes]] | None:
        """Return the reply to a query for a name of --serve or --key, or a function that answers a query for
        the addresses of an allowed name. Otherwise return None: the base class `DnsService` then answers it.
        """
        try:
            query = parse_query(message)
            name = parse_name(names.dotted(query.qname))
        except (Reject, ValueError):
            return None
        served = next((self._served[each] for each in patterns_matching(name) if each in self._served), None)
        limit = TCP_MAX if tcp else query.udp_limit
        if served is not None:
            return self._made_up_answer(query, name, served, limit)
        if query.qtype in (Type.A, Type.AAAA) and self._rules_for(name):
            return partial(self._answer, query, name, limit)
        return None

    def _rules_for(self, name: str) -> list[int]:
        return [rule_id for each in patterns_matching(name) for rule_id in self._rule_ids.get(each, ())]

    def allowed_ports(self, name: str) -> list[int]:
        return [*map(gateway_port, self._rules_for(name))]

    async def _answer(self, query: Query, name: str, limit: int) -> bytes:
        """Return the reply, of at most `limit` bytes, to a query for a name of --allow."""
        try:
            proxied = self._proxied(name, self.allowed_ports(name))
        except LookupError:
            return _reply(query, Rcode.SERVFAIL, [], limit)
        if proxied is not None:
            self._learn(name)
            return self._made_up_answer(query, name, proxied, limit)
        rcode, addresses = await self.look_up_and_grant(name)
        return _reply(query, rcode, addresses, limit)

    def _made_up_answer(self, query: Query, name: str, address: IPv4Address, limit: int) -> bytes:
        self._grants.record_name(0, address.packed, name, time.monotonic() + GRANT_S)
        return _reply(query, Rcode.NOERROR, [address.packed], limit)

    async def look_up_and_grant(self, name: str) -> tuple[Rcode, list[bytes]]:
        """Resolve the name, and allow its addresses at the ports for which the name is allowed.

        Return the response code and the packed addresses. A name that is not allowed gets NXDOMAIN without a
        lookup.
        """
        rule_ids = self._rules_for(name)
        if not rule_ids:
            return Rcode.NXDOMAIN, []
        rcode, addresses = await asyncio.shield(self._look_up(name))
        until = time.monotonic() + GRANT_S
        for address in addresses:
            self._grants.record_name(0, address, name, until)
            for rule_id in rule_ids:
                self._grants.grant(0, rule_id, 0, address, until, name)
        if addresses:
            self._learn(name)
        return rcode, addresses

    def _learn(self, name: str) -> None:
        if len(self.resolved) < MAX_NAMES:
            self.resolved.add(name)

    async def real_addresses(self, name: str) -> list[bytes]:
        """Return the packed addresses that the machine has for a name, without allowing them."""
        _, addresses = await asyncio.shield(self._look_up(name))
        return addresses

    def _look_up(self, name: str) -> asyncio.Task[tuple[Rcode, list[bytes]]]:
        now = time.monotonic()
        until, task = self._lookups.pop(name, (0, None))
        if task is None or (task.done() and (until <= now or task.result()[0] == Rcode.SERVFAIL)):
            until = now + _TTL_S
            task = asyncio.create_task(_addresses_of(name))
        self._lookups[name] = until, task
        if len(self._lookups) > _CACHED:
            _, oldest = self._lookups.pop(next(iter(self._lookups)))
            oldest.cancel()
        return task


def _reply(query: Query, rcode: Rcode, addresses: list[bytes], limit: int) -> bytes:
    """The reply has only IPv4 addresses, because the command has no IPv6 route."""
    records = [Record(query.qname, Type.A, _TTL_S, each) for each in addresses if query.qtype == Type.A]
    return build_answer(query, Answer(rcode, False, tuple(records)), limit)


async def _addresses_of(name: str) -> tuple[Rcode, list[bytes]]:
    hints: Any = {"family": socket.AF_INET, "type": socket.SOCK_STREAM}
    try:
        found = await asyncio.get_running_loop().getaddrinfo(name, None, **hints)
    except OSError as error:
        return _RCODES.get(error.errno or -1, Rcode.SERVFAIL), []
    return Rcode.NOERROR, list(dict.fromkeys(socket.inet_aton(str(each[4][0])) for each in found))
