"""The caller lookup: an HTTP server in each Subnet of a provider that allows caller addresses."""

from __future__ import annotations

import asyncio

from juneau.model import addressing, caller_addresses
from juneau.model.ids import ServiceId
from juneau.model.virtual_service_settings import ServiceSettings
from juneau.services.built_in.caller_lookup.answers import Quota
from juneau.services.framework import VirtualService
from juneau.services.limits import TcpLimits


class LookupSettings(ServiceSettings):
    enabled: bool = False
    """Whether backends can look up their callers. With `spec.service.provider.callerAddresses` of the Vpc,
    the default is true."""


class CallerLookup(VirtualService):
    name = caller_addresses.LOOKUP
    _juneau_built_in_id = ServiceId.CALLER_LOOKUP
    offset = addressing.DNS
    """The lookup is at `.2` of the Subnet, like DNS. No third-party service can have that address, so none
    conflicts with the lookup's port.
    """
    tcp_ports = (80,)
    tcp_limits = TcpLimits(idle_s=120)
    settings_class = LookupSettings

    async def start(self) -> None:
        self._quota = Quota()

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Imported late: the control plane and every node load this class, even if the lookup is unused.
        from juneau.services.built_in.caller_lookup.http import serve

        await serve(self, self._quota, reader, writer)
