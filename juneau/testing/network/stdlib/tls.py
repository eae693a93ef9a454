"""TLS on simulated sockets, for `SSLContext.wrap_socket`.

`ssl.SSLSocket` is CPython's own. Only its connection to OpenSSL, which needs a kernel socket, is replaced.
Also for asyncio, an error about a certificate's dates is explained, because OpenSSL reads the real clock.
"""

from __future__ import annotations

import contextlib
import ssl
import weakref
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar

from juneau.base.attribute_patch import AttributePatch, bound
from juneau.sockets.kernel.base_socket import SocketFile
from juneau.sockets.kernel.file import READABLE, WRITABLE
from juneau.sockets.receiving import DONTWAIT, readable
from juneau.testing.network.patching.shims import THIS_THREAD
from juneau.testing.network.stdlib import clocks
from juneau.testing.network.stdlib.sockets import SimSocket

T = TypeVar("T")

HEADER: Final = 5
"""The size of a TLS record's header, in bytes. The last two bytes are the record's length."""
RECORD: Final = 16 * 1024
"""The largest plaintext of one record, in bytes."""
_INCOMPLETE: Final = "The operation did not complete (%s)"
_DATE_ERRORS: Final = 9, 10
"""OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED."""


class TlsOnSocket:
    """Replaces `_ssl._SSLSocket`. OpenSSL works in memory, and this class sends and receives its records."""

    def __init__(self, context: Any, sock: SimSocket, *args: Any, **kwargs: Any) -> None:
        self._sock = weakref.ref(sock)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context._wrap_bio(self._incoming, self._outgoing, *args, **kwargs)
        self._unsent = b""
        self._written = 0
        """The number of bytes of the current `write` that are already encrypted. If the call is interrupted,
        the program repeats it with the same data, and it resumes at this offset.
        """
        self._header = b""
        """The bytes that have arrived of the next record's header."""
        self._missing = 0
        """The number of bytes that are still missing of the record whose header has arrived."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tls, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_"):
            super().__setattr__(name, value)
        else:
            setattr(self._tls, name, value)

    def do_handshake(self) -> None:
        self._perform("handshake", self._tls.do_handshake)

    def read(self, *args: Any) -> Any:
        return self._perform("read", self._tls.read, *args)

    def write(self, data: Any) -> int:
        with readable(data) as view:
            deadline = self._socket().deadline()
            self._flush("write", deadline)
            while self._written < len(view):
                with view[self._written : self._written + RECORD] as piece:
                    self._written += self._perform("write", self._tls.write, piece, flush=False)
                self._flush("write", deadline)
            self._written = 0
            return len(view)

    def shutdown(self) -> SimSocket:
        self._perform("shutdown", self._tls.shutdown)
        return self._socket()

    def _socket(self) -> SimSocket:
        sock = self._sock()
        assert sock is not None  # it owns this object
        return sock

    def _perform(self, what: str, call: Callable[..., T], *args: Any, flush: bool = True) -> T:
        """Return the result of `call(*args)`, an operation of OpenSSL. Send and receive records, and repeat
        the call, until it is complete.

        `what` names the operation, such as "read". Without `flush`, the records of the final, successful call
        are not sent yet.
        """
        deadline = self._socket().deadline()
        while True:
            try:
                result = call(*args)
            except ssl.SSLWantReadError:
                # A read does not wait for another thread's write.
                if self._outgoing.pending or what != "read":
                    self._flush(what, deadline)
                self._fill(what, deadline)
            except ssl.SSLError as error:
                _explain_dates(error)
                with contextlib.suppress(OSError):
                    self._flush(what, deadline)  # the alert
                raise
            else:
                if flush and (self._outgoing.pending or what != "read"):
                    self._flush(what, deadline)
                return result

    def _flush(self, what: str, deadline: float | None) -> None:
        def send(file: SocketFile) -> None:
            sent = file.send(memoryview(self._unsent), DONTWAIT)
            self._unsent = self._unsent[sent:]

        self._unsent += self._outgoing.read()
        while self._unsent:
            self._transfer(what, WRITABLE, send, deadline)

    def _fill(self, what: str, deadline: float | None) -> None:
        """Receive no more than the rest of the current TLS record, and pass it to OpenSSL. As with real
        OpenSSL, the next record stays in the socket, where `select` must see it.
        """

        def receive(file: SocketFile) -> None:
            data = file.receive(self._missing or HEADER - len(self._header), DONTWAIT).data
            if not data:
                self._incoming.write_eof()
                return
            self._incoming.write(data)
            if self._missing:
                self._missing -= len(data)
                return
            self._header += data
            if len(self._header) >= HEADER:
                self._missing = int.from_bytes(self._header[-2:], "big")
                self._header = b""

        self._transfer(what, READABLE, receive, deadline)

    def _transfer(
        self, what: str, events: int, call: Callable[[SocketFile], None], deadline: float | None
    ) -> None:
        """Call `call` with the socket's file, to send or receive without blocking. If that would block, wait
        for `events` instead, so that the caller can retry.

        Raise SSLWantReadError or SSLWantWriteError instead if the socket is non-blocking, and TimeoutError at
        `deadline`. `what` names the operation in messages. `call` itself must not block, because two threads
        may share the socket.
        """
        sock = self._socket()
        file = sock.open_file()
        try:
            file.call(lambda: call(file))
        except BlockingIOError:
            if sock.timeout == 0 and events == READABLE:
                raise ssl.SSLWantReadError(ssl.SSL_ERROR_WANT_READ, _INCOMPLETE % "read") from None
            if sock.timeout == 0:
                raise ssl.SSLWantWriteError(ssl.SSL_ERROR_WANT_WRITE, _INCOMPLETE % "write") from None
            if not file.call(lambda: file.wait(lambda: file.events() & events, deadline, f"TLS {what}")):
                raise TimeoutError(f"The {what} operation timed out") from None


def _explain_dates(error: ssl.SSLError) -> None:
    """If a certificate's dates have caused `error` on a host, add the virtual date and the remedy to it.

    They go into the message, because clients such as httpx copy only that into their own exception.
    """
    simulation = THIS_THREAD.simulation
    if simulation is None or getattr(error, "verify_code", None) not in _DATE_ERRORS:
        return

    note = (
        "OpenSSL checks certificates against the real clock, and the host's virtual date is"
        f" {clocks.virtual_date(simulation):%Y-%m-%d %H:%M:%S} UTC (make the certificate outside the network,"
        " as in a plain fixture; or set the fixture juneau_date, or Network(date=…), to datetime.now(UTC))"
    )
    simulation.certificate_note = f"A host has refused a certificate for its dates. {note}"
    if note not in str(error):
        error.strerror = f"{error.strerror}; {note}"
        error.args = error.errno, error.strerror


def _explaining_dates(real: Any) -> Callable[..., Any]:
    @wraps(real)
    def do_handshake(tls: ssl.SSLObject) -> Any:
        try:
            return bound(real, tls)()
        except ssl.SSLCertVerificationError as error:
            _explain_dates(error)
            raise

    return do_handshake


def _wrapping_simulated(real: Any) -> Callable[..., Any]:
    def wrap_socket(context: ssl.SSLContext, sock: object, *args: Any, **kwargs: Any) -> Any:
        if isinstance(sock, SimSocket):
            return TlsOnSocket(context, sock, *args, **kwargs)
        return bound(real, context)(sock, *args, **kwargs)

    return wrap_socket


PATCHES: Final = (
    AttributePatch(ssl.SSLContext, "_wrap_socket", _wrapping_simulated),
    AttributePatch(ssl.SSLObject, "do_handshake", _explaining_dates),
)
