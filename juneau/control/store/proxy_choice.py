"""Chooses the HTTP proxy for an API server as kubectl does, so that juneau works wherever kubectl works.

aiohttp's own choice knows no ranges in `no_proxy`, and would send requests for loopback to the proxy.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import ip_address
from urllib.parse import urlsplit

from juneau.base.outbound_proxy import Proxy, no_proxy_covers


def choose_proxy(server: str, variables: Mapping[str, str]) -> Proxy | None:
    """Return the proxy for the URL `server`, or None if the connection is direct. Raise ValueError if that
    proxy's URL cannot be used.
    """

    def value_of(name: str) -> str:
        return variables.get(name.upper()) or variables.get(name, "")  # curl has the opposite order

    url = urlsplit(server)
    variable = f"{url.scheme}_proxy"
    host = url.hostname or ""
    if not value_of(variable) or _is_loopback(host):
        return None

    port = url.port or (443 if url.scheme == "https" else 80)
    exceptions = value_of("no_proxy").lower().replace(",", " ").split()
    if any(no_proxy_covers(exception, host, port) for exception in exceptions):
        return None
    return Proxy.parse(variable, value_of(variable))


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
