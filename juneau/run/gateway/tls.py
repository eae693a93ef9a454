"""Terminates TLS for a name of --serve, and tells the user if a client refuses the certificate.

If a client checks a pinned key only after the handshake, we cannot see the refusal, and print nothing.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from juneau.model.domain_patterns import parse_name, patterns_matching
from juneau.netstack.aio.tls import TlsTimeouts, ssl_protocol
from juneau.run import Served, say_once

if TYPE_CHECKING:
    from juneau.run.gateway.trust import Trust

_CONTEXTS: Final = 64
_TIMEOUTS: Final = TlsTimeouts(shutdown=3600)
"""The TLS timeouts. That of the shutdown is long, because it includes sending the rest of a reply over a link
that may be slow.
"""
_NO_AGREEMENT: Final = ("NO_SHARED_CIPHER", "NO_SHARED_SIGNATURE_ALGORITHMS", "UNSUPPORTED_PROTOCOL")


class _Context(ssl.SSLContext):
    latest: ssl.SSLObject
    """The SSL object of the newest connection. asyncio exposes it only after a successful handshake."""

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        self.latest = super().wrap_bio(*args, **kwargs)
        return self.latest


class TlsServer:
    def __init__(self, trust: Trust, served: Served, protocols: Sequence[str] = ()) -> None:
        """`protocols` are offered by ALPN, the preferred one first. By default, `served` decides."""
        self._protocols = protocols or (["h2", "http/1.1"] if served.offers_http2 else [])
        self._trust = trust
        self._served = served
        self._context_for = lru_cache(_CONTEXTS)(self._new_context)
        self._names: WeakKeyDictionary[ssl.SSLObject, str] = WeakKeyDictionary()
        """The name to report for each connection between its ClientHello and the end of its handshake: the
        server name (SNI) if the pattern of --serve matches it, and otherwise the pattern.
        """
        self._first = self._new_context("unnamed.invalid" if "*" in served.pattern else served.pattern)
        self._first.sni_callback = self._on_hello

    def wrap(
        self, protocol: asyncio.BaseProtocol, handshake: asyncio.Future[None] | None = None
    ) -> asyncio.BaseProtocol:
        """Return a protocol for an accepted connection that terminates TLS in front of `protocol`. The future
        `handshake` gets the result of the handshake.
        """
        loop = asyncio.get_running_loop()
        handshake = handshake or loop.create_future()
        wrapped = ssl_protocol(loop, protocol, self._first, handshake, _TIMEOUTS, server_side=True)
        handshake.add_done_callback(partial(self._after_handshake, self._first.latest))
        return wrapped

    def _new_context(self, name: str) -> _Context:
        context = _Context(ssl.PROTOCOL_TLS_SERVER)
        self._trust.load_certificate(context, name)
        if self._protocols:
            context.set_alpn_protocols(self._protocols)
        return context

    def _on_hello(self, connection: Any, name: str | None, _: object) -> None:
        """Choose a certificate for exactly the name that the client asks for, if the pattern matches it.

        A wildcard certificate would not do: its wildcard covers one label, but that of --serve covers any
        number.
        """
        self._names[connection] = self._served.pattern
        with suppress(ValueError):
            host = parse_name(name or "")
            if self._served.pattern in patterns_matching(host):
                self._names[connection] = host
                connection.context = self._context_for(host)

    def _after_handshake(self, connection: ssl.SSLObject, handshake: asyncio.Future[None]) -> None:
        """If a handshake has failed after the ClientHello, tell the user, once for each name.

        Any failure counts: some clients send an alert, and others, such as node, only close the connection.
        """
        name = self._names.pop(connection, None)
        if handshake.cancelled():
            return
        error = handshake.exception()
        if error is None:
            return
        reason = getattr(error, "reason", None)
        if reason == "HTTP_REQUEST":
            say_once(f"a client has sent plain HTTP to a TLS port of {self._served.pattern} (use https://)")
        if name is None:
            return
        if reason in _NO_AGREEMENT:
            say_once(
                f"the TLS handshake for {name} failed: {reason} (juneau offers TLS 1.2 and 1.3, with ECDSA)"
            )
        else:
            say_once(f"a client refused the certificate for {name} (let it trust the file $SSL_CERT_FILE)")
