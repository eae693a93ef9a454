"""An HTTP forward proxy in each Subnet that enables it. Pods reach allowed servers through their node."""

from __future__ import annotations

import asyncio
from types import MappingProxyType
from typing import Final

from juneau.model import addressing
from juneau.model.ids import ServiceId
from juneau.services.built_in.proxy.quotas import ProxyQuotas
from juneau.services.built_in.proxy.settings import MAX_IDLE_S, ProxySettings
from juneau.services.framework import VirtualService
from juneau.services.limits import TcpLimits

PORT: Final = 3128
_ENV: Final = {
    "http_proxy": f"http://{{address}}:{PORT}",
    "https_proxy": f"http://{{address}}:{PORT}",
    "no_proxy": "localhost,127.0.0.1,.svc,.{domain},10.0.0.0/8,172.16.0.0/12,192.168.0.0/16",
}


class ProxyService(VirtualService):
    name = "proxy"
    _juneau_built_in_id = ServiceId.HTTP_PROXY
    offset = addressing.NTP
    """The proxy is at `.3` of the Subnet, like NTP. That address is fixed, so it is known even for Pods that
    are created together with their Subnet.
    """
    tcp_ports = (PORT,)
    tcp_limits = TcpLimits(idle_s=MAX_IDLE_S)
    settings_class = ProxySettings
    pod_env = MappingProxyType(_ENV | {name.upper(): value for name, value in _ENV.items()})

    async def start(self) -> None:
        self._quotas = ProxyQuotas()

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Imported late: the control plane and every node load this class, even if the proxy is unused.
        from juneau.services.built_in.proxy.session import Session

        await Session(self, self._quotas, reader, writer).serve()
