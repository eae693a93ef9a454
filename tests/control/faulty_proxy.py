"""A proxy between juneau and the API server. It counts requests and injects faults."""

from __future__ import annotations

import asyncio
import json
import ssl
import time
from collections import defaultdict
from typing import Any, Final, Literal, TypeAlias

from aiohttp import ClientError, ClientSession, ClientTimeout, TCPConnector, web

from e2e.control_plane import ControlPlane

Fault: TypeAlias = Literal["", "killed", "expired", "expired event", "silent", "403", "429", "500", "ends"]
_WINDOW_S: Final = 10.0
_HOP: Final = ("host", "content-length", "transfer-encoding", "connection", "content-encoding")


class FaultyProxy:
    """Use it with `async with`."""

    def __init__(self, plane: ControlPlane) -> None:
        self.fault: Fault = ""
        self.port = 0
        self._plane = plane
        self._calls: defaultdict[str, list[float]] = defaultdict(list)
        """Kind → times of lists and watches."""
        self._transports: dict[Any, web.Request] = {}
        self._watches_of = ""

    async def __aenter__(self) -> FaultyProxy:
        folder = self._plane.folder
        trusted = ssl.create_default_context(cafile=str(folder / "ca.crt"))
        connector = TCPConnector(ssl=trusted, limit=0)
        self._session = ClientSession(
            f"https://127.0.0.1:{self._plane.port}", connector=connector, timeout=ClientTimeout(total=None)
        )
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(folder / "server.crt", folder / "server.key")
        app = web.Application(client_max_size=1 << 24)
        app.router.add_route("*", "/{path:.*}", self._handle)
        self._runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1, access_log=None)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", 0, ssl_context=context).start()
        self.port = self._runner.addresses[0][1]
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._runner.cleanup()
        await self._session.close()

    def disturb(self, fault: Fault, watches_of: str = "") -> None:
        """Begin or end a fault. It also breaks the connections that there are, except if it is silence.

        `watches_of`: the plural of a kind. All other requests are left alone.
        """
        self.fault, self._watches_of = fault, watches_of
        if fault != "silent":
            for transport, request in list(self._transports.items()):
                if self._is_concerned(request) and not transport.is_closing():
                    transport.abort()

    def _is_concerned(self, request: web.Request) -> bool:
        is_watch = "watch" in request.query and request.path.endswith(f"/{self._watches_of}")
        return is_watch or not self._watches_of

    def most_calls(self) -> dict[str, int]:
        """Return the largest number of calls in any 10 s, by kind."""
        return {
            kind: max(sum(start <= t < start + _WINDOW_S for t in times) for start in times)
            for kind, times in self._calls.items()
        }

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        kind = request.path.rpartition("/")[2]
        if request.method == "GET" and ("limit" in request.query or "watch" in request.query):
            self._calls[kind].append(time.monotonic())
        if not self._is_concerned(request):
            return await self._forward(request)
        if self.fault == "silent":
            await asyncio.sleep(3600)
        if self.fault == "killed":
            assert request.transport is not None
            request.transport.abort()
        if self.fault in ("403", "429", "500"):
            headers = {"Retry-After": "1"} if self.fault == "429" else {}
            return _status(int(self.fault), headers)
        if "watch" in request.query and self.fault == "expired":
            return _status(410)
        if "watch" in request.query and self.fault == "expired event":
            return web.json_response({"type": "ERROR", "object": {"code": 410, "reason": "Expired"}})
        if "watch" in request.query and self.fault == "ends":
            return web.Response()
        return await self._forward(request)

    async def _forward(self, request: web.Request) -> web.StreamResponse:
        headers = {key: value for key, value in request.headers.items() if key.lower() not in _HOP}
        body = await request.read()
        transport = request.transport
        self._transports[transport] = request
        try:
            async with self._session.request(
                request.method, request.rel_url, headers=headers, data=body
            ) as answer:
                kept = {key: value for key, value in answer.headers.items() if key.lower() not in _HOP}
                response = web.StreamResponse(status=answer.status, headers=kept)
                await response.prepare(request)
                try:
                    async for chunk in answer.content.iter_any():
                        if self.fault == "silent" and self._is_concerned(request):
                            await asyncio.sleep(3600)
                        await response.write(chunk)
                except ClientError:  # too late for another response
                    if request.transport is not None:
                        request.transport.abort()
                return response
        except ClientError:
            return _status(503)
        finally:
            self._transports.pop(transport, None)


def _status(code: int, headers: dict[str, str] | None = None) -> web.Response:
    text = json.dumps({"kind": "Status", "code": code, "message": f"the proxy answers {code}"})
    return web.Response(status=code, text=text, content_type="application/json", headers=headers)
