"""ASGI applications, such as those of FastAPI, Starlette and Django, as services. uvicorn runs them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from juneau.model.cluster import Vpc
from juneau.services.framework import FunctionService

PORT: Final = 8000
"""That of uvicorn."""
_GRACE_S: Final = 2
"""Grace period for open requests when a service stops."""


class AsgiService(FunctionService):
    """An ASGI application. Each VPC has its own lifespan of it."""

    def __init__(self, app: Callable[..., Any], *, name: str, port: int = PORT, offset: int) -> None:
        super().__init__(app, name=name, offset=offset)
        self._app, self._port = app, port

    async def serve(self, vpc: Vpc) -> None:
        import uvicorn

        class Server(uvicorn.Server):
            @contextmanager
            def capture_signals(self) -> Iterator[None]:
                yield  # the node decides when a service stops

        options: dict[str, Any] = {"log_config": None, "timeout_graceful_shutdown": _GRACE_S}
        server = Server(uvicorn.Config(self._app, host="0.0.0.0", port=self._port, **options))

        async def run() -> None:
            with suppress(SystemExit):  # the application has failed to start
                await server.serve()

        serving = asyncio.ensure_future(run())
        try:
            await asyncio.shield(serving)
        except asyncio.CancelledError:
            server.should_exit = True
            await serving
            raise
        if not server.started:
            raise RuntimeError("the application failed to start (see the lines above)")
