"""Sandboxes a process before it loads services. Workers and the built-in services have a profile each.

Afterwards it is an ordinary user in a file system of its own. It sees no other process.
It keeps the file descriptors that it has.
"""

from __future__ import annotations

import logging
import os
import resource
import shutil
import signal
import tempfile
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from juneau.linux import capabilities, mounts, namespaces, seccomp
from juneau.linux.libc import libc
from juneau.linux.parent_death import signal_at_end
from juneau.services import secret_files
from juneau.supervision import nameservers, state_directories
from juneau.supervision.config import Profile, Sandbox
from juneau.supervision.visible_files import ETC, ON_DISK, SYSTEM, WRITABLE, real_paths, shown
from juneau.worker.process import temporary_disk

log = logging.getLogger(__name__)

_PR_SET_DUMPABLE: Final = 4
_MOUNTED: Final = ("/etc/juneau/tls",)
_PATH_VARIABLES: Final = ("JUNEAU_TLS_DIR", "SSL_CERT_FILE", "SSL_CERT_DIR")
_DEVICES: Final = ("null", "zero", "full", "random", "urandom")
_LINKS: Final = {
    "fd": "/proc/self/fd",
    "stdin": "fd/0",
    "stdout": "fd/1",
    "stderr": "fd/2",
    "ptmx": "pts/ptmx",
}
_TERMINALS: Final = "newinstance,ptmxmode=0666,mode=0600,max=32"
PROCESSES: Final = 512
"""The most processes and threads that a worker may have."""
_IN_MEMORY: Final = "mode=1777,size=64m"
_USER = "service"
_HOME = "/var/tmp"
FILES: Final = 4096
"""The most files that a worker may have open. Its sockets take ports of the node, which has about 28,000."""


def enter(sandbox: Sandbox, profile: Profile) -> None:
    """Confine the current process to the sandbox, for good. Raises OSError."""
    os.umask(0o022)
    cwd = os.getcwd()
    of_package = (*sandbox.sources, *sandbox.readable)
    visible = shown(of_package)
    real_by_given = real_paths(of_package)
    if sandbox.netns is not None:
        namespaces.set_netns(str(sandbox.netns))
    namespaces.unshare(namespaces.CLONE_NEWNS | namespaces.CLONE_NEWIPC)
    mounts.keep_mounts_here()
    _build(sandbox, visible, profile)
    os.chroot(sandbox.place)
    _add_links(real_by_given)  # only now, so that no link on the way leads out of the sandbox
    os.chdir(cwd if os.path.isdir(cwd) else "/")
    os.environ["HOME"] = _HOME
    for name in ("USER", "LOGNAME", "TMPDIR"):  # those of the daemon are wrong here
        os.environ.pop(name, None)
    tempfile.tempdir = None
    _drop_privileges(sandbox.state_user or sandbox.uid, sandbox.uid)
    if profile.has_limits:
        resource.setrlimit(resource.RLIMIT_NPROC, (PROCESSES, PROCESSES))
        restrict()  # only now, as setresuid clears PR_SET_PDEATHSIG
    else:
        seccomp.restrict(profile.bpf_commands)


def restrict() -> None:
    """Apply the part of a worker's sandbox that needs no root: the process ends with its parent, has a limit
    of open files, dumps no core, and cannot change its TAP, for which it would need no capability.

    Memory is limited separately, by the module `memory_limit`.
    """
    signal_at_end(signal.SIGKILL)
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit(),) * 2)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    capabilities.forbid_new_privileges()
    seccomp.restrict()


def file_limit() -> int:
    return min(FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[1])


def _build(sandbox: Sandbox, visible: Collection[Path], profile: Profile) -> None:
    """Build the sandbox's root file system at `sandbox.place`, with the paths `visible` in it. Only the
    temporary directories and the package's state directory can be written.
    """
    root = sandbox.place
    mounts.mount("tmpfs", str(root), "tmpfs", 0, "mode=755,size=1m")
    _mount_temporary(root, sandbox.tmp_bytes if profile.has_limits else 0)
    for link in filter(os.path.islink, SYSTEM):  # /bin is usr/bin today
        os.symlink(os.readlink(link), root / link[1:])
    for path in visible:
        _show(root, path)
    (root / "etc").mkdir(exist_ok=True)
    _add_user(root, sandbox.state_user or sandbox.uid, sandbox.uid)
    for name in ETC:
        if not os.path.lexists(root / "etc" / name):
            _show(root, Path("/etc", name))
    nameservers.COPY.create(root / "etc" / "resolv.conf", is_worker=not profile.reaches_node)
    mounted = [*_MOUNTED, *(part for name in _PATH_VARIABLES for part in os.environ.get(name, "").split(":"))]
    for path in sorted(Path(each).absolute() for each in mounted if each):
        if profile.reaches_node and not os.path.lexists(root / path.relative_to("/")):
            _show(root, path)
    _mount_secrets(sandbox)
    writable = {f"{root}{directory}" for directory in WRITABLE if directory not in visible}
    for target in mounts.mount_points():
        if target.startswith(f"{root}/") and target not in writable:
            mounts.mount("none", target, "none", mounts.MS_BIND | mounts.MS_REMOUNT | mounts.MS_RDONLY)
    if sandbox.state is not None:
        state_directories.prepare(sandbox.state, sandbox.state_user)
        _show(root, sandbox.state, state_directories.INSIDE)
    _add_devices(root)
    (root / "proc").mkdir()
    with suppress(OSError):  # some containers do not permit it; hardly any service needs it
        mounts.mount("proc", str(root / "proc"), "proc", mounts.MS_RDONLY)


