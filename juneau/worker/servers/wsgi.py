"""Runs a WSGI application (PEP 3333) on uvicorn. Where the PEP leaves a choice, it does as gunicorn does.

tests/servers/test_wsgi.py compares the two.

As under gunicorn, `RAW_URI` has the target as the client sent it, and a failure before the first chunk of the
body gives 500. Request headers with `_` in their name are dropped, because `X_User` could pass for the
`X-User` that a proxy has set: both become `HTTP_X_USER`. JUNEAU_WSGI_HEADER_MAP is gunicorn's `--header-map`,
and the log names it when the first header is dropped.

These things differ from gunicorn:

- Several `Cookie` headers are joined with `; `, not with `,`.
- A chunk of the body may also be a `bytearray`, or an empty `str`.
- The request line and the headers may have 64 KiB together.
- A status has its standard reason phrase, and must be between 200 and 599.
- `environ` has no `wsgi.file_wrapper`, `wsgi.early_hints` or `gunicorn.socket`.
- `RAW_URI` lacks a `?` that nothing follows.
- The body's iterator is closed not only when the client is gone, but also when the response has no room for
  more, as after HEAD.
- If a client ends before its `Content-Length`, reading the body raises ConnectionResetError, and there is no
  response.
"""

from __future__ import annotations

import asyncio
import io
import logging
import os
import re
import sys
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from types import TracebackType
from typing import TYPE_CHECKING, Final, TypeAlias, TypeVar
from urllib.parse import unquote_to_bytes
from wsgiref.types import WSGIApplication

from juneau.services.framework import CannotRun
from juneau.worker.servers.uvicorn_internals.connections import has_client_left
from juneau.worker.servers.vpc_threads import Threads
from juneau.worker.servers.wsgi_output import ClientLeft, Message, Output, Send
from juneau.worker.servers.wsgi_pool import WsgiPool

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

log = logging.getLogger(__name__)

_T = TypeVar("_T")
_Receive: TypeAlias = Callable[[], Awaitable[Message]]
_ExcInfo: TypeAlias = tuple[type[BaseException] | None, BaseException | None, TracebackType | None]

HEADER_MAP: Final = "JUNEAU_WSGI_HEADER_MAP"
"""The name of the environment variable that decides on request headers with `_` in their name, as gunicorn's
`--header-map` does: "drop" (the default) removes them, and "dangerous" passes them on.
"""
_STATUS: Final = re.compile(r"[2-5][0-9][0-9]( [^\r\n]*)?")
_NAME: Final = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_VALUE: Final = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_ORIGIN: Final = re.compile(r"[A-Za-z][-+.A-Za-z0-9]*://[^/]*")
_OF_THE_SERVER: Final = frozenset(
    {"connection", "date", "keep-alive", "proxy-authenticate", "proxy-authorization", "server"}
    | {"te", "trailers", "transfer-encoding", "upgrade"}
)
"""Response headers that are silently dropped if the application sets them: the hop-by-hop headers, and `Date`
and `Server`, which uvicorn sets.
"""


