"""The DNS service at `.2` of every Subnet, over UDP and TCP."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address
from itertools import filterfalse, islice
from typing import Any

from juneau.model import addressing
from juneau.model.cluster import Subnet, Vpc
from juneau.model.flow_reports import Flow
from juneau.model.ids import Protocol, ServiceId, TenantId
from juneau.model.kernel_dns_cache import MAX_QUERY_BYTES
from juneau.model.pod_identity import PodIdentity
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.diagnostic_requests import Inspector
from juneau.services.built_in.dns.kernel_cache import KernelCacheAdmission
from juneau.services.built_in.dns.local_names import MAX_CHAIN
from juneau.services.built_in.dns.message import HEADER, U16, Type, build_query
from juneau.services.built_in.dns.renewal import keep_sweeping
from juneau.services.built_in.dns.resolver import FromPod, Outcome, Pending, Resolver
from juneau.services.built_in.dns.settings import DnsSettings, ResolverSettings
from juneau.services.built_in.dns.upstream_replies import records_of
from juneau.services.framework import Listener, VirtualService
from juneau.services.limits import UdpLimits
from juneau.services.udp_handler_runner import PacketRequest, Responder


class DnsService(VirtualService):
    """Answers at the Subnet's `dns` address. A Subnet without one has no resolver."""

    name = "dns"
    _juneau_built_in_id = ServiceId.DNS
    offset = addressing.DNS
    tcp_ports = udp_ports = (53,)
    udp_unordered = True
    settings_class = DnsSettings

    def __init__(self, **settings: Any) -> None:
        """Create the service. The keyword arguments are the fields of `ResolverSettings`."""
        self.settings = ResolverSettings(**settings)
        # For a subclass that overrides `handle_udp`: its forwarded queries need a task each.
        self.udp_limits = UdpLimits(workers=self.settings.queued_per_vpc)
        self._overrides_udp = type(self).handle_udp is not DnsService.handle_udp
        """Whether a subclass overrides `handle_udp`. It then gets every query there, so no cache may answer
        first.
        """
        self._resolver: Resolver | None = None
        self._admission: KernelCacheAdmission | None = None
        self._sweeper: asyncio.Task[None] | None = None

    async def start(self) -> None:
        context = self._juneau_context
        is_built_in = self._juneau_built_in_id == ServiceId.DNS  # a subclass is another service
        grants = context.name_grants if is_built_in else None
        self._resolver = Resolver(self.settings, context.view, self.settings_of, grants=grants)
        self._resolver.on_denied = self._report_denial
        if grants is not None:
            self._sweeper = asyncio.create_task(keep_sweeping(grants, self._resolver, context.view))
        context.metrics.collectors[self.name] = self._resolver.families
        cache = context.kernel_dns_cache
        if cache is not None and is_built_in:
            cache.clear()
            if not self._overrides_udp:
                self._admission = KernelCacheAdmission(cache, self._resolver)

    def _report_denial(self, tenant: TenantId, client: str, name: str, pod: PodIdentity | None) -> None:
        if self.settings_of(tenant).has_allowlist:
            reason, rule = "not_allowed", "spec.virtualServices.dns.allow"
        else:
            reason, rule = "no_egress", ""
        flow = Flow("dns", "denied", client, name=name, reason=reason, rule=rule)
        context = self._juneau_context
        context.flow_reports.add(context.view().vpc_by_id.get(tenant.vpc_id), flow, pod)

    async def stop(self) -> None:
        self._admission = None
        if self._resolver is not None:
            self._resolver.close()
        if self._sweeper is not None:
            self._sweeper.cancel()
            await asyncio.wait([self._sweeper])

    def _juneau_questions(self) -> Mapping[str, Callable[..., Awaitable[Any]]]:
        assert self._resolver is not None, "asked before start"
        return Inspector(self._resolver, self._juneau_context.view).questions()

    def view_changed(self, vpcs: Collection[Vpc]) -> None:
        if self._resolver is not None:
            self._resolver.forget(vpcs)

    def applies_to(self, subnet: Subnet, vpc: Vpc) -> bool:
        return subnet.dns is not None

    def _juneau_address(self, subnet: Subnet) -> IPv4Address | None:
        return subnet.dns

    def listeners(self) -> tuple[Listener, ...]:
        handle = None if self._overrides_udp else self._handle_batch
        return tuple(
            replace(each, handle_batch=handle) if each.proto == Protocol.UDP else each
            for each in super().listeners()
        )

    def _handle_batch(
        self, queries: list[bytes], tenant: TenantId, events: Counter[str]
    ) -> tuple[list[bytes], list[bytes]]:
        assert self._resolver is not None, "bound before start"
        answers, left = self._resolver.known_answers(queries, tenant, events)
        if not answers:
            return answers, left
        events["dns.queries_udp"] += len(answers)
        admission = self._admission
        if admission is not None and tenant.vpc_id not in admission.throttled:
            admission.offer(filterfalse(set(left).__contains__, queries), tenant, events)
        return answers, left

    def handle_udp(self, request: PacketRequest, responder: Responder) -> Awaitable[None] | bytes | None:
        """Return the answer if it is local or cached, and None for a message that gets no answer. If an
        upstream server must be asked, its answer is written to `responder` later. The result is then None or,
        in a subclass that overrides this method, an awaitable that does so.
        """
        assert self._resolver is not None, "bound before start"
        events = responder.binding.events
        events["dns.queries_udp"] += 1
        outcome = self._resolver.resolve(
            request.payload, request.tenant, request.client[0], events, via=request
        )
        if outcome is None or isinstance(outcome, bytes):
            self._offer(request.payload, request.tenant, events)
            return outcome
        if self._overrides_udp:  # the subclass may await the answer
            return self._respond_later(outcome, responder)
        # A query can have 64 KiB of padding, which no queue should hold.
        cacheable = request.payload if len(request.payload) <= MAX_QUERY_BYTES else b""
        outcome.start(partial(self._respond, cacheable, request.tenant, responder))
        return None

    async def _respond_later(self, outcome: Pending, responder: Responder) -> None:
        responder.write_response(await outcome())

    def _respond(self, query: bytes, tenant: TenantId, responder: Responder, answer: bytes) -> None:
        responder.write_response(answer)
        self._offer(query, tenant, responder.binding.events)

    def _offer(self, query: bytes, tenant: TenantId, events: Counter[str]) -> None:
        if query and self._admission is not None and tenant.vpc_id not in self._admission.throttled:
            self._admission.offer((query,), tenant, events)

    def resolve_tcp(
        self, message: bytes, tenant: TenantId, client: str, via: FromPod | None = None
    ) -> Outcome:
        """Resolve a query as one that came over TCP. The report of a denied query names the Pod of `via`."""
        assert self._resolver is not None, "bound before start"
        events = self.events_of(tenant)
        events["dns.queries_tcp"] += 1
        return self._resolver.resolve(message, tenant, client, events, tcp=True, via=via)

    async def addresses(self, name: str, tenant: TenantId, client: str, *, limit: int) -> list[IPv4Address]:
        """Return at most `limit` IPv4 addresses of a dotted name, for another service, as if the Pod at
        `client` had asked.

        The list is empty if the name has none, is denied, or cannot be resolved.
        """
        outcome = self.resolve_tcp(build_query(names.encode(name), Type.A), tenant, client)
        answer = await outcome() if callable(outcome) else outcome
        assert answer is not None, "only malformed queries get no answer"
        try:
            records = islice(records_of(answer, Type.A), MAX_CHAIN + limit)
            return [IPv4Address(record.data) for record in records if record.rtype == Type.A][:limit]
        except ValueError:  # an upstream server has sent invalid records
            return []

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await TcpClient(self, reader, writer).serve()


