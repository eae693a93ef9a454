"""The syslog service of a Subnet: it adds the origin to each message of a Pod, and forwards it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final

from juneau.model import addressing
from juneau.model.cluster import Vpc
from juneau.model.ids import ServiceId, TenantId
from juneau.services.built_in.syslog.forwarder import Forwarder
from juneau.services.built_in.syslog.receiver import READ_BYTES, Receiver
from juneau.services.built_in.syslog.settings import PORT, TLS_PORT, SyslogSettings
from juneau.services.framework import VirtualService
from juneau.services.limits import TcpLimits
from juneau.services.metrics import Family
from juneau.services.udp_handler_runner import PacketRequest, Responder

LINGER_S: Final = 300.0
"""The most seconds for sending the queued messages when the service stops in a Subnet on this node, for
example because the node's last Pod there is gone. Messages that remain are dropped.
"""
STOP_S: Final = 2.0
"""The most seconds for sending the queued messages when the node daemon stops. Messages that remain are
dropped.
"""


class SyslogService(VirtualService):
    name = "syslog"
    _juneau_built_in_id = ServiceId.SYSLOG
    offset = addressing.NTP
    """The service is at `.3` of the Subnet, like NTP. Every Subnet reserves that address. Unlike one that
    IPAM allocates, it is already known for Pods that are created together with their Subnet.
    """
    udp_ports = (PORT,)
    tcp_ports = (PORT, TLS_PORT)
    tcp_limits = TcpLimits(connections_per_client=64, idle_s=3600)
    stream_limit = READ_BYTES
    settings_class = SyslogSettings
    pod_env = MappingProxyType({"SYSLOG_HOST": "{address}"})

    def __init__(self) -> None:
        self._receivers: dict[TenantId, Receiver] = {}
        """The receiver of each Subnet whose Pods have sent something on this node."""
        self._leaving: dict[Forwarder, asyncio.Task[None]] = {}
        self._loop_slot = asyncio.Lock()

    async def start(self) -> None:
        self._juneau_context.metrics.collectors[self.name] = self._families

    async def stop(self) -> None:
        for tenant in list(self._receivers):
            self._leave(tenant)
        leaving = dict(self._leaving)
        if leaving:
            await asyncio.wait(leaving.values(), timeout=STOP_S)
            await asyncio.gather(*(forwarder.close() for forwarder in leaving), *leaving.values())

    def _juneau_questions(self) -> Mapping[str, Callable[..., Awaitable[Any]]]:
        return {"sinks": self.sinks}

    async def sinks(self) -> list[dict[str, Any]]:
        """Return a row for each Subnet whose Pods have sent something on this node: its sink (the server that
        gets the messages), the number and bytes of the queued messages, and in `error` why the sink cannot be
        reached.
        """
        return [
            {
                "vpc": each.vpc,
                "subnet": each.forwarder.subnet,
                "sink": each.forwarder.settings.sink,
                "messages": len(each.forwarder.queue),
                "bytes": each.forwarder.queued_bytes,
                "error": each.forwarder.error,
            }
            for each in self._receivers.values()
        ]

    def _families(self) -> Iterator[Family]:
        labels = "vpc", "subnet"
        found = {(each.vpc, each.forwarder.subnet): each.forwarder for each in self._receivers.values()}
        messages = {key: len(each.queue) for key, each in found.items()}
        sizes = {key: each.queued_bytes for key, each in found.items()}
        up = {key: int(not each.error) for key, each in found.items()}
        yield Family("syslog_queue_messages", "Messages queued for the sink.", labels, messages)
        yield Family("syslog_queue_bytes", "Bytes queued for the sink.", labels, sizes)
        yield Family("syslog_sink_up", "0 if the last connection to the sink failed or broke.", labels, up)

    def view_changed(self, vpcs: Collection[Vpc]) -> None:
        ids = {vpc.vpc_id for vpc in vpcs}
        for tenant in [each for each in self._receivers if each.vpc_id in ids]:
            receiver = self._receivers[tenant]
            settings = self._settings(tenant)
            # The ids may belong to another Subnet now, whose sink must not get these messages.
            if settings and self._names(tenant) == (receiver.vpc, receiver.forwarder.subnet):
                receiver.forwarder.events = self.events_of(tenant)
                receiver.forwarder.configure(settings)
            else:
                self._leave(tenant)

    def handle_udp(self, request: PacketRequest, responder: Responder) -> None:
        tenant = request.tenant
        client = request.client[0]
        receiver = self._receivers.get(tenant) or self._enter(tenant)
        if receiver:
            receiver.datagram(request.payload, client)
        else:
            responder.binding.events.update(("syslog.received", "syslog.dropped_stopped"))

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tenant = writer.get_extra_info("tenant")
        receiver = self._receivers.get(tenant) or self._enter(tenant)
        if receiver:
            await receiver.connection(reader, writer)
        else:
            writer.transport.abort()

    def _names(self, tenant: TenantId) -> tuple[str, str]:
        return self.view.vpc_by_id[tenant.vpc_id].name, self.view.subnet_by_vni[tenant.subnet_id].name

    def _settings(self, tenant: TenantId) -> SyslogSettings | None:
        """Return the settings of the tenant's Subnet, or None if the service no longer runs there."""
        try:
            vpc, _ = self._names(tenant)
            settings: SyslogSettings = self.settings_of(tenant)
        except (KeyError, ValueError):  # deleted, or with invalid settings
            return None
        return settings if settings.enabled and self.view.uses(vpc) else None

    def _enter(self, tenant: TenantId) -> Receiver | None:
        settings = self._settings(tenant)
        if settings:
            vpc, subnet = self._names(tenant)
            forwarder = Forwarder(subnet, settings, self.events_of(tenant))
            self._receivers[tenant] = Receiver(vpc, forwarder, self._juneau_context.view, self._loop_slot)
            self._share_memory()
        return self._receivers.get(tenant)

    def _leave(self, tenant: TenantId) -> None:
        receiver = self._receivers.pop(tenant)
        receiver.is_open = False
        receiver.forwarder.events = self.events_of(TenantId(0, 0))  # see `Metrics.retire`
        self._leaving[receiver.forwarder] = asyncio.create_task(self._finish(receiver.forwarder))

    async def _finish(self, forwarder: Forwarder) -> None:
        await forwarder.flush(LINGER_S)
        await forwarder.close()
        del self._leaving[forwarder]
        self._share_memory()

    def _share_memory(self) -> None:
        forwarders = [*self._leaving, *(each.forwarder for each in self._receivers.values())]
        for forwarder in forwarders:
            forwarder.share_memory(len(forwarders))
