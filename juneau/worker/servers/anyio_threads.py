"""Gives each VPC its own share of anyio's threads, in which FastAPI and Starlette run synchronous endpoints.

anyio lets 40 calls run at once for the whole event loop, so the slow calls of one VPC would delay all others.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from juneau.sockets.scope import Scope, service_scope

_ANYIO_DEFAULT: Final = 40
_SHARED: Final = 4 * _ANYIO_DEFAULT
"""A VPC may use a quarter of what the others leave of these threads, and always one."""


@dataclass
class _Share:
    limiter: Any
    calls: int = 0

    @property
    def threads(self) -> int:
        return int(min(self.calls, self.limiter.total_tokens))


_shares: Final[dict[Scope, _Share]] = {}
"""Of the VPCs that have a running or waiting call."""


def with_limiter_of_vpc(real: Any) -> Any:
    """Return a replacement for the class method `run_sync_in_worker_thread` of anyio's backend."""

    async def run(backend: Any, /, *args: Any, limiter: Any = None, **options: Any) -> Any:
        scope = service_scope()
        # A program that has chosen a limit may rely on it for all its calls.
        has_own_limit = limiter or backend.current_default_thread_limiter().total_tokens != _ANYIO_DEFAULT
        if has_own_limit or scope is None:
            return await real.__func__(backend, *args, limiter=limiter, **options)

        with _share_of(scope, backend) as share:
            return await real.__func__(backend, *args, limiter=share.limiter, **options)

    return classmethod(run)


@contextmanager
def _share_of(scope: Scope, backend: Any) -> Iterator[_Share]:
    if scope not in _shares:
        _shares[scope] = _Share(backend.create_capacity_limiter(1))
    share = _shares[scope]

    of_others = sum(other.threads for other in _shares.values() if other is not share)
    share.limiter.total_tokens = max(1, (_SHARED - of_others) // 4)

    share.calls += 1
    try:
        yield share
    finally:
        share.calls -= 1
        if not share.calls:
            del _shares[scope]
