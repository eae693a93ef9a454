"""TLS from Pods and to sinks (RFC 5425). Private keys are files of the node; settings only name them."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

DIRECTORY: Final = "/etc/juneau/tls"
"""The directory with a subdirectory for each certificate, which has the files `tls.crt` and `tls.key` of a
Kubernetes Secret. The environment variable JUNEAU_TLS_DIR overrides it.
"""
_RECORD_BYTES: Final = 2**14


class NoCertificate(OSError):
    def __init__(self, directory: Path, error: OSError) -> None:
        super().__init__(f"read certificate {directory}: {error.strerror} (put tls.crt and tls.key there)")


def server_context(certificate: str) -> ssl.SSLContext:
    """Return a server's TLS context with the node's certificate of this name. Raises NoCertificate if its
    files cannot be read.
    """
    return _server_context(*_find(certificate))


def client_context(authorities: str, certificate: str) -> ssl.SSLContext:
    """Return a TLS context for connecting to a sink. Raises NoCertificate if the client certificate's files
    cannot be read.

    `authorities` is PEM text, or "" for the system's CAs. `certificate` names a client certificate, or is ""
    for none. Call this in a thread, because reading the system's CAs takes long.
    """
    if not certificate:
        return _client_context(authorities, None, 0)
    directory, version = _find(certificate)
    return _client_context(authorities, directory, version)


def _find(certificate: str) -> tuple[Path, int]:
    """Return the directory of the certificate of this name, and the modification time of its `tls.crt`, which
    shows a renewal. Raises NoCertificate if that file is missing.
    """
    directory = Path(os.environ.get("JUNEAU_TLS_DIR", DIRECTORY), certificate)
    try:
        return directory, (directory / "tls.crt").stat().st_mtime_ns
    except OSError as error:
        raise NoCertificate(directory, error) from None


@lru_cache
def _server_context(directory: Path, version: int) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0  # clients never read; closing with unread data would reset the connection
    return _with_certificate(context, directory)


@lru_cache
def _client_context(authorities: str, directory: Path | None, version: int) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=authorities or None)
    return _with_certificate(context, directory) if directory else context


def _with_certificate(context: ssl.SSLContext, directory: Path) -> ssl.SSLContext:
    try:
        # With None, OpenSSL would prompt for the password of an encrypted key.
        context.load_cert_chain(directory / "tls.crt", directory / "tls.key", password="")
    except OSError as error:
        raise NoCertificate(directory, error) from None
    return context


class Decrypter:
    """The server's side of a connection on which only the client sends data.

    asyncio's TLS decrypts whenever packets arrive. This one does so only when called, so rate limits apply to
    it.
    """

    def __init__(self, context: ssl.SSLContext, write: Callable[[bytes], None]) -> None:
        self.has_ended = False
        self._write = write
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)

    def decrypt(self, data: bytes) -> bytes:
        """Feed `data`, the next bytes from the client, to TLS. Return the plain text that is now available,
        and send any handshake messages or alerts to the client. Raises SSLError if the handshake fails or
        `data` is invalid.
        """
        self._incoming.write(data)
        parts = []
        try:
            with suppress(ssl.SSLWantReadError):
                while part := self._tls.read(_RECORD_BYTES):
                    parts.append(part)
                self.has_ended = True
                self._tls.unwrap()
        finally:
            if self._outgoing.pending:
                self._write(self._outgoing.read())
        return b"".join(parts)
