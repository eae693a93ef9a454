"""The HTTP proxy through which a company's machines reach the outside: its settings, and its tunnels.

No message of this module may quote a proxy's URL, which can have a password, or anything that a proxy has
sent besides its status.
"""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final
from urllib.parse import unquote_to_bytes

VARIABLES: Final = ("https_proxy", "http_proxy", "all_proxy", "no_proxy")
# Not `urlsplit`, which cuts a password at a `/`, `?` or `#` that the user has not percent-encoded.
_URL: Final = re.compile(
    r"(?:(?P<scheme>[a-z][a-z0-9]*)://)?(?:(?P<login>.*)@)?"
    r"(?P<host>(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[0-9a-f:]+\])(?::(?P<port>[0-9]{1,5}))?/?",
    re.IGNORECASE | re.ASCII,
)
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3})\b")
_END_OF_HEAD: Final = re.compile(rb"\n\r?\n")
_LARGEST_HEAD: Final = 16 * 1024


class ProxyRefusal(OSError):
    """The proxy has answered, but does not pass the connection on."""


@dataclass(frozen=True, slots=True)
class Proxy:
    variable: str
    host: str
    port: int
    credential: bytes = field(default=b"", repr=False)
    """The user and the password in Base64, or b"" if the URL has none."""

    @classmethod
    def parse(cls, variable: str, url: str) -> Proxy:
        """Raises ValueError."""
        found = _URL.fullmatch(url)
        if found is None or not 0 < int(found["port"] or 80) < 2**16:
            raise ValueError(f"{variable}: write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")
        if (found["scheme"] or "http").lower() != "http":
            raise ValueError(f"{variable}: only a proxy whose URL begins with http:// is supported")

        credential = b""
        if found["login"]:
            user, _, password = os.fsencode(found["login"]).partition(b":")
            credential = base64.b64encode(unquote_to_bytes(user) + b":" + unquote_to_bytes(password))
        return cls(variable, found["host"].lower().strip("[]."), int(found["port"] or 80), credential)

    @property
    def headers(self) -> list[tuple[bytes, bytes]]:
        """The headers that each request to the proxy needs."""
        return [(b"Proxy-Authorization", b"Basic " + self.credential)] if self.credential else []

    def refusal(self, status: int) -> ProxyRefusal:
        text = f"the proxy of {self.variable} has answered with {status}"
        if status >= 500:
            return ProxyRefusal(f"{text} (it may not reach the host; check the name, and no_proxy)")
        if status != 407:
            return ProxyRefusal(f"{text} (if the host needs no proxy, add it to no_proxy)")
        if self.credential:
            return ProxyRefusal(f"{text} (check the user and the password; only Basic is supported)")
        return ProxyRefusal(f"{text} (write its URL as http://USER:PASSWORD@HOST:PORT)")

    @property
    def unresolved(self) -> str:
        """The cause to report if the lookup of the proxy's own name fails."""
        return f"the name of the proxy in {self.variable} does not resolve"

    async def open_tunnel(
        self,
        host: str,
        port: int,
        send: Callable[[bytes], Awaitable[object]],
        receive: Callable[[], Awaitable[bytes]],
    ) -> None:
        """Turn a new connection to the proxy into one to the host. Raises OSError.

        What `receive` returns after the proxy's answer is discarded. So if the server may speak first, as
        that of ssh does, `receive` must return one byte at a time.
        """
        target = (f"[{host}]:{port}" if ":" in host else f"{host}:{port}").encode()
        lines = [b"CONNECT %s HTTP/1.1" % target, b"Host: " + target, *map(b": ".join, self.headers)]
        await send(b"\r\n".join([*lines, b"", b""]))

        head = bytearray()
        is_complete = False
        while not is_complete and len(head) < _LARGEST_HEAD and (piece := await receive()):
            head += piece
            is_complete = bool(_END_OF_HEAD.search(head, len(head) - len(piece) - 2))

        found = _STATUS_LINE.match(head)
        if found is not None and not found[1].startswith(b"2"):
            raise self.refusal(int(found[1]))
        if found is None or not is_complete:
            raise ProxyRefusal(f"the proxy of {self.variable} has given no valid HTTP answer")


@dataclass(frozen=True, slots=True)
class Proxies:
    """The settings that `VARIABLES` names. Without arguments, there is no proxy."""

    https: Proxy | None = None
    http: Proxy | None = None
    exceptions: tuple[str, ...] = ()
    warning: str = ""
    """Why `all_proxy` is not used, although no other variable names a proxy for TLS."""

    @classmethod
    def read(cls, variables: Mapping[str, str]) -> Proxies:
        """Raises ValueError. A variable in lower case takes precedence, even if it is empty.

        As in curl, `all_proxy` stands in for the other two. It often names a SOCKS proxy that is meant for
        other programs, so a value that we cannot use is no error.
        """

        def value_of(name: str) -> str:
            return variables.get(name, variables.get(name.upper(), "")).removeprefix("\ufeff").strip()

        https, http, for_all, exceptions = map(value_of, VARIABLES)
        fallback = None
        warning = ""
        try:
            fallback = Proxy.parse("all_proxy", for_all) if for_all else None
        except ValueError as error:
            if not https:
                warning = f"{error} (juneau ignores the variable; set https_proxy if you need a proxy)"

        return cls(
            Proxy.parse("https_proxy", https) if https else fallback,
            Proxy.parse("http_proxy", http) if http else fallback,
            tuple(exceptions.lower().replace(",", " ").split()),
            warning,
        )

    @property
    def addresses(self) -> set[tuple[str, int]]:
        """The host and the port of each proxy."""
        return {(each.host, each.port) for each in (self.https, self.http) if each is not None}

    def choose(self, host: str, port: int, *, is_plain: bool = False) -> Proxy | None:
        """Return the proxy for a connection, or None if it is direct. `is_plain` means HTTP without TLS."""
        # A proxy would take localhost for its own loopback, which may be that of this machine.
        if any(no_proxy_covers(each, host, port) for each in ("localhost", *self.exceptions)):
            return None
        return self.http if is_plain else self.https

    def variables_in(self, variables: Mapping[str, str]) -> list[str]:
        """Return the names of the variables that lead a program to one of the proxies, such as PIP_PROXY."""
        names = []
        for name, value in variables.items():
            with suppress(ValueError):
                if name.lower().endswith("_proxy") and name.lower() != "no_proxy":
                    proxy = Proxy.parse(name, value.strip())
                    if (proxy.host, proxy.port) in self.addresses:
                        names.append(name)
        return names


def no_proxy_covers(exception: str, host: str, port: int) -> bool:
    """Return whether an entry of `no_proxy` applies. As in curl, a range applies to no name."""
    with suppress(ValueError):
        return ip_address(host) in ip_network(exception, strict=False)
    domain = exception.removesuffix(f":{port}").removeprefix("*.").strip(".")
    return domain in ("*", host) or host.endswith(f".{domain}")