class Wsgi:
    """An ASGI application that runs a WSGI application in threads: those of `pool`, or else its own, which
    are for one VPC. Close it after use.
    """

    def __init__(self, app: WSGIApplication, pool: WsgiPool | None = None) -> None:
        """Wrap the application. Raise CannotRun if JUNEAU_WSGI_HEADER_MAP is set to anything but "drop" or
        "dangerous".
        """
        header_map = os.environ.get(HEADER_MAP, "drop")
        if header_map not in ("drop", "dangerous"):
            raise CannotRun(f"the variable {HEADER_MAP} is {header_map!r}, allowed drop or dangerous")
        self._admits_underscores = header_map == "dangerous"
        self.juneau_wraps = app
        self._threads = Threads() if pool is None else pool

    def close(self) -> None:
        self._threads.close()

    async def __call__(self, scope: Message, receive: _Receive, send: Send) -> None:
        environ = _environ(scope, admits_underscores=self._admits_underscores)
        output = Output(send, partial(has_client_left, receive))
        response = _Response(scope, output)
        has_body = "CONTENT_LENGTH" in environ or "HTTP_TRANSFER_ENCODING" in environ
        environ["wsgi.input"] = io.BufferedReader(_Body(receive, has_body=has_body))

        def call() -> BaseException | None:
            try:
                if not has_client_left(receive):  # it may have left while the request waited for a thread
                    response.send_all(self.juneau_wraps(environ, response.start))
            except BaseException as error:  # noqa: BLE001 (a future cannot hold StopIteration)
                with suppress(Exception):  # the first error is the cause
                    output.flush()
                return error
            return None

        if isinstance(self._threads, WsgiPool):
            error = await self._threads.run(call, response.has_begun)
        else:
            error = await self._threads.run(call)
        if error is not None and not isinstance(error, ClientLeft):
            raise error


def _environ(scope: Message, *, admits_underscores: bool) -> dict[str, object]:
    """Return the WSGI environment for a request, without `wsgi.input`."""
    target = scope["raw_path"].decode("latin-1")
    query = scope["query_string"].decode("latin-1")
    uri = f"{target}?{query}" if query else target
    path, _, query = uri.partition("#")[0].partition("?")
    origin = _ORIGIN.match(path)
    if origin:  # as sent to a proxy
        path = path[origin.end() :]
    script_name = os.environ.get("SCRIPT_NAME", "")
    if not path.startswith(script_name):
        raise ValueError(f"the path {path!r} does not start with the variable SCRIPT_NAME, {script_name!r}")
    server = scope["server"] or ("", 0)
    client = scope["client"] or ("", 0)
    return {
        **_request_headers(scope["headers"], admits_underscores=admits_underscores),
        "REQUEST_METHOD": scope["method"],
        "RAW_URI": uri,
        "SCRIPT_NAME": script_name,
        "PATH_INFO": unquote_to_bytes(path.removeprefix(script_name)).decode("latin-1"),
        "QUERY_STRING": query,
        "SERVER_PROTOCOL": f"HTTP/{scope['http_version']}",
        "SERVER_SOFTWARE": "uvicorn",
        "SERVER_NAME": server[0],
        "SERVER_PORT": str(server[1]),
        "REMOTE_ADDR": client[0],
        "REMOTE_PORT": str(client[1]),
        "wsgi.version": (1, 0),
        "wsgi.url_scheme": scope["scheme"],
        "wsgi.errors": sys.stderr,
        "wsgi.multithread": True,
        "wsgi.multiprocess": True,  # each node has a worker
        "wsgi.run_once": False,
        "wsgi.input_terminated": True,  # without it, Flask takes a chunked request for an empty one
        "asgi.scope": scope,
    }


def _request_headers(headers: Iterable[tuple[bytes, bytes]], *, admits_underscores: bool) -> dict[str, str]:
    values: dict[str, list[str]] = {}
    for name, value in headers:
        if b"_" in name and not admits_underscores:  # `X_User` could pass for the `X-User` of a proxy
            _log_dropped_header()
            continue
        key = name.decode("latin-1").upper().replace("-", "_")
        if name.lower() not in (b"content-type", b"content-length"):
            key = f"HTTP_{key}"
        values.setdefault(key, []).append(value.decode("latin-1"))
    joined = {}
    for key, parts in values.items():
        separator = "; " if key == "HTTP_COOKIE" else ","
        joined[key] = separator.join(parts)
    return joined


@cache
def _log_dropped_header() -> None:
    """Warn that request headers with `_` are dropped. The cache makes this happen once in a process."""
    log.warning("request headers with `_` in their name are dropped (%s=dangerous admits them)", HEADER_MAP)


def _wait(loop: asyncio.AbstractEventLoop, call: Callable[[], Awaitable[_T]]) -> _T:
    """Await `call()` in the event loop, and block until its result is there.

    Call this from another thread.
    """

    async def run() -> _T:
        return await call()

    return asyncio.run_coroutine_threadsafe(run(), loop).result()


