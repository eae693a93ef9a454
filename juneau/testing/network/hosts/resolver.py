"""`getaddrinfo` and `getnameinfo` for the names of the simulated hosts. IPv4 only."""

from __future__ import annotations

import socket
from typing import Any, Final

from juneau.netstack.types import Misuse, format_ip, parse_ip

AddressInfo = tuple[socket.AddressFamily, socket.SocketKind, int, str, tuple[str, int]]

_KINDS: Final = (
    (socket.SOCK_STREAM, socket.IPPROTO_TCP),
    (socket.SOCK_DGRAM, socket.IPPROTO_UDP),
)
_SERVICES: Final = {"domain": 53, "http": 80, "https": 443, "imap": 143, "pop3": 110, "smtp": 25, "ssh": 22}
"""The known service names. /etc/services is not used, because it differs between machines."""


class Resolver:
    def __init__(self) -> None:
        self._ips: dict[str, tuple[int, ...]] = {"localhost": (0x7F000001,)}

    def add(self, name: str, ips: tuple[int, ...]) -> None:
        """Add a host. Raises Misuse if its name is taken, empty or contains white space."""
        key = name.lower()
        if not key or key in self._ips or any(c.isspace() for c in key):
            raise Misuse(f"host {name!r}: the name is taken, empty or contains white space")
        self._ips[key] = ips

    def put(self, name: str, ips: tuple[int, ...]) -> None:
        """Add a name, or change its addresses. Without addresses, it is removed."""
        if ips:
            self._ips[name.lower()] = ips
        else:
            self._ips.pop(name.lower(), None)

    def resolve(self, host: str | bytes) -> tuple[int, ...]:
        """Return the addresses for a host name or an address. Raises socket.gaierror (EAI_NONAME)."""
        text = (host.decode("ascii", "replace") if isinstance(host, bytes) else host).lower().rstrip(".")
        try:
            return (parse_ip(text),)
        except Misuse:
            pass
        if text in self._ips:
            return self._ips[text]
        known = ", ".join(sorted(self._ips))
        raise socket.gaierror(
            socket.EAI_NONAME, f"name {text!r} is not a host of this network (hosts: {known})"
        )

    def getaddrinfo(
        self, host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> list[AddressInfo]:
        """Like `socket.getaddrinfo`. A host's addresses are in the order in which `Network.host` got them."""
        if family not in (0, socket.AF_INET):
            raise socket.gaierror(socket.EAI_FAMILY, f"family {family}: this network is IPv4 only")
        number = _port(port)
        if host is None or host in ("", b""):
            ips: tuple[int, ...] = (0,) if flags & socket.AI_PASSIVE else (0x7F000001,)
        elif flags & socket.AI_NUMERICHOST:
            ips = (_numeric(host),)
        else:
            ips = self.resolve(host)
        name = str(host or "") if flags & socket.AI_CANONNAME else ""
        kinds = [(k, p) for k, p in _KINDS if type in (0, k) and proto in (0, p)]
        if not kinds:
            raise socket.gaierror(
                socket.EAI_SOCKTYPE, f"socket type {type}, protocol {proto}: TCP and UDP only"
            )
        return [
            (socket.AF_INET, kind, protocol, name, (format_ip(ip), number))
            for ip in ips
            for kind, protocol in kinds
        ]

    def gethostbyname_ex(self, host: str) -> tuple[str, list[str], list[str]]:
        return host, [], [format_ip(ip) for ip in (self.resolve(host) if host else (0,))]

    def gethostbyaddr(self, host: str) -> tuple[str, list[str], list[str]]:
        ip = self.resolve(host)[0]
        if (name := self._name_of(ip)) is None:
            raise socket.herror(1, f"no host of this network has {format_ip(ip)}")
        return name, [], [format_ip(ip)]

    def _name_of(self, ip: int) -> str | None:
        return next((name for name, ips in self._ips.items() if ip in ips), None)

    def getnameinfo(self, sockaddr: Any, flags: int = 0) -> tuple[str, str]:
        """Like `socket.getnameinfo`. Raises gaierror for an unknown address with NI_NAMEREQD."""
        if not isinstance(sockaddr, tuple):
            raise TypeError("getnameinfo() argument 1 must be a tuple")
        if len(sockaddr) > 2:
            raise OSError("IPv4 sockaddr must be 2 tuple")
        ip, port = _numeric(sockaddr[0]), int(sockaddr[1])
        service = str(port)
        if not flags & socket.NI_NUMERICSERV:
            service = next((name for name, number in _SERVICES.items() if number == port), service)
        if flags & socket.NI_NUMERICHOST:
            return format_ip(ip), service
        name = self._name_of(ip)
        if name is None and flags & socket.NI_NAMEREQD:
            raise socket.gaierror(socket.EAI_NONAME, f"no host of this network has {format_ip(ip)}")
        return name or format_ip(ip), service


def _numeric(host: str | bytes) -> int:
    try:
        return parse_ip(host.decode("ascii", "replace") if isinstance(host, bytes) else host)
    except Misuse as exc:
        raise socket.gaierror(socket.EAI_NONAME, str(exc)) from exc


def _port(port: Any) -> int:
    if port is None or port in ("", b""):
        return 0
    text = (port if isinstance(port, bytes) else str(port).encode()).decode("ascii", "replace")
    if text.isascii() and text.isdigit():
        if int(text) > 0xFFFF:
            raise OverflowError("getaddrinfo(): port must be 0-65535.")
        return int(text)
    if text in _SERVICES:
        return _SERVICES[text]
    raise socket.gaierror(
        socket.EAI_SERVICE, f"service {text!r} is unknown (use a number or {', '.join(_SERVICES)})"
    )
