"""Gives ASGI applications on uvicorn their caller in `scope["state"]["pod"]`, as they see no transport."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def with_pod_state(factory: Callable[[], Any]) -> Callable[[], Any]:
    """Wrap the protocol factory of uvicorn. Any other is returned unchanged."""
    if getattr(factory, "__module__", "") != "uvicorn.server":
        return factory

    def make() -> Any:
        protocol = factory()
        if hasattr(protocol, "app_state"):  # old versions have no lifespan state
            protocol.app_state = _ConnectionState(protocol)
        return protocol

    return make


class _ConnectionState(dict[str, Any]):
    """The lifespan state for one connection. uvicorn copies it for each request and WebSocket."""

    def __init__(self, protocol: Any) -> None:
        super().__init__(protocol.app_state)
        self._protocol, self._lifespan = protocol, protocol.app_state

    def copy(self) -> dict[str, Any]:
        return {"pod": self._protocol.transport.get_extra_info("pod"), **self._lifespan}