class _Body(io.RawIOBase):
    """The body of a request, for the application's thread."""

    def __init__(self, receive: _Receive, *, has_body: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self._receive = receive
        self._unread = memoryview(b"")
        self._has_more = has_body

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer, /) -> int:
        while not self._unread and self._has_more:
            message = _wait(self._loop, self._receive)
            if message["type"] == "http.disconnect":
                raise ClientLeft("the client has not sent its whole request")
            self._unread = memoryview(message["body"])
            self._has_more = message["more_body"]
        into = memoryview(buffer)
        size = min(len(into), len(self._unread))
        into[:size] = self._unread[:size]
        self._unread = self._unread[size:]
        return size


class _Response:
    """The response to one request, whose methods are called in the application's thread.

    The status is sent only with the first chunk of the body, so that an earlier failure gives 500.
    """

    def __init__(self, scope: Message, output: Output) -> None:
        self._output = output
        self._is_head = scope["method"] == "HEAD"
        self._room: int | None = None
        """The number of further bytes that the body may have; more are cut off. It starts at
        `Content-Length`, or at 0 for HEAD, 204 and 304. It is None if there is no limit.
        """
        self._is_started = False
        self._is_complete = False

    def has_begun(self) -> bool:
        return self._is_started

    def start(
        self, status: str, headers: list[tuple[str, str]], exc_info: _ExcInfo | None = None
    ) -> Callable[[bytes], None]:
        """Record the status and the headers, and return `write`. The application gets this method as
        `start_response`.
        """
        if exc_info and exc_info[1] is not None and self._is_started:
            raise exc_info[1].with_traceback(exc_info[2])
        if not exc_info and self._output.start is not None:
            raise RuntimeError("start_response was called twice, without exc_info")
        if not _STATUS.fullmatch(status):
            raise ValueError(f"start_response: the status is {status!r}, allowed '200 …' to '599 …'")
        code = int(status[:3])
        kept = []
        room = None
        for name, value in headers:
            if not (_NAME.fullmatch(name) and _VALUE.fullmatch(value)):
                raise ValueError(f"start_response: the header {name!r} has an invalid name or value")
            if name.lower() == "content-length":
                room = int(value)
                if code == 204:  # RFC 9110, 8.6
                    continue
            if name.lower() not in _OF_THE_SERVER:
                kept.append((name.encode(), value.strip(" \t").encode("latin-1")))
        self._output.start = {"type": "http.response.start", "status": code, "headers": kept}
        self._room = 0 if self._is_head or code in (204, 304) else room
        return self.write

    def write(self, data: object) -> None:
        if not isinstance(data, bytes):
            data = _as_bytes(data)
        if self._room is not None:
            data = data[: self._room]
            self._room -= len(data)
        self._pass_on(data, is_last=False)

    def send_all(self, body: Iterable[bytes]) -> None:
        try:
            for chunk in body:
                is_surplus = self._room == 0 and bool(chunk)
                self.write(chunk)
                if is_surplus:  # an endless body would keep its thread
                    break
            self._pass_on(b"", is_last=True)
        finally:
            if hasattr(body, "close"):
                body.close()

    def _pass_on(self, data: bytes, *, is_last: bool) -> None:
        if self._output.start is None:
            raise RuntimeError("the WSGI application has not called start_response")
        if self._is_complete:
            return
        self._is_started = True
        self._is_complete = is_last or self._room == 0
        self._output.write(data, is_last=self._is_complete)


def _as_bytes(chunk: object) -> bytes:
    if isinstance(chunk, bytearray | memoryview):
        return bytes(chunk)
    if isinstance(chunk, str) and not chunk:  # as in `return [""]`, which is common with 204
        return b""
    raise TypeError(f"a WSGI application's body has {type(chunk).__name__}, allowed bytes")
