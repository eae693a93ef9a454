"""Named network namespaces, as `ip netns` creates them, and the processes inside.

Everything here blocks: call it in a thread, never on the event loop.
"""

from __future__ import annotations

import fcntl
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from juneau.lab.state import NETNS_FOLDER, POD_VARIABLE
from juneau.linux import mounts
from juneau.linux.namespaces import CLONE_NEWNET, unshare
from juneau.node.networking.netns import in_new_thread

FOLDER: Final = NETNS_FOLDER
_MS_SHARED: Final = 1 << 20


def path(name: str) -> Path:
    return FOLDER / name


def create(name: str) -> None:
    """Create a namespace and pin it with a bind mount. Raises FileExistsError if the name is in use."""
    target = path(name)
    FOLDER.mkdir(mode=0o755, parents=True, exist_ok=True)
    with _locked_directory():
        _share_directory()
        target.touch(mode=0o444, exist_ok=False)
        try:
            in_new_thread(lambda: _bind_new(target))
        except BaseException:
            target.unlink()
            raise


def remove(name: str) -> bool:
    """Remove a namespace's name, and return whether it existed. The namespace ends with its last process."""
    target = path(name)
    if not target.exists():
        return False
    with suppress(OSError):  # a plain file: its creator died before the mount
        mounts.umount(str(target))
    target.unlink(missing_ok=True)
    return True


def release_directory() -> None:
    """Unmount the directory of named network namespaces, which `create` has mounted, if it is empty."""
    with suppress(OSError), _locked_directory():  # the directory does not exist or is not a mount point
        if not any(FOLDER.iterdir()):
            mounts.umount(str(FOLDER))


def names(prefix: str) -> list[str]:
    with suppress(FileNotFoundError):
        return sorted(entry.name for entry in FOLDER.iterdir() if entry.name.startswith(prefix))
    return []


def processes(names: Iterable[str], has_mark: Callable[[str], bool] = lambda _: False) -> list[int]:
    """Return the ids of the processes in the named network namespaces, and of those that `has_mark` accepts.

    `has_mark` is called with the value of the environment variable that identifies a process's Pod, or with
    "" if it has none. The calling process is left out.
    """
    wanted = set(filter(None, (_identity(path(name)) for name in names)))
    pids = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit())
    return [
        pid
        for pid in pids
        if pid != os.getpid()
        and (_identity(Path(f"/proc/{pid}/ns/net")) in wanted or has_mark(_mark_of(pid)))
    ]


def _mark_of(pid: int) -> str:
    """Return the process's variable JUNEAU_POD, which identifies its Pod, or "" if it has none."""
    with suppress(OSError):  # the process has exited
        for variable in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
            name, _, value = variable.partition(b"=")
            if name == POD_VARIABLE.encode():
                return value.decode(errors="replace")
    return ""


def end_processes(find: Callable[[], list[int]], *, grace_s: float) -> int:
    """Send SIGTERM to the processes whose ids `find` returns, and wait for them. After `grace_s` seconds,
    send SIGKILL to those that `find` still returns.

    Return how many processes the first call of `find` returned.
    """
    first = find()
    _signal(first, signal.SIGTERM)
    deadline = time.monotonic() + grace_s
    while (left := find()) and time.monotonic() < deadline:
        time.sleep(0.02)
    for _ in range(50):  # a process may fork while /proc is read
        if not left:
            break
        _signal(left, signal.SIGKILL)
        time.sleep(0.02)
        left = find()
    return len(first)


def _signal(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def _identity(file: Path) -> tuple[int, int] | None:
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino


def _bind_new(target: Path) -> None:
    unshare(CLONE_NEWNET)
    mounts.mount("/proc/thread-self/ns/net", str(target), "none", mounts.MS_BIND)


@contextmanager
def _locked_directory() -> Iterator[None]:
    """Hold an flock on /run/netns, so that other labs and `ip netns add` do not mount or unmount that
    directory meanwhile.
    """
    directory = os.open(FOLDER, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)


def _share_directory() -> None:
    """Make /run/netns a shared mount, as `ip netns` does, so that unmounts reach all mount namespaces."""
    try:
        mounts.mount("", str(FOLDER), "none", _MS_SHARED | mounts.MS_REC)
    except OSError:  # not a mount point yet
        mounts.mount(str(FOLDER), str(FOLDER), "none", mounts.MS_BIND | mounts.MS_REC)
        mounts.mount("", str(FOLDER), "none", _MS_SHARED | mounts.MS_REC)