def _add_links(real_by_given: Mapping[Path, Path]) -> None:
    """Files are mounted at their real paths. Let a path with a symbolic link, as of a venv, reach them."""
    for given, real in sorted(real_by_given.items()):
        if given.exists() or not real.exists():  # the latter is hidden, such as another package's Secret
            continue
        try:
            given.parent.mkdir(parents=True, exist_ok=True)
            given.symlink_to(real)
        except OSError:  # a read-only directory has the first of several links
            log.warning("services cannot follow the symbolic links of %s (use %s)", given, real)


def _mount_temporary(root: Path, disk_bytes: int) -> None:
    """Mount the writable directories. /tmp and /var/tmp share `disk_bytes` of disk.

    The others are in memory, and so are these two if `disk_bytes` is 0 or the disk cannot be mounted.
    """
    for directory in WRITABLE:
        (root / directory.relative_to("/")).mkdir(parents=True)
    on_disk = _mount_disk(root, disk_bytes) if disk_bytes else ()
    for directory in WRITABLE:
        if directory not in on_disk:
            mounts.mount("tmpfs", f"{root}{directory}", "tmpfs", 0, _IN_MEMORY)


def _mount_disk(root: Path, size: int) -> Collection[Path]:
    """Put /tmp and /var/tmp below `root` on one disk-backed file system of `size` bytes. Return these two
    paths, or () if that fails.
    """
    disk = root / "disk"
    disk.mkdir()
    try:
        temporary_disk.mount(disk, size)
    except OSError as error:
        log.warning("temporary files get 64 MiB of memory instead of %d MiB of disk: %s", size >> 20, error)
        shutil.rmtree(disk)
        return ()
    for number, directory in enumerate(ON_DISK):
        part = disk / str(number)
        part.mkdir()
        part.chmod(0o1777)
        mounts.mount(str(part), f"{root}{directory}", "none", mounts.MS_BIND)
    mounts.umount(str(disk))
    shutil.rmtree(disk)
    return ON_DISK


def _add_user(root: Path, uid: int, gid: int) -> None:
    """Add the user `service` to the sandbox's copies of /etc/passwd and /etc/group, because ssh, getpass and
    others fail for a user without a name. A file that the operator has made visible stays as it is.
    """
    lines = {"passwd": f"{_USER}:x:{uid}:{gid}::{_HOME}:/bin/sh\n", "group": f"{_USER}:x:{gid}:\n"}
    for name, line in lines.items():
        copy = root / "etc" / name
        if os.path.lexists(copy):  # the operator has made the machine's own file visible
            continue
        others = b""
        with suppress(FileNotFoundError):
            others = Path("/etc", name).read_bytes()
        copy.write_bytes(line.encode() + others)


def _add_devices(root: Path) -> None:
    for name in _DEVICES:
        _show(root, Path("/dev", name))
    for name, target in _LINKS.items():
        os.symlink(target, root / "dev" / name)
    (root / "dev/pts").mkdir()
    with suppress(OSError):  # the kernel has no pseudo-terminals
        mounts.mount("devpts", str(root / "dev/pts"), "devpts", 0, _TERMINALS)


def _mount_secrets(sandbox: Sandbox) -> None:
    for directory in sandbox.hidden:
        inside = sandbox.place / directory.relative_to("/")
        if inside.is_dir():
            mounts.mount("tmpfs", str(inside), "tmpfs", 0, "mode=755,size=4k")
    if sandbox.secret is not None:
        _show(sandbox.place, sandbox.secret, secret_files.DIRECTORY)


def _show(root: Path, path: Path, at: Path | None = None) -> None:
    """Bind-mount a file or directory below `root`, if it exists: at the path `at`, or else at its own."""
    if not path.exists():
        return
    target = root / (at or path).relative_to("/")
    target.parent.mkdir(parents=True, exist_ok=True)
    if path.is_dir():
        target.mkdir(exist_ok=True)
    else:
        target.touch()
    mounts.mount(str(path), str(target), "none", mounts.MS_BIND | mounts.MS_REC)


def _drop_privileges(uid: int, gid: int) -> None:
    """Switch to `uid` and `gid`, with the right to read every file in the sandbox, but no other privilege.

    The directory of a service is often unreadable for other users. So the process keeps CAP_DAC_READ_SEARCH.
    That capability would also permit open_by_handle_at, so the seccomp filter refuses that call.
    """
    os.setgroups([])
    os.setresgid(gid, gid, gid)
    capabilities.keep_across_setuid()
    os.setresuid(uid, uid, uid)
    capabilities.keep_only(capabilities.CAP_DAC_READ_SEARCH)
    capabilities.forbid_new_privileges()
    libc.prctl(_PR_SET_DUMPABLE, 1, 0, 0, 0)  # otherwise /proc/self would belong to root
