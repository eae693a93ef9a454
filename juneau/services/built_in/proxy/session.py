"""One connection of a client: requests, one after the other, and perhaps a tunnel at the end."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from typing import Final, TypeAlias

from juneau.services.built_in.proxy import flow_record
from juneau.services.built_in.proxy.buffer_sizing import Buffers
from juneau.services.built_in.proxy.errors import Failure, Reason
from juneau.services.built_in.proxy.message import Framing, Request, Response, Target, own_response
from juneau.services.built_in.proxy.quotas import Client, ProxyQuotas
from juneau.services.built_in.proxy.stream_io import CLIENT, Peer
from juneau.services.built_in.proxy.upstream import Upstream
from juneau.services.framework import VirtualService

log = logging.getLogger(__name__)

KEEP_ALIVE_S: Final = 60.0
"""The number of seconds that a connection waits for the first byte of a request."""
HEADER_S: Final = 10.0
"""The number of seconds from the first byte of a request to the end of its header."""
WATCH_S: Final = 5.0
"""The number of seconds between two checks whether a request is idle, and whether it is still allowed."""
LINGER_S: Final = 5.0
"""The number of seconds that the client gets to close its side after the last response."""

_Work: TypeAlias = Callable[[], Awaitable[None]]


class Session:
    def __init__(
        self,
        service: VirtualService,
        quotas: ProxyQuotas,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self.service = service
        self.quotas = quotas
        self.client_id = Client(writer.get_extra_info("tenant"), writer.get_extra_info("peername")[0])
        self.events = service.events_of(self.client_id.tenant)
        self.buffers = Buffers(quotas.memory, self.client_id, self.events)
        self.client = Peer(CLIENT, reader, writer, self.buffers)
        self.upstream = Upstream(service, quotas, self.client_id, self.buffers)

    async def serve(self) -> None:
        try:
            while await self._has_request() and await Exchange(self).run():
                pass
            self.upstream.close()
            await self._linger()
            await self.client.flush(self.upstream.settings.tunnel_idle_seconds)
        except Failure as failure:
            self.events[failure.reason.event] += 1
            self.client.writer.transport.abort()
        finally:
            self.buffers.release()
            self.upstream.close(reset=True)

    async def _has_request(self) -> bool:
        with suppress(Failure, TimeoutError):
            async with asyncio.timeout(KEEP_ALIVE_S):
                return await self.client.has_request()
        return False

    async def _linger(self) -> None:
        """Close our sending side, and discard what the client still sends until it closes too, for at most
        `LINGER_S` seconds.

        Unread data would cause a reset, which can destroy the response (RFC 9112 section 9.6).
        """
        with suppress(Failure, TimeoutError):
            self.client.send_eof()
            async with asyncio.timeout(LINGER_S):
                while await self.client.read():
                    pass


class Exchange:
    """One request with its response, or one tunnel."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._client = session.client
        self._upstream = session.upstream
        self._server: Peer | None = None
        self._target: Target | None = None
        self._method = b"-"
        self._status = 0
        """The status of the response once it has begun, and 0 before."""
        self._is_uploaded = False
        self._client_stays = False
        self._server_stays = False
        self._began = time.monotonic()
        self._up = 0
        """The number of bytes that this exchange has forwarded to the server, as of the last `_count_bytes`.
        """
        self._down = 0
        """The number of bytes that this exchange has forwarded to the client, as of the last `_count_bytes`.
        """

    async def run(self) -> bool:
        """Serve one request or tunnel. Return whether the client may send another request."""
        self._session.events["proxy.requests"] += 1
        try:
            await self._serve(await self._read_request())
        except Failure as failure:
            self._fail(failure)
            self._report(failure.reason.event.removeprefix("proxy."))
            if flow_record.is_denial(failure):
                self._log_flow(failure, requests=1)
            self._upstream.close(reset=True)
            return False
        except asyncio.CancelledError:
            self._report("stopped")
            raise
        self._report("ok")
        if not self._server_stays:
            self._upstream.close(reset=not self._is_uploaded)
        return self._client_stays

    async def _read_request(self) -> Request:
        self._session.buffers.reserve()
        try:
            async with asyncio.timeout(HEADER_S):
                return await self._client.read_header(Request)
        except TimeoutError:
            raise Failure(Reason.SLOW_REQUEST, f"the header is incomplete after {HEADER_S:.0f} s") from None

    async def _serve(self, request: Request) -> None:
        self._method = request.method
        if request.is_for_proxy:
            self._answer(200 if request.method == b"OPTIONS" else 405, (b"Allow", b"CONNECT, OPTIONS"))
            return
        self._target = request.target()
        server = await self._upstream.connect(self._target)
        self._server = server
        self._log_flow(requests=1)
        watch = partial(self._watch, request)
        if request.is_tunnel:
            await self._tunnel(server, watch)
        else:
            upload = partial(self._upload, request, server)
            await _run([partial(self._download, request, server)], upload, watch)

    async def _tunnel(self, server: Peer, watch: _Work) -> None:
        if self._client.is_gone():
            raise self._client.gone()
        self._session.events["proxy.tunnels"] += 1
        self._status = 200
        self._client.writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
        await _run([partial(_pipe, self._client, server), partial(_pipe, server, self._client)], watch)
        await _run([server.close], watch)
        self._is_uploaded = True

    async def _upload(self, request: Request, server: Peer) -> None:
        try:
            await server.send(request.for_server())
            await self._client.copy(server, request.length or 0, chunked=request.length is Framing.CHUNKED)
            self._is_uploaded = True
        except Failure as failure:
            # A server that has closed may have responded first, which `_download` reads.
            if failure.reason is not Reason.SERVER_GONE:
                raise

    async def _download(self, request: Request, server: Peer) -> None:
        while (response := await server.read_header(Response)).status < 200:
            if request.version == "1.1":
                await self._client.send(response.for_client())
        length = response.body_length(request)
        chunked = isinstance(length, Framing) and request.version == "1.1"
        # The rest of an unfinished upload must not be read as the next request.
        self._client_stays = request.keeps_alive and self._is_uploaded
        self._server_stays = self._client_stays and response.keeps_alive
        self._status = response.status
        await self._client.send(response.for_client(chunked=chunked, close=not self._client_stays))
        await server.copy(self._client, length, chunked=chunked, trailers=request.takes_trailers)

    async def _watch(self, request: Request) -> None:
        """Raise Failure when the exchange is idle, has lost its client, or is no longer allowed."""
        idle_s = 0.0
        while True:
            await asyncio.sleep(WATCH_S)
            idle_s = 0.0 if self._count_bytes() else idle_s + WATCH_S
            if idle_s and self._client.is_gone():
                raise self._client.gone()
            self._upstream.check_again()
            settings = self._upstream.settings
            if idle_s >= (settings.tunnel_idle_seconds if request.is_tunnel else settings.idle_seconds):
                raise Failure(Reason.IDLE, f"no data for {idle_s:.0f} s (see the setting idleSeconds)")

    def _fail(self, failure: Failure) -> None:
        reason = failure.reason
        self._session.events[reason.event] += 1
        if self._status:
            self._client.writer.transport.abort()  # so that a partial response is not taken as complete
        elif reason is Reason.SERVER_GONE and self._upstream.is_reused:
            pass  # as without a proxy, the client decides whether to repeat it (RFC 9112 section 9.3.1)
        else:
            text = f"juneau proxy: {self._target or 'request'}: {failure}\n"
            field = (b"Proxy-Status", f"juneau; error={reason.error_type}".encode())
            self._answer(reason.status, field, b"" if self._method == b"HEAD" else text.encode())

    def _answer(self, status: int, field: tuple[bytes, bytes], body: bytes = b"") -> None:
        if not self._client.writer.is_closing():
            self._status = status
            self._client.writer.write(own_response(status, field, body))

    def _count_bytes(self) -> int:
        """Add the bytes that were forwarded since the last call to the counters and the flow log. Return
        their sum for both directions.
        """
        if self._server is None:
            return 0
        up = self._server.sent
        down = self._client.sent
        self._server.sent = 0
        self._client.sent = 0
        self._up += up
        self._down += down
        self._session.events.update({"proxy.bytes_up": up, "proxy.bytes_down": down})
        if up or down:
            self._log_flow(requests=0, bytes=up, reply_bytes=down)
        return up + down

    def _log_flow(self, denial: Failure | None = None, **counts: int) -> None:
        service = self._session.service
        tenant, client = self._session.client_id
        vpc = service.view.vpc_by_id.get(tenant.vpc_id)
        if vpc and vpc.logs_flows and self._target:
            flow = flow_record.allowed(client, self._target, self._upstream.address)
            admin = self._upstream.admin_rules
            if denial:
                flow = flow_record.denied(flow, denial)
            elif admin and admin.audited:
                flow = flow_record.audited(flow, admin.audited)
            service._juneau_context.flow_reports.add(
                vpc, flow, self._client.writer.get_extra_info("pod"), **counts
            )

    def _report(self, result: str) -> None:
        session = self._session
        self._count_bytes()
        if self._status:
            session.events[f"proxy.status.{self._status // 100}xx"] += 1
        if not self._upstream.settings.access_log:
            return
        if session.quotas.log_lines.take(session.client_id):
            log.info("%s", " ".join(f"{key}={value}" for key, value in self._log_entry(result).items()))
        else:
            session.events["proxy.not_logged"] += 1

    def _log_entry(self, result: str) -> dict[str, object]:
        """Return the fields of this request's line in the access log. The URL's path is left out, because it
        may contain secrets.
        """
        tenant, address = self._session.client_id
        pod = self._session.service.view.pod_at(tenant.vpc_id, IPv4Address(address))
        server_address = self._upstream.address if self._target else None
        return {
            "vpc": self._client.writer.get_extra_info("vpc"),
            "subnet": self._client.writer.get_extra_info("subnet"),
            "pod": f"{pod.namespace}/{pod.name}" if pod else "-",
            "client": address,
            "method": self._method.decode(),
            "target": self._target or "-",
            "address": server_address or "-",
            "status": self._status or "-",
            "result": result,
            "up": self._up,
            "down": self._down,
            "ms": round((time.monotonic() - self._began) * 1000),
        }


async def _pipe(source: Peer, to: Peer) -> None:
    await source.copy(to, Framing.UNTIL_CLOSE)
    to.send_eof()


async def _run(needed: Sequence[_Work], *helpers: _Work) -> None:
    """Run the functions in `needed` and `helpers` concurrently. When all of `needed` have returned, cancel
    the helpers. If any function raises Failure, cancel the others and raise that failure.
    """
    results = asyncio.Queue[tuple[Reason, str, str] | None]()

    async def run(work: _Work) -> None:
        try:
            await work()
        except Failure as failure:
            # Not the exception itself, which would make a reference cycle.
            results.put_nowait((failure.reason, str(failure), failure.rule))
        except asyncio.CancelledError:
            pass  # Since Python 3.12, raising it would make a cycle too: task → exception → traceback → task.
        else:
            if work in needed:
                results.put_nowait(None)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run(work)) for work in (*needed, *helpers)]
        for _ in needed:
            failed = await results.get()
            if failed:
                break
        for task in tasks:
            task.cancel()
    if failed:
        raise Failure(*failed)
