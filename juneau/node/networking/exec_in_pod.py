"""Enter a Pod's namespaces and run a command there.

The node runs this module as a script (`python -I -S`), because forking a process that has threads is unsafe.
It imports only the standard library and `juneau.linux`, so that commands start in milliseconds.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence

if __name__ == "__main__":  # `-S` leaves out site-packages
    sys.path.append(os.path.dirname(__file__).removesuffix("/juneau/node/networking"))

from juneau.linux.mounts import (
    MS_BIND,
    MS_RDONLY,
    MS_REMOUNT,
    keep_mounts_here,
    make_entry,
    mount,
    shadow,
    umount,
)
from juneau.linux.namespaces import CLONE_NEWNS, CLONE_NEWUTS, set_netns, unshare

CANNOT_RUN = 126
NOT_FOUND = 127
_BESIDE_RESOLV_CONF = ("hosts", "hostname", "nsswitch.conf")
_RESOLVER_DAEMONS = ("/run/nscd", "/run/systemd/resolve", "/run/avahi-daemon")
"""The directories of resolver daemons, which are hidden from a Pod because their Unix sockets work from any
network namespace. glibc asks nscd whatever nsswitch.conf says.
"""


def enter(netns: str, resolv_conf: str, hostname: str, volumes: Sequence[tuple[str, str, bool]] = ()) -> None:
    """Give this process the Pod's network, host name, /sys, resolv.conf and volumes.

    `netns` and `resolv_conf` are paths. The files `hosts`, `hostname` and `nsswitch.conf` beside
    `resolv_conf` replace those of /etc too. If `resolv_conf` is "", the machine's files stay. Each volume is
    a tuple of the source directory or file, its mount point, and whether it is read-only.
    """
    set_netns(netns)
    unshare(CLONE_NEWNS | CLONE_NEWUTS)
    keep_mounts_here()
    socket.sethostname(hostname)
    try:
        umount("/sys")
        mount("sysfs", "/sys", "sysfs", 0)  # /sys/class/net shows the namespace it was mounted from
    except OSError:
        pass  # not permitted in some containers: the command then sees the machine's /sys
    if resolv_conf:
        _isolate_resolver(resolv_conf)
    opened = []
    writable = list[str]()
    for source, _, _ in volumes:  # all first, because a volume at /run or /tmp may hide the others
        if not os.path.exists(source):
            os.makedirs(source, exist_ok=True)  # a directory inside a volume
        opened.append(os.open(source, os.O_PATH | os.O_CLOEXEC))
    for fd, (_, target, read_only) in zip(opened, volumes, strict=True):
        source = f"/proc/self/fd/{fd}"
        target = os.path.realpath(target)
        if not os.path.exists(target):
            _make_mount_point(target, writable, is_file=os.path.isfile(source))
        _mount_volume(source, target, read_only=read_only)
        if not read_only:
            writable.append(target)
        os.close(fd)


def _mount_volume(source: str, target: str, *, read_only: bool) -> None:
    mount(source, target, "none", MS_BIND)

    # A bind mount inherits the flags of its source. Volumes are below /run, which Debian and Ubuntu mount
    # with noexec, but on a cluster a Pod can run programs from its volumes.
    inherited = os.statvfs(target).f_flag
    if read_only or inherited & os.ST_NOEXEC:
        kept = inherited & (os.ST_NOSUID | os.ST_NODEV)  # these two have the same values as flags of mount(2)
        mount(source, target, "none", MS_BIND | MS_REMOUNT | kept | (MS_RDONLY if read_only else 0))


def _isolate_resolver(resolv_conf: str) -> None:
    """Replace the resolver's files in /etc by the Pod's, and hide the machine's resolver daemons.

    /etc is first covered with a tmpfs that has its entries as bind mounts. A mount directly on the machine's
    file would be detached when a DHCP client replaces that file.
    """
    beside = {name: os.path.join(os.path.dirname(resolv_conf), name) for name in _BESIDE_RESOLV_CONF}
    files = {"resolv.conf": resolv_conf} | {name: at for name, at in beside.items() if os.path.exists(at)}
    shadow("/etc", list(files), is_file=True)
    for name, source in files.items():
        mount(source, f"/etc/{name}", "none", MS_BIND)
    for directory in filter(os.path.isdir, _RESOLVER_DAEMONS):
        mount("tmpfs", directory, "tmpfs", MS_RDONLY)


def _make_mount_point(target: str, writable: Sequence[str] = (), *, is_file: bool = False) -> None:
    """Create the mount point `target`, a directory or a file, without changing the machine's file system.

    Inside one of the `writable` volumes it is created directly. Elsewhere its nearest existing parent is
    first covered with a tmpfs that has the same entries, so that only this Pod sees `target`.
    """
    parent = os.path.dirname(target)
    while not os.path.isdir(parent):
        parent = os.path.dirname(parent)
    if any(os.path.commonpath([parent, own]) == own for own in writable):
        make_entry(target, is_file=is_file)
    else:
        shadow(parent, [os.path.relpath(target, parent)], is_file=is_file)


def run(argv: Sequence[str], env: Mapping[str, str]) -> int:
    """Replace this process by the command. If that fails, return the status that a shell would return."""
    for number in (signal.SIGPIPE, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(argv[0], list(argv), dict(env))
    except FileNotFoundError:
        print(f"run {argv[0]}: not found in the Pod's PATH", file=sys.stderr)
        return NOT_FOUND
    except OSError as error:
        print(f"run {argv[0]}: {(error.strerror or str(error)).lower()}", file=sys.stderr)
        return CANNOT_RUN


def main(args: Sequence[str]) -> int:
    """Enter the Pod and run the command. Return an exit status only if that fails.

    `args` has the netns path, the resolv.conf path or "", the host name, the working directory or "", the
    volumes as JSON (see `enter`), and then the command.
    """
    netns, resolv_conf, hostname, cwd, volumes, *argv = args
    try:
        enter(netns, resolv_conf, hostname, json.loads(volumes))
        if cwd:
            if os.path.isabs(cwd) and not os.path.exists(cwd):  # an image would have it
                _make_mount_point(os.path.realpath(cwd))
            os.chdir(cwd)
    except OSError as error:
        what = f"{error.filename}: " if error.filename else ""
        print(f"enter the Pod: {what}{error.strerror or error}", file=sys.stderr)
        return CANNOT_RUN
    return run(argv, os.environ)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
