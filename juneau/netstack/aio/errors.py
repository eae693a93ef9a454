"""The exceptions that asyncio applications expect when a connection ends."""

from __future__ import annotations

import errno
import os

from juneau.netstack.types import CloseReason

_ERRNO = {
    CloseReason.RESET: errno.ECONNRESET,
    CloseReason.REFUSED: errno.ECONNREFUSED,
    CloseReason.TIMEOUT: errno.ETIMEDOUT,
    CloseReason.UNREACHABLE: errno.EHOSTUNREACH,
    CloseReason.ABORTED: errno.ECONNABORTED,
}


def os_error(code: int, what: str = "") -> OSError:
    """Return the exception for an errno value, such as ConnectionResetError for ECONNRESET. `what` names the
    failed operation, and begins the message.
    """
    return OSError(code, f"{what}: {os.strerror(code)}" if what else os.strerror(code))


def close_error(reason: CloseReason, what: str = "") -> OSError | None:
    """Return the exception that `connection_lost` gets for `reason`, or None if the connection ended
    normally.
    """
    if reason is CloseReason.QUOTA:
        return OSError(
            errno.ENOBUFS, "the buffers are full, because too many peers stall or a writer does not drain"
        )
    code = _ERRNO.get(reason)
    return None if code is None else os_error(code, what)
