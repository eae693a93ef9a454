"""`serve --local --add-host`: addresses for names that only a cluster knows."""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

from juneau.sockets.scope import on_lookup


def install(hosts: Sequence[tuple[str, str]]) -> None:
    """Patch `socket.getaddrinfo` permanently, so that it resolves each name in `hosts` to its address."""
    if not hosts:
        return
    addresses = {_normalized(name): address for name, address in hosts}
    look_up = socket.getaddrinfo

    @wraps(look_up)
    def getaddrinfo(host: Any, *args: Any, **kwargs: Any) -> Any:
        address = addresses.get(_normalized(host)) if isinstance(host, str | bytes) else None
        if address:
            return on_lookup(host, look_up(address, *args, **kwargs))  # the scope needs the name
        return look_up(host, *args, **kwargs)

    socket.getaddrinfo = getaddrinfo


def warning_filter(hosts: Sequence[tuple[str, str]]) -> Callable[[logging.LogRecord], bool]:
    """Return a log filter that drops the warning "on a node, a service cannot reach ADDRESS" for `hosts`.

    `hosts` has pairs of a name and an address. On a node, these names resolve to other addresses.
    """
    texts = [f"reach {address} port " for _, address in hosts]
    return lambda record: not any(text in record.getMessage() for text in texts)


def _normalized(name: str | bytes) -> str:
    text = name.decode("latin-1") if isinstance(name, bytes) else name
    return text.lower().removesuffix(".")
