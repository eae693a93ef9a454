"""The TAP device, to which BPF redirects frames for services. It is only read: `sender` writes the replies.

The device has several queues, and all frames of a Pod use the same one: a Pod that sends faster than we read
overflows only its own queue. Everything here uses ioctls, not netlink, and may be called on the event loop.

Any Pod can send 400,000 frames a second, and so fill a queue. BPF chooses among 32 queues by the Pod's
ifindex, so on a node with more Pods, some share a queue and its losses (`tap.overflow`). A rate limit in BPF
would not do: no rate suits all Pods, because an ordinary upload without offload already sends 75,000 frames a
second.

The kernel would let a second process attach to a TAP with several queues. So the TAP's owner also holds an
interface with a single queue as a lock, which the kernel removes when the process exits.
"""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import sys
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import blake2b
from io import FileIO
from pathlib import Path
from struct import Struct
from typing import Final

from juneau.netstack import tun
from juneau.netstack.wire import vnet
from juneau.packetplane.types import PlaneError, PlaneSettings

READ_BYTES: Final = vnet.HEADER_BYTES + 14 + 65_535
"""The size of the largest frame: a vnet header, an Ethernet header and an IPv4 packet."""

_TUNSETPERSIST = 0x400454CB
_TUNSETVNETHDRSZ = 0x400454D8
_TUNSETOWNER = 0x400454CC
_TUNSETSTEERINGEBPF = 0x800454E0
_SIOCGIFFLAGS = 0x8913
_SIOCSIFFLAGS = 0x8914
_SIOCSIFMTU = 0x8922
_SIOCSIFTXQLEN = 0x8943
_IFF_UP: Final = 0x1
_IFF_MULTI_QUEUE = 0x0100
_IFF_PERSIST = 0x0800
_IFF_TUN_EXCL = 0x8000
_IFREQ: Final = Struct("16sI20x")


class Tap:
    """An open TAP. A persistent device keeps its ifindex when this process exits."""

    def __init__(self, fds: list[int], claimed: int, name: str, *, vnet_header: bool, uso: bool) -> None:
        self.fds = fds
        """The descriptor of each queue. The list is empty after `close`."""
        self.name = name
        self.ifindex = socket.if_nametoindex(name)
        self.vnet_header = vnet_header
        self.uso = uso
        self._claimed = claimed

    @classmethod
    def open(cls, settings: PlaneSettings, *, persistent: bool = True) -> Tap:
        """Create the device, or attach to the one that an earlier process left.

        A device that is not `persistent` must be new, and exists until all its queues are closed. Raises
        PlaneError if the name is invalid or in use, or if the kernel refuses.
        """
        name = settings.tap_name
        if not 0 < len(name.encode()) < tun.IFNAMSIZ:
            raise PlaneError(f"open tap {name!r}: got {len(name)} characters, allowed 1..{tun.IFNAMSIZ - 1}")
        fds: list[int] = []
        claimed = -1
        try:
            claimed = claim_device(name) if persistent else -1
            fds.append(_attach(name, settings.offload, 0 if persistent else _IFF_TUN_EXCL))
            fcntl.ioctl(fds[0], _TUNSETOWNER, 0)  # without an owner, every user could attach and read frames
            uso = _set_offload(fds[0], settings.offload)
            fcntl.ioctl(fds[0], _TUNSETPERSIST, int(persistent))
            _set_up(name, settings)
            while len(fds) < settings.tap_queues:
                fds.append(_attach(name, settings.offload))
            return cls(fds, claimed, name, vnet_header=settings.offload, uso=uso)
        except OSError as err:
            for fd in (*fds, claimed):
                if fd >= 0:
                    os.close(fd)
            raise PlaneError(f"open tap {name}: {err.strerror} ({remedy(err)})") from err

    def set_owner(self, uid: int) -> None:
        fcntl.ioctl(self.fds[0], _TUNSETOWNER, uid)

    def steer(self, program_fd: int) -> None:
        """Let a BPF program select each frame's queue, as long as the device exists. Raises PlaneError."""
        try:
            fcntl.ioctl(self.fds[0], _TUNSETSTEERINGEBPF, program_fd.to_bytes(4, sys.byteorder))
        except OSError as err:
            raise PlaneError(f"steer tap {self.name}: {err.strerror} (needs Linux 4.16)") from err

    def reads(self) -> list[tuple[int, Callable[[], bytes | None]]]:
        """Return, for each queue, its file descriptor and a function that reads one frame into new memory.

        The function returns None if the queue is empty, and raises OSError if the device failed. (`os.read`
        raises in both cases, and an exception costs more than the system call.)
        """
        return ReceivedTap(self.fds).reads()

    def close(self) -> None:
        """Close the queues, and release this process's claim to the name. A persistent device stays; any
        other is removed with its last queue.
        """
        while self.fds:
            os.close(self.fds.pop())
        if self._claimed >= 0:
            os.close(self._claimed)
            self._claimed = -1

    def destroy(self) -> None:
        """Close the queues and remove the device. After `close`, this can no longer remove it."""
        if self.fds:
            fcntl.ioctl(self.fds[0], _TUNSETPERSIST, 0)
        self.close()

    def kernel_drops(self) -> int:
        """Return how many frames the kernel dropped because a queue was full."""
        return kernel_drops(self.name)


