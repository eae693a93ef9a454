"""One typed way to the calling Pod. Each server keeps it in another place, and as `Any`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from juneau.model.pod_identity import PodIdentity
from juneau.services.udp_handler_runner import PacketRequest


def pod_of(request: object) -> PodIdentity | None:
    """Return the calling Pod, or None if it is unknown.

    `request` is a TCP handler's writer, a UDP handler's request, an ASGI scope, a WSGI environment, or a
    request of FastAPI, Starlette, Django, Flask, Quart, Falcon or aiohttp. Anything else raises TypeError.
    """
    pod: PodIdentity | None
    if isinstance(request, PacketRequest):
        pod = request.pod
    elif hasattr(request, "get_extra_info"):
        pod = request.get_extra_info("pod")
    else:
        pod = _asgi_scope_of(request).get("state", {}).get("pod")
    return pod


def _asgi_scope_of(request: object) -> Mapping[str, Any]:
    attributes = [getattr(request, name, None) for name in ("scope", "environ", "env")]
    for candidate in (*attributes, request):
        if isinstance(candidate, Mapping):
            scope: Mapping[str, Any] = candidate.get("asgi.scope", candidate)
            return scope
    raise TypeError(f"pod_of: got {type(request).__name__}, allowed a request or a handler's writer")
