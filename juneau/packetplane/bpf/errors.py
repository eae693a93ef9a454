"""Errors of bpf(2) and of bpffs, with their likely cause."""

from __future__ import annotations

import errno
import platform
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from juneau.linux.capabilities import missing_privilege
from juneau.packetplane.bpf import kernel_version
from juneau.packetplane.types import PlaneError

_HINTS: Final = {
    errno.ENOMEM: "raise the container's memory limit, against which BPF maps count, or free memory",
    errno.EMFILE: "raise the limit of open files",
    errno.ENFILE: "raise the sysctl fs.file-max",
    errno.EROFS: "mount it read-write",
    errno.ENOSYS: "use a kernel with CONFIG_BPF_SYSCALL, and a runtime that does not filter bpf(2)",
    errno.ENODEV: "use a kernel with CONFIG_BPF_SYSCALL",
}
_STATISTICS: Final = ("processed ", "verification time", "stack depth", "subprog ")
"""The beginnings of the lines with which the verifier's log ends, after its verdict."""


class KernelRejected(PlaneError):
    """The kernel has refused to create a map, or to load a program."""

    def __init__(self, action: str, error: OSError, verifier_log: str = "") -> None:
        lines = [line for line in verifier_log.splitlines() if line and not line.startswith(_STATISTICS)]
        verdict = f": {lines[-1]}" if lines else ""
        self.cause = f"{action}: {error.strerror} on Linux {platform.release()}{verdict}"

        # The verifier has errnos of its own: its EACCES is not about permissions.
        self.remedy = _other_kernel() if lines else hint_for(error) or _other_kernel()
        self.verifier_log = verifier_log
        super().__init__(f"{self.cause} ({self.remedy}){tail(verifier_log)}")


def hint_for(error: OSError) -> str:
    """Return what to try after this error, or "" if its errno does not tell."""
    if error.errno not in (errno.EPERM, errno.EACCES):
        return _HINTS.get(error.errno or 0, "")
    if missing_privilege():
        return "needs root; a container must be privileged"
    return "although this is root: check seccomp, SELinux, AppArmor and user namespaces"


@contextmanager
def failing(action: str) -> Iterator[None]:
    """Turn an OSError in this block into a PlaneError, whose text begins with `action`."""
    try:
        yield
    except OSError as error:
        raise PlaneError(f"{action}: {error.strerror} ({hint_for(error) or 'try: juneau doctor'})") from error


def tail(log: str, lines: int = 30) -> str:
    """Return the last `lines` lines of a log, each indented and after a newline, to append them to the text
    of an error.
    """
    return "".join(f"\n  {line}" for line in log.splitlines()[-lines:])


def _other_kernel() -> str:
    age = kernel_version.too_old()
    if age:
        return f"upgrade the kernel: {age}"
    return "boot a kernel of docs/reference/cluster.md#kernels, or upgrade juneau; please report this"
