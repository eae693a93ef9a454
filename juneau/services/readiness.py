"""How the code of a service says that it is not ready, and why. See docs/services/deploy.md#report-readiness.

Pods still reach the service, because they have no other instance to go to. But a new version that is not
ready does not replace one that is.
"""

from __future__ import annotations

import logging
from contextvars import ContextVar
from typing import Final
from weakref import WeakKeyDictionary

from juneau.sockets.scope import Scope, service_scope

log = logging.getLogger(__name__)

LONGEST: Final = 200
"""The most characters that are kept of the reason that a service gives to `set_not_ready`."""


class Readiness:
    """Whether a service is ready; at first it is. Get one from `get_readiness`. Any thread may use it."""

    def __init__(self, what: str) -> None:
        """Create a readiness that is ready. `what` names the service in the log."""
        self._what = what
        self.reason = ""
        """The reason why the service is not ready, or "" if it is ready."""

    def set_not_ready(self, reason: str | BaseException) -> None:
        """Report `reason` to operators until `set_ready` is called. It is cut to one short line.

        The line has at most 200 characters. The log shows each change. `juneau services`, `juneau lab status`
        and the status page show `not ready` and the reason, in JSON as `notReady`. `kubectl juneau audit`
        reports package, node, Subnet and reason. Under another server, such as gunicorn, the call only logs.
        """
        if isinstance(reason, BaseException):
            reason = f"{type(reason).__name__}: {reason}".removesuffix(": ")
        if not isinstance(reason, str):
            raise TypeError(f"set_not_ready: the reason is {reason!r:.100}, allowed text or an exception")
        printable = "".join(each if each.isprintable() else " " for each in reason.strip()[:LONGEST])
        self._set(" ".join(printable.split()) or "it gives no reason")

    def set_ready(self) -> None:
        """Report that the service is ready again, after `set_not_ready`."""
        self._set("")

    def _set(self, reason: str) -> None:
        before = self.reason
        self.reason = reason
        if reason and reason != before:
            log.warning("%s is not ready: %s", self._what, reason)
        elif before and not reason:
            log.info("%s is ready", self._what)


OF_PROCESS: Final = Readiness("the package")
"""The readiness that applies to all third-party services of this process."""
outside_scopes: Final = ContextVar("readiness outside scopes", default=OF_PROCESS)
"""The context variable with the readiness for code that runs outside any service's `start`, `serve` or
handlers, such as an import. The test kit sets one for each node, because its nodes share a process.
"""
_of_scopes: Final[WeakKeyDictionary[Scope, Readiness]] = WeakKeyDictionary()
_observed: Final[WeakKeyDictionary[Scope, Readiness]] = WeakKeyDictionary()
"""What juneau itself has noticed. It is kept apart, so that neither side withdraws the other's reason."""


def get_readiness() -> Readiness:
    """Return the readiness of what the calling code serves on this node.

    In a handler, in `serve`, in the `start` of a `VpcService` and in a program without a class, that is the
    service in one VPC. In a `@shared` method, in the lifespan of a class's `app` and in the `start` of a
    `VirtualService`, it is the service in all VPCs. In other code, such as an import, it is all services of
    the package.

    Tasks inherit the readiness of the code that has started them, but a constructor or a `threading.Thread`
    gets that of the package. You may keep the result. The readiness of a VPC is reset when the service starts
    again there, that of `start` when it is called again, and that of the package when the worker restarts.
    """
    scope = service_scope()
    if scope is not None and scope in _of_scopes:
        return _of_scopes[scope]
    return outside_scopes.get()


def renew(scope: Scope, what: str) -> None:
    """Give the code in `scope` (one service in one VPC, or its `start`) a new readiness, so that what an
    earlier run of it reports no longer counts. `what` names the service in the log.
    """
    _of_scopes[scope] = Readiness(what)


def set_observed(scope: object, reason: str) -> None:
    """Report that juneau finds the service in `scope` not ready, or with "" that it no longer does."""
    if isinstance(scope, Scope) and scope in _of_scopes:
        _observed.setdefault(scope, Readiness(_of_scopes[scope]._what))._set(reason)


def reason_of(scope: Scope | None) -> str:
    if scope is None or scope not in _of_scopes:
        return ""
    both = _of_scopes[scope], _observed.get(scope)
    return "; ".join(each.reason for each in both if each and each.reason)