class TcpClient:
    """One TCP connection. Queries may be pipelined; answers are sent as soon as they are ready (RFC 7766)."""

    def __init__(
        self, service: DnsService, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._service = service
        self._reader = reader
        self._writer = writer
        self._tenant: TenantId = writer.get_extra_info("tenant")
        self._client: str = writer.get_extra_info("peername")[0]
        self.pod: PodIdentity | None = writer.get_extra_info("pod")
        self._idle_s = service.settings.tcp_idle_s
        self._slots = asyncio.Semaphore(service.settings.tcp_in_flight)
        self._in_flight = 0
        self._size: int | None = None
        self._free = asyncio.Event()
        self._free.set()

    async def serve(self) -> None:
        """Serve until the client closes, is idle, or sends a message that is shorter than a DNS header.
        Queries that came before are still answered.

        The connection is aborted if it breaks, or the client stops reading its answers.
        """
        try:
            await self._serve()
        except* (TimeoutError, ConnectionError):
            self._writer.transport.abort()

    async def _serve(self) -> None:
        async with asyncio.TaskGroup() as group:
            while (message := await self._next()) is not None:
                await self._slots.acquire()
                outcome = self._service.resolve_tcp(message, self._tenant, self._client, via=self)
                if callable(outcome):
                    self._in_flight += 1
                    self._free.clear()
                    group.create_task(self._answer_later(outcome))
                else:
                    self._slots.release()
                    await self._write(outcome)

    async def _next(self) -> bytes | None:
        """Return the next query, or None if there will be none."""
        while True:
            try:
                async with asyncio.timeout(self._idle_s):
                    return await self._read()
            except asyncio.IncompleteReadError:
                return None
            except TimeoutError:
                if not self._in_flight:
                    return None
            await self._free.wait()

    async def _read(self) -> bytes | None:
        """Read the next message. Return None if it is too short for a query.

        This may be cancelled and called again, because a length that was already read is kept.
        """
        if self._size is None:
            (self._size,) = U16.unpack(await self._reader.readexactly(U16.size))
        if self._size < HEADER.size:
            return None
        message = await self._reader.readexactly(self._size)
        self._size = None
        return message

    async def _answer_later(self, outcome: Pending) -> None:
        try:
            await self._write(await outcome())
        finally:
            self._slots.release()
            self._in_flight -= 1
            if not self._in_flight:
                self._free.set()

    async def _write(self, message: bytes | None) -> None:
        """Send an answer, unless it is None. Raise TimeoutError if the write buffer stays full for
        `tcp_idle_s` seconds, because the answers of a client that does not read would fill the memory.
        """
        if message is None:
            return
        self._writer.write(U16.pack(len(message)) + message)
        async with asyncio.timeout(self._idle_s):
            await self._writer.drain()
