"""Middleware that gives an application or a TCP handler in a Pod the calling Pod and VPC, as a worker does.

A backend sees a caller only as a source address, and the built-in service `caller-lookup` tells the Pod
behind it. Servers and other middleware replace the client's address with one from a request header, and a
tenant writes those headers. So this module takes the address from the socket where it can. Elsewhere, it
refuses an address that may come from a header.

It runs in the application's image, so it uses only the standard library.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import struct
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, MutableMapping
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import wraps
from http import HTTPStatus
from http.client import HTTPConnection
from ipaddress import IPv4Address, IPv6Address, ip_address
from time import monotonic
from typing import Any, Final, NamedTuple, TypeAlias
from urllib.parse import urlsplit
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from juneau.base.rate_limit import RateLimit
from juneau.model.caller_addresses import LOOKUP, SPACE, is_of_pod
from juneau.model.pod_identity import PodIdentity

__all__ = ["AsgiCallerMiddleware", "WsgiCallerMiddleware", "with_caller"]

log = logging.getLogger(__name__)

_Message: TypeAlias = MutableMapping[str, Any]
_Receive: TypeAlias = Callable[[], Awaitable[_Message]]
_Send: TypeAlias = Callable[[_Message], Awaitable[None]]
_Handler: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Coroutine[Any, Any, None]]

LOOKUP_URL: Final = f"http://{LOOKUP}.juneau"
TIMEOUT_S: Final = 5.0
"""The number of seconds that a whole lookup may take, including the DNS query for the lookup's name."""
CACHE_ENTRIES: Final = 1024
_MAX_ANSWER_BYTES: Final = 2 << 20
"""The most bytes that are read of an answer. It exceeds the largest Pod that Kubernetes stores, so all labels
fit.
"""
_PROXY_HEADERS: Final = frozenset({"forwarded", "x-forwarded-for", "x-real-ip"})

_FAILURE_BODY: Final = b"The caller could not be identified. Try again.\n"
_FAILURE_HEADERS: Final = (
    ("content-type", "text/plain"),
    ("content-length", str(len(_FAILURE_BODY))),
    ("retry-after", "1"),
)


class _Caller(NamedTuple):
    """What the lookup says about an address. All fields are None for an unknown caller."""

    pod: PodIdentity | None = None
    vpc: str | None = None
    storage_key: str | None = None

    def added_to(self, state: _Message) -> _Message:
        """Return a copy, because a server may give all requests the same dictionary. An application that has
        its own "vpc" there keeps it.
        """
        return {**self._asdict(), **state}


class AsgiCallerMiddleware:
    """Sets `scope["state"]["pod"]` of each HTTP request and WebSocket to a `PodIdentity`, and
    `scope["state"]["vpc"]` and `"storage_key"` to the name and the key of its VPC. All are None for an
    unknown caller.

    If the lookup fails, the client gets 503, and `app` is not called. Under a worker, it changes nothing.
    `lookup` is the URL of the caller lookup. The server must run on asyncio.

    The default `lookup` needs the cluster's search domains. If the Pod's `dnsConfig` lacks them, pass
    `http://caller-lookup.juneau.cluster.local`. Answers are cached for 30 s, for up to 1,024 Pods, so labels
    can be that old. The Pod is None if the lookup does not know the caller. A lookup that is over its quota
    counts as failed. The logger `juneau.services.caller_middleware` gets the cause of a failure, at most once
    a second after the first ten.

    Under uvicorn, the client's address is read from the socket, unless an outer middleware has replaced
    `receive`. Without the socket, the Pod is None if the request has `Forwarded`, `X-Forwarded-For` or
    `X-Real-IP`, or if any header contains the client's address. A warning names the header.
    """

    def __init__(self, app: Callable[..., Awaitable[None]], *, lookup: str = LOOKUP_URL) -> None:
        self.juneau_wraps = app
        self._lookup = _Lookup(lookup)

    async def __call__(self, scope: _Message, receive: _Receive, send: _Send) -> None:
        state = scope.get("state", {})
        if scope["type"] in ("http", "websocket") and "pod" not in state:
            try:
                caller = await self._lookup.find_async(self._address(scope, receive))
            except _LookupFailed:
                await _send_failure(scope, receive, send)
                return
            scope["state"] = caller.added_to(state)
        await self.juneau_wraps(scope, receive, send)

    def _address(self, scope: _Message, receive: _Receive) -> IPv4Address | None:
        # ASGI does not expose the socket. uvicorn's `receive` is a method of an object with the transport.
        # The checklist in `worker.servers.uvicorn_internals` names this use.
        transport = getattr(getattr(receive, "__self__", None), "transport", None)
        if transport is not None and hasattr(transport, "get_extra_info"):
            return _caller_address(transport.get_extra_info("peername"))
        headers = ((name.decode("latin-1"), value.decode("latin-1")) for name, value in scope["headers"])
        return _unless_from_header(scope.get("client"), headers, self._lookup.log)


