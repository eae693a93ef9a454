"""The class keyword `server_options` of a `VpcService`: which options of uvicorn and aiohttp it can set.

The others would have no effect, because the worker owns the process, the ports and the event loop.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple


class _Values(NamedTuple):
    text: str
    has: Callable[[object], bool]


def _one_of(*names: str) -> _Values:
    return _Values(" or ".join(map(repr, names)), lambda value: value in names)


_BOOL: Final = _Values("a bool", lambda value: isinstance(value, bool))
_TEXT: Final = _Values("text", lambda value: isinstance(value, str))
_COUNT: Final = _Values("an integer above 0", lambda value: type(value) is int and value > 0)
_SECONDS: Final = _Values("seconds", lambda value: isinstance(value, int | float) and 0 <= value < math.inf)
_SECONDS_OR_NONE: Final = _Values("seconds or None", lambda value: value is None or _SECONDS.has(value))

WSGI: Final = {
    "access_log": _BOOL,
    "limit_concurrency": _COUNT,
    "max_header_bytes": _COUNT,
    "server_header": _BOOL,
    "timeout_keep_alive": _SECONDS,
}
ASGI: Final = WSGI | {
    "http": _one_of("auto", "h11", "httptools"),
    "root_path": _TEXT,
    "ws_max_size": _COUNT,
    "ws_per_message_deflate": _BOOL,
    "ws_ping_interval": _SECONDS_OR_NONE,
    "ws_ping_timeout": _SECONDS_OR_NONE,
}
AIOHTTP: Final = {
    "access_log": _BOOL,
    "access_log_format": _TEXT,
    "handler_cancellation": _BOOL,
    "keepalive_timeout": _SECONDS,
    "max_field_size": _COUNT,
    "max_line_size": _COUNT,
}
OF_ANY_SERVER: Final = ASGI | AIOHTTP


def problem(options: object, allowed: Mapping[str, _Values]) -> str:
    """Return why `options` cannot be honoured, or "" if they can."""
    if not isinstance(options, Mapping):
        return f"server_options is {options!r:.80}, allowed a dict"
    for name, value in options.items():
        if name not in allowed:
            return f"server_options: {name!r} is not supported here, allowed {', '.join(sorted(allowed))}"
        if not allowed[name].has(value):
            return f"server_options: {name} is {value!r:.80}, allowed {allowed[name].text}"
    return ""
