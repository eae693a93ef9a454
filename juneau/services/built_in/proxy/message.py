"""Headers of HTTP/1.1 (RFC 9112). They are parsed and serialized again, never forwarded verbatim."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum
from http import HTTPStatus
from ipaddress import IPv4Address
from typing import Final, NamedTuple, TypeAlias

from juneau.model.domain_patterns import parse_name, parse_port
from juneau.services.built_in.proxy.errors import Failure, Reason
from juneau.services.built_in.proxy.settings import Host

Fields: TypeAlias = list[tuple[bytes, bytes]]

MAX_HEADER: Final = 2**16
MAX_FIELDS: Final = 128
CLOSE: Final = (b"Connection", b"close")
_NOT_PASSED: Final = frozenset(
    (b"connection", b"keep-alive", b"te", b"trailer", b"upgrade")
    + (b"proxy-connection", b"proxy-authorization", b"proxy-authenticate")
    + (b"host", b"content-length", b"transfer-encoding")  # regenerated
)
_URL: Final = re.compile(rb"http://([^/?#]*+)([^#]*+)", re.IGNORECASE)


class Framing(Enum):
    CHUNKED = 1
    UNTIL_CLOSE = 2


Length: TypeAlias = int | Framing


class Target(NamedTuple):
    host: Host
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


class Message:
    """The header of a request or a response. The constructors raise ValueError if it is invalid, or could be
    read in two ways.
    """

    def __init__(self, raw: bytes, *, is_request: bool) -> None:
        import httptools  # only the extra `node` installs it

        parser = httptools.HttpRequestParser(self) if is_request else httptools.HttpResponseParser(self)
        self._fields: Fields = []
        self._values: dict[bytes, list[bytes]] = {}
        if not raw.count(b"\r\n") == raw.count(b"\r") == raw.count(b"\n"):
            raise ValueError("lines must end with CR LF")
        try:
            with suppress(httptools.HttpParserUpgrade):
                parser.feed_data(raw)
        except httptools.HttpParserError as error:
            raise ValueError(str(error)) from None
        self.version = parser.get_http_version()
        if self.version not in ("1.0", "1.1"):
            raise ValueError("allowed HTTP/1.0 and HTTP/1.1")
        self.length = self._length()
        """The body's length in bytes from Content-Length, `Framing.CHUNKED` for a chunked body, or None if
        the header specifies neither.
        """
        self._options = self.tokens(b"connection")
        self.keeps_alive = self.version == "1.1" and b"close" not in self._options

    def on_header(self, name: bytes, value: bytes) -> None:
        value = value.strip(b" \t")
        self._fields.append((name, value))
        self._values.setdefault(name.lower(), []).append(value)

    def values(self, name: bytes) -> list[bytes]:
        return self._values.get(name, [])

    def tokens(self, name: bytes) -> set[bytes]:
        tokens = b",".join(self.values(name)).lower().split(b",", MAX_FIELDS)
        if len(tokens) > MAX_FIELDS:
            raise ValueError(f"too many values in {name.decode()}")
        return {token.strip() for token in tokens}

    def end_to_end(self, *without: bytes) -> Fields:
        """Return the fields to forward. Left out are hop-by-hop fields (RFC 9110 section 7.6.1), those named
        in `without` in lower case, and Host, Content-Length and Transfer-Encoding, which the proxy writes
        itself.
        """
        dropped = _NOT_PASSED.union(self._options, without)
        return [field for field in self._fields if field[0].lower() not in dropped]

    def _length(self) -> Length | None:
        codings = self.values(b"transfer-encoding")
        lengths = self.values(b"content-length")
        if len(codings) + len(lengths) > 1:
            raise ValueError("allowed one Content-Length or one Transfer-Encoding")
        if codings and (codings[0].lower(), self.version) != (b"chunked", "1.1"):
            raise ValueError("the only allowed Transfer-Encoding is chunked, with HTTP/1.1")
        if codings:
            return Framing.CHUNKED
        return int(lengths[0]) if lengths else None

    def _own_fields(self, length: Length | None) -> Fields:
        via = (b"Via", f"{self.version} juneau".encode())
        if length is Framing.CHUNKED:
            return [via, (b"Transfer-Encoding", b"chunked")]
        if isinstance(length, int):
            return [via, (b"Content-Length", b"%d" % length)]
        return [via]


class Request(Message):
    def __init__(self, raw: bytes) -> None:
        super().__init__(raw, is_request=True)
        line = re.match(rb"([!-~]+) ([!-~]+) HTTP/", raw)
        if line is None:
            raise ValueError("the first line must be METHOD URL HTTP/1.1")
        self.method = line[1]
        self._url = line[2]
        hosts = len(self.values(b"host"))
        if hosts > 1 or (not hosts and self.version == "1.1"):
            raise ValueError("it needs exactly one Host field")
        self.is_tunnel = self.method == b"CONNECT"
        if self.is_tunnel and self.length:
            raise ValueError("CONNECT cannot have a body")
        self.takes_trailers = b"trailers" in self.tokens(b"te")
        self._forwards = self._max_forwards()
        self.is_for_proxy = self._forwards == 0 or (self.method, self._url) == (b"OPTIONS", b"*")

    def target(self) -> Target:
        """Return the server that the request line names. The port defaults to 80, but CONNECT must give one.
        The Host field does not count (RFC 9112 section 3.2.2).

        Raises Failure if the line has an IPv6 address, no valid host and port or, except for CONNECT, no
        `http://` URL.
        """
        authority = (self._url if self.is_tunnel else self._split_url()[0]).decode()
        if authority.startswith("["):
            raise Failure(Reason.SPECIAL, "IPv6 addresses are forbidden (use a name or an IPv4 address)")
        host, _, port = authority.partition(":")
        try:
            number = parse_port(port) if port or self.is_tunnel else 80
            return Target(IPv4Address(host) if re.fullmatch("[0-9.]+", host) else parse_name(host), number)
        except ValueError:
            text = f"server {authority!r:.300}: allowed NAME:PORT or ADDRESS:PORT, such as example.com:443"
            raise Failure(Reason.BAD_REQUEST, text) from None

    def for_server(self) -> bytes:
        authority, path = self._split_url()
        if not path.startswith(b"/"):
            path = b"*" if self.method == b"OPTIONS" and not path else b"/" + path
        if self._forwards is None:
            fields = self.end_to_end()
        else:
            fields = [*self.end_to_end(b"max-forwards"), (b"Max-Forwards", b"%d" % (self._forwards - 1))]
        if self.takes_trailers:
            fields += [(b"TE", b"trailers"), (b"Connection", b"TE")]
        fields = [(b"Host", authority), *fields, *self._own_fields(self.length)]
        return encode(b"%s %s HTTP/1.1" % (self.method, path), fields)

    def _split_url(self) -> tuple[bytes, bytes]:
        found = _URL.fullmatch(self._url)
        if found:
            return found[1], found[2]
        text = "this is a proxy: ask for a whole URL with http://, or use CONNECT for https://"
        raise Failure(Reason.BAD_REQUEST, text)

    def _max_forwards(self) -> int | None:
        """Return the value of Max-Forwards for an OPTIONS or TRACE request, or None (RFC 9110 section
        7.6.2).
        """
        value = b",".join(self.values(b"max-forwards"))
        if self.method not in (b"OPTIONS", b"TRACE") or not value:
            return None
        if not re.fullmatch(rb"[0-9]{1,10}", value):
            raise ValueError("Max-Forwards must be a number")
        return int(value)


class Response(Message):
    def __init__(self, raw: bytes) -> None:
        super().__init__(raw, is_request=False)
        line = re.match(rb"HTTP/1\.. ([1-9][0-9]{2})(?: ([\t -~\x80-\xff]*))?\r", raw)
        if line is None:
            raise ValueError("the first line must be HTTP/1.1 STATUS REASON")
        self.status = int(line[1])
        self._reason = line[2] or b""
        if self.status == HTTPStatus.SWITCHING_PROTOCOLS:
            raise ValueError("the proxy has not asked for another protocol")

    def body_length(self, request: Request) -> Length:
        """Return the length of this response's body in bytes, or its framing if the length is not known (RFC
        9112 section 6.3). It is 0 after a HEAD request, and for the statuses 204 and 304.
        """
        if request.method == b"HEAD" or self.status in (204, 304):
            return 0
        return Framing.UNTIL_CLOSE if self.length is None else self.length

    def for_client(self, *, chunked: bool = False, close: bool = False) -> bytes:
        has_length = isinstance(self.length, int) and self.status >= 200 and self.status != 204
        length: Length | None = None
        if chunked:
            length = Framing.CHUNKED
        elif has_length:
            length = self.length
        fields = self.end_to_end() + self._own_fields(length)
        if close:
            fields.append(CLOSE)
        return encode(b"HTTP/1.1 %d %s" % (self.status, self._reason), fields)


def parse_trailers(raw: bytes) -> Fields:
    """Parse the fields after the last chunk, and return those that may be forwarded. Raises ValueError if
    they are invalid.
    """
    return Response(b"HTTP/1.1 200 OK\r\n" + raw).end_to_end()


def encode(line: bytes, fields: Iterable[tuple[bytes, bytes]]) -> bytes:
    return b"\r\n".join((line, *map(b": ".join, fields), b"\r\n"))


def own_response(status: int, field: tuple[bytes, bytes], body: bytes = b"") -> bytes:
    """Return a plain text response of the proxy itself, with `field` as an additional header field, and
    `Connection: close`.
    """
    fields = (field, (b"Content-Type", b"text/plain"), (b"Content-Length", b"%d" % len(body)), CLOSE)
    return encode(f"HTTP/1.1 {status} {HTTPStatus(status).phrase}".encode(), fields) + body