class WsgiCallerMiddleware:
    """Sets `environ["asgi.scope"]["state"]["pod"]` of each request to a `PodIdentity`, and `"vpc"` and
    `"storage_key"` beside it to the name and the key of its VPC. All are None for an unknown caller.

    If the lookup fails, the client gets 503, and `app` is not called. Under a worker, it changes nothing.
    `lookup` is the URL of the caller lookup.

    Under gunicorn, the client's address is read from the socket. Otherwise it behaves as
    `AsgiCallerMiddleware` does.
    """

    def __init__(self, app: WSGIApplication, *, lookup: str = LOOKUP_URL) -> None:
        self.juneau_wraps = app
        self._lookup = _Lookup(lookup)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        scope = environ.get("asgi.scope", {})
        state = scope.get("state", {})
        if "pod" not in state:
            try:
                caller = self._lookup.find(self._address(environ))
            except _LookupFailed:
                start_response("503 Service Unavailable", list(_FAILURE_HEADERS))
                return [] if environ["REQUEST_METHOD"] == "HEAD" else [_FAILURE_BODY]
            environ["asgi.scope"] = {**scope, "state": caller.added_to(state)}
        return self.juneau_wraps(environ, start_response)

    def _address(self, environ: WSGIEnvironment) -> IPv4Address | None:
        sock = environ.get("gunicorn.socket")
        if sock is not None:
            try:
                return _caller_address(sock.getpeername())
            except OSError:  # the client has reset the connection
                return None
        headers = (
            (key.removeprefix("HTTP_").replace("_", "-"), str(value))
            for key, value in environ.items()
            if key.startswith("HTTP_")
        )
        client = (environ.get("REMOTE_ADDR", ""), 0)
        return _unless_from_header(client, headers, self._lookup.log)


