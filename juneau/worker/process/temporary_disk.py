"""A file system for a worker's temporary files. It has a size, and takes the node's disk, not memory.

It is ext4 on a loop device, in a sparse file without a name. So a full one gives ENOSPC, also for files that
have no name themselves, and nothing remains when the worker's mount namespace ends.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import stat
import struct
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from juneau.linux import mounts

_PLACES: Final = (Path("/var/lib/juneau"), Path("/var/tmp"))
"""The directories that may hold the sparse file. The first writable one is used. In the chart's Pods,
/var/lib/juneau is on the node's disk.
"""
_MKFS: Final = ("-q", "-F", "-t", "ext4", "-b", "4096", "-m", "0", "-O", "^has_journal,^resize_inode")
_OPTIONS: Final = "discard,noinit_itable,nobarrier"
"""The mount options. `discard` returns the blocks of deleted files to the node."""
_MS_NOSUID_NODEV: Final = 2 | 4

# linux/loop.h
_GET_FREE = 0x4C82
_CONFIGURE = 0x4C0A
_MAJOR: Final = 7
_AUTOCLEAR = 4
_DIRECT_IO = 16
_CONFIG: Final = struct.Struct("=II52xI240x")
"""struct loop_config: the file's descriptor, the block size, and `lo_flags`."""
_ATTEMPTS: Final = 100


def mount(target: Path, size: int) -> None:
    """Mount an empty file system of `size` bytes. `target` is an empty directory. Raises OSError."""
    place = next((each for each in _PLACES if os.access(each, os.W_OK)), _PLACES[-1])
    with ExitStack() as files:
        image = files.enter_context(tempfile.TemporaryFile(dir=place)).fileno()
        os.ftruncate(image, size)
        _format(image)
        device = target / "loop"
        files.callback(os.close, _attach(image, device))
        mounts.mount(str(device), str(target), "ext4", _MS_NOSUID_NODEV, _OPTIONS)


def _format(image: int) -> None:
    program = shutil.which("mke2fs", path=f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin")
    if program is None:
        raise OSError(errno.ENOENT, "mke2fs is not installed (it is in the package e2fsprogs)")
    command = [program, *_MKFS, "-E", "lazy_itable_init=1", f"/dev/fd/{image}"]
    done = subprocess.run(command, pass_fds=(image,), capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(errno.EIO, f"mke2fs: {done.stderr.strip()}")


def _attach(image: int, device: Path) -> int:
    """Attach the file with the descriptor `image` to a free loop device, and return an open descriptor of the
    device. Raises OSError.

    The device node is created at `device`, because a container's /dev lacks devices that are newer than the
    container.
    """
    with open("/dev/loop-control", "rb") as control:
        for _ in range(_ATTEMPTS):
            number = fcntl.ioctl(control, _GET_FREE)
            device.unlink(missing_ok=True)
            os.mknod(device, stat.S_IFBLK | 0o600, _device_number(number))
            loop = os.open(device, os.O_RDWR | os.O_CLOEXEC)
            try:
                fcntl.ioctl(loop, _CONFIGURE, _CONFIG.pack(image, 4096, _AUTOCLEAR | _DIRECT_IO))
            except OSError as error:
                os.close(loop)
                if error.errno != errno.EBUSY:  # else another process has just taken it
                    raise
            else:
                return loop
    raise OSError(errno.EBUSY, "no loop device is free")


def _device_number(number: int) -> int:
    """Return the `dev_t` of /dev/loopNUMBER. Its minor may differ from `number`, because with the kernel
    parameter `max_part`, each loop device has several minors.
    """
    try:
        major, minor = Path(f"/sys/block/loop{number}/dev").read_text().split(":")
    except FileNotFoundError:
        return os.makedev(_MAJOR, number)
    return os.makedev(int(major), int(minor))