class ReceivedTap:
    """The queues of a TAP that another process has opened for this one."""

    name = "of this worker"

    def __init__(self, fds: Sequence[int]) -> None:
        self.fds = list(fds)

    def reads(self) -> list[tuple[int, Callable[[], bytes | None]]]:
        """Return the descriptor of each queue with a function that reads one frame, as `Tap.reads` does."""
        return [(fd, partial(FileIO(fd, closefd=False).read, READ_BYTES)) for fd in self.fds]


def kernel_drops(name: str) -> int:
    return _attribute(name, "statistics/tx_dropped")


def is_persistent(name: str) -> bool:
    return bool(_attribute(name, "tun_flags") & _IFF_PERSIST)


def _attribute(name: str, attribute: str) -> int:
    """Return a number from the device's folder in sysfs, or 0 if the device does not exist."""
    try:
        return int(Path("/sys/class/net", name, attribute).read_text(), 0)
    except OSError:
        return 0


def claim_device(name: str) -> int:
    """Reserve the TAP `name` for this process, until the returned file descriptor is closed.

    The kernel itself would let two processes attach queues to one device. Raises OSError EBUSY if another
    process has reserved the name.
    """
    return claim(f"tap {name}")


def claim(name: str) -> int:
    """Claim a name in this network namespace until the returned file descriptor is closed.

    The claim is an interface that stays down. It has a single queue, so the kernel refuses a second process,
    and only root can make one. Raises OSError; EBUSY if another process has the name.
    """
    ifname = "jn" + blake2b(name.encode(), digest_size=5).hexdigest()
    return tun.open_queue(ifname, tun.IFF_TUN | tun.IFF_NO_PI)


def _attach(name: str, offload: bool, flags: int = 0) -> int:
    flags |= tun.IFF_TAP | tun.IFF_NO_PI | _IFF_MULTI_QUEUE | (tun.IFF_VNET_HDR if offload else 0)
    return tun.open_queue(name, flags)


def remedy(err: OSError) -> str:
    """Return a hint for the error message if a queue cannot be opened."""
    if isinstance(err, FileNotFoundError):
        return "modprobe tun"
    if isinstance(err, PermissionError):
        return "needs root or CAP_NET_ADMIN"
    return "is another juneau using it? choose another tap_name, or stop that one"


def _set_offload(fd: int, offload: bool) -> bool:
    """Enable or disable GSO packets; return whether they include UDP (from Linux 6.2)."""
    if not offload:
        fcntl.ioctl(fd, tun.SET_OFFLOAD, 0)
        return False
    fcntl.ioctl(fd, _TUNSETVNETHDRSZ, vnet.HEADER_BYTES.to_bytes(4, sys.byteorder))
    tcp = tun.F_CSUM | tun.F_TSO4 | tun.F_TSO_ECN
    try:
        fcntl.ioctl(fd, tun.SET_OFFLOAD, tcp | tun.F_USO)
    except OSError as err:
        if err.errno != errno.EINVAL:
            raise
        fcntl.ioctl(fd, tun.SET_OFFLOAD, tcp)
        return False
    return True


def _set_up(name: str, settings: PlaneSettings) -> None:
    # Only BPF may send frames to the TAP: no router solicitations or neighbour discovery of the kernel.
    quiet = Path("/proc/sys/net/ipv6/conf", name, "disable_ipv6")
    if quiet.exists():
        quiet.write_text("1")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        raw = name.encode()
        fcntl.ioctl(control, _SIOCSIFMTU, _IFREQ.pack(raw, settings.mtu))
        fcntl.ioctl(control, _SIOCSIFTXQLEN, _IFREQ.pack(raw, settings.tap_queue_frames))
        _, flags = tun.IFREQ_FLAGS.unpack(fcntl.ioctl(control, _SIOCGIFFLAGS, tun.IFREQ_FLAGS.pack(raw, 0)))
        fcntl.ioctl(control, _SIOCSIFFLAGS, tun.IFREQ_FLAGS.pack(raw, flags | _IFF_UP))