def with_caller(handle: _Handler, *, lookup: str = LOOKUP_URL) -> _Handler:
    """Wrap an `async def handle(reader, writer)` for `asyncio.start_server`.

    `writer.get_extra_info("pod")` then returns a `PodIdentity`, and "vpc" and "storage_key" the name and the
    key of its VPC. All are None for an unknown caller. As under a worker, the connection is closed when
    `handle` returns, and reset when it raises. If the lookup fails, it is reset, and `handle` is not called.

    Under a worker, it changes nothing. `lookup` and the cache are those of `AsgiCallerMiddleware`.
    """
    callers = _Lookup(lookup)

    @wraps(handle)
    async def identified(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_under_worker = writer.get_extra_info("vpc") is not None
        if is_under_worker:
            await handle(reader, writer)
            return

        try:
            caller = await callers.find_async(_caller_address(writer.get_extra_info("peername")))
            _add_extra_info(writer, caller.added_to({}))
            await handle(reader, writer)
        except _LookupFailed:
            _reset(writer)
        except BaseException:
            _reset(writer)
            raise
        else:
            writer.close()

    return identified


def _add_extra_info(writer: asyncio.StreamWriter, extra: _Message) -> None:
    """Extend the writer and not its transport: uvloop's is immutable, and `start_tls` replaces it."""

    def get_extra_info(name: str, default: Any = None) -> Any:
        return extra[name] if name in extra else writer.transport.get_extra_info(name, default)

    writer.get_extra_info = get_extra_info  # type: ignore[method-assign]


def _reset(writer: asyncio.StreamWriter) -> None:
    """Send a RST. After the FIN of a plain `abort`, a client would take part of an answer for the whole."""
    if not writer.is_closing():
        no_linger = struct.pack("ii", 1, 0)
        with suppress(OSError):  # the client has reset it already
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
    writer.transport.abort()


async def _send_failure(scope: _Message, receive: _Receive, send: _Send) -> None:
    response = "http.response"
    if scope["type"] == "websocket":
        if (await receive())["type"] != "websocket.connect":
            return
        response = "websocket.http.response"
        if response not in (scope.get("extensions") or {}):
            await send({"type": "websocket.close"})  # the server answers 403
            return
    headers = [(name.encode(), value.encode()) for name, value in _FAILURE_HEADERS]
    await send({"type": f"{response}.start", "status": 503, "headers": headers})
    await send({"type": f"{response}.body", "body": _FAILURE_BODY})


def _caller_address(peer: Any) -> IPv4Address | None:
    """Return the IPv4 host of the socket address `peer` if it is the caller address of one Pod: the source
    address under which a backend sees that Pod. Otherwise return None, as for a Unix socket or an ordinary
    client.
    """
    if not peer or isinstance(peer, str | bytes):  # a Unix socket
        return None
    try:
        host = ip_address(peer[0])
    except ValueError:
        return None
    address = host.ipv4_mapped if isinstance(host, IPv6Address) else host
    if address is None or address not in SPACE or not is_of_pod(address):
        return None
    return address


def _unless_from_header(
    client: Any, headers: Iterable[tuple[str, str]], problems: _Log
) -> IPv4Address | None:
    """Return the host of `client`, the socket address that a server reports, if it is the caller address of
    one Pod. Otherwise return None.

    Also return None, and warn in `problems`, if a header may have set it: if the request has one of
    `_PROXY_HEADERS`, or any header contains the address.
    """
    address = _caller_address(client)
    if address is None:
        return None
    spellings = (str(address), client[0].lower())
    for name, value in headers:
        if name.lower() in _PROXY_HEADERS or any(each in value.lower() for each in spellings):
            problems.write(
                logging.WARNING,
                f"identify caller {address}: the address may come from the header {name[:80]!r}, so `pod` is"
                " None (make this middleware the outermost, on uvicorn or gunicorn)",
            )
            return None
    return address


class _Log:
    """A log that drops lines above a rate, because a tenant can cause a line with each request. Each level
    may write ten lines at once, and then one a second.
    """

    def __init__(self) -> None:
        self._limit = RateLimit(1, burst=10)
        self._lock = threading.Lock()

    def write(self, level: int, line: str) -> None:
        with self._lock:
            is_allowed = self._limit.take(monotonic(), level)
        if is_allowed:
            log.log(level, "%s", line)


class _LookupFailed(Exception):
    """A request to `caller-lookup` has failed: it has neither returned the Pod nor said that the address is
    unknown.
    """


@dataclass(slots=True)
class _Entry:
    """A lookup that is running, or its cached answer."""

    answer: Future[_Caller]
    began: float
    lifetime_s: float


class _Lookup:
    """A client of the caller lookup, with a cache. Threads and event loops may share it.

    Each lookup has its own thread and connection. There is about one in 30 s for each calling Pod, so a pool
    would save little, and without one nothing breaks when a server forks or the node daemon restarts.
    """

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        if parts.scheme != "http" or not parts.hostname or parts.path.strip("/") or parts.query:
            raise ValueError(f"the lookup {url!r} is not a URL of the form http://HOST or http://HOST:PORT")
        self.log = _Log()
        self._url = url
        self._host = parts.hostname
        self._port = parts.port or 80
        self._lock = threading.Lock()
        self._entries: OrderedDict[IPv4Address, _Entry] = OrderedDict()

    def find(self, address: IPv4Address | None) -> _Caller:
        """Return who is behind a caller address. Raises _LookupFailed if `caller-lookup` gives no valid
        answer in time.
        """
        if address is None:
            return _Caller()
        try:
            return self._answer(address).result(TIMEOUT_S)
        except Exception as error:
            raise self._failed(address, error) from error

    async def find_async(self, address: IPv4Address | None) -> _Caller:
        """Like `find`, without blocking the event loop."""
        if address is None:
            return _Caller()
        try:
            answer = self._answer(address)
            if answer.done():
                return answer.result()
            return await asyncio.wait_for(asyncio.wrap_future(answer), TIMEOUT_S)
        except Exception as error:
            raise self._failed(address, error) from error

    def _failed(self, address: IPv4Address, error: Exception) -> _LookupFailed:
        if isinstance(error, TimeoutError):
            cause = f"no answer in {TIMEOUT_S:g} s"
        elif isinstance(error, _LookupFailed):
            cause = str(error)
        else:
            cause = f"{type(error).__name__}: {error}"
        self.log.write(
            logging.ERROR,
            f"look up caller {address} at {self._url}: {cause}; the request is refused"
            " (see docs/reference/services.md#security)",
        )
        return _LookupFailed(cause)

    def _answer(self, address: IPv4Address) -> Future[_Caller]:
        """Return a future for the answer: a cached one, that of a running lookup, or that of a new lookup."""
        with self._lock:
            now = monotonic()
            entry = self._entries.get(address)
            if entry is not None and now < entry.began + entry.lifetime_s:
                return entry.answer
            entry = _Entry(Future(), now, TIMEOUT_S)
            entry.answer.set_running_or_notify_cancel()  # now a cancelled request cannot cancel the others
            threading.Thread(
                target=self._run, args=(address, entry), name="caller-lookup", daemon=True
            ).start()
            self._entries[address] = entry
            self._entries.move_to_end(address)
            self._evict(now)
            return entry.answer

    def _evict(self, now: float) -> None:
        while self._entries:
            oldest = next(iter(self._entries.values()))
            if len(self._entries) <= CACHE_ENTRIES and now < oldest.began + oldest.lifetime_s:
                return
            self._entries.popitem(last=False)

    def _run(self, address: IPv4Address, entry: _Entry) -> None:
        try:
            caller, max_age_s = self._request(address)
        except Exception as error:  # noqa: BLE001 (the waiting requests get it)
            entry.lifetime_s = 0
            entry.answer.set_exception(error)
        else:
            entry.lifetime_s = max_age_s
            entry.answer.set_result(caller)

    def _request(self, address: IPv4Address) -> tuple[_Caller, float]:
        """Ask `caller-lookup` over HTTP. Return the caller, and for how many seconds it may be cached."""
        # Unlike urllib, http.client ignores HTTP_PROXY and follows no redirect.
        with closing(HTTPConnection(self._host, self._port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", f"/v1/callers/{address}", headers={"Connection": "close"})
            with connection.getresponse() as response:
                body = response.read(_MAX_ANSWER_BYTES)
        if response.status == HTTPStatus.FORBIDDEN:
            return _Caller(), 0
        if response.status != HTTPStatus.OK:
            raise _LookupFailed(f"it has answered {response.status} {response.reason[:80]}")
        try:
            return _parse(body, address)
        except (KeyError, TypeError, ValueError) as error:
            raise _LookupFailed(f"its answer is invalid: {type(error).__name__}: {error}") from error


def _parse(body: bytes, address: IPv4Address) -> tuple[_Caller, float]:
    found = json.loads(body)
    if found["address"] != str(address):
        raise ValueError("it is about another address")
    names = [found[key] for key in ("vpc", "namespace", "name", "uid", "serviceAccount", "node")]
    if not all(isinstance(each, str) for each in names):
        raise TypeError("a name is not a string")
    vpc, namespace, name, uid, service_account, node = names
    pod = PodIdentity(namespace, name, uid, service_account, node, dict(found["labels"]))

    storage_key = found.get("storageKey")
    if not storage_key or not isinstance(storage_key, str):  # all tenants would share such a key
        raise TypeError("it has no storage key")
    return _Caller(pod, vpc, storage_key), float(found["maxAge"])
