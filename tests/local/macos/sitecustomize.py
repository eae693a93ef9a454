"""On PYTHONPATH, this makes a Python on Linux look like one on macOS.

It imitates names and the absence of /proc. The kernel, and so the values of constants, stay Linux's.
WITHOUT_EXTRAS=1 also hides the packages of juneau's extras.
"""

import collections
import ctypes.util  # before the platform changes: Debian lacks its part for macOS
import importlib.util
import os
import platform
import runpy
import select
import socket
import sys
import sysconfig
import time
import types

LINUX_ONLY = {
    socket: """TCP_KEEPIDLE TCP_CORK TCP_QUICKACK TCP_USER_TIMEOUT TCP_INFO TCP_WINDOW_CLAMP TCP_CONGESTION
        TCP_DEFER_ACCEPT TCP_LINGER2 TCP_SYNCNT MSG_MORE MSG_ERRQUEUE MSG_CONFIRM MSG_CMSG_CLOEXEC SO_DOMAIN
        SO_PROTOCOL SO_PRIORITY SO_MARK SO_PEERCRED SO_PASSCRED SOCK_NONBLOCK SOCK_CLOEXEC AF_PACKET
        AF_NETLINK IP_RECVERR IP_TRANSPARENT""",
    select: "POLLRDHUP POLLMSG epoll " + " ".join(name for name in dir(select) if name.startswith("EPOLL")),
    time: "CLOCK_TAI CLOCK_BOOTTIME pthread_getcpuclockid",
    os: """pipe2 eventfd eventfd_read eventfd_write memfd_create pidfd_open getrandom sched_getaffinity splice
        O_PATH unshare setns timerfd_create""",
}
EXTRAS = ("aiohttp", "dnslib", "httptools", "kubernetes", "prometheus_client", "pyroute2", "uvloop")
READ, WRITE, ADD, DELETE = -1, -2, 1, 2
Kevent = collections.namedtuple("Kevent", "ident filter flags", defaults=(READ, ADD))
real = types.SimpleNamespace(select=select.select)  # the test kit does not search objects


class Kqueue:
    """For descriptors of the kernel only, like the real one."""

    def __init__(self):
        self.wanted = {READ: set(), WRITE: set()}

    def control(self, changes, most, timeout=None):
        for ident, kind, flags in changes or ():
            (self.wanted[kind].add if flags == ADD else self.wanted[kind].discard)(ident)
        if not most:
            return []
        readable, writable, _ = real.select(self.wanted[READ], self.wanted[WRITE], [], timeout)
        return [*(Kevent(fd, READ) for fd in readable), *(Kevent(fd, WRITE) for fd in writable)][:most]

    def close(self):
        pass


class Library(ctypes.CDLL):
    def __getitem__(self, name):
        if name in ("adjtimex", "malloc_trim", "mallopt", "prctl", "setns", "unshare"):
            raise AttributeError(name)
        return super().__getitem__(name)


def hide_proc(event, args):
    if event in ("open", "os.listdir", "os.scandir") and str(args[0]).startswith(("/proc", "/sys")):
        raise FileNotFoundError(2, "No such file or directory", args[0])


def hide_system_from_scapy():
    """On macOS, it would call sysctl(3). On an unknown system, it still makes and parses packets."""
    scapy = importlib.util.find_spec("scapy")
    if scapy:
        path = os.path.join(os.path.dirname(scapy.origin), "consts.py")
        sys.modules["scapy.consts"] = types.SimpleNamespace(**runpy.run_path(path) | {"LINUX": False})


sys.modules["bcc"] = None
if os.environ.get("WITHOUT_EXTRAS") == "1":
    sys.modules.update(dict.fromkeys(EXTRAS))
os.environ["HYPOTHESIS_NO_PLUGINS"] = "1"  # that of trio needs a real kqueue
if sys.platform == "linux":
    sysconfig.get_config_vars()  # the name of their module has the platform in it
    hide_system_from_scapy()
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    for module, names in LINUX_ONLY.items():
        for name in names.split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    select.kqueue, select.kevent = Kqueue, Kevent
    select.KQ_FILTER_READ, select.KQ_FILTER_WRITE, select.KQ_EV_ADD, select.KQ_EV_DELETE = (
        READ,
        WRITE,
        ADD,
        DELETE,
    )
    del sys.modules["selectors"]
    sys.modules["_scproxy"] = types.SimpleNamespace(
        _get_proxies=dict, _get_proxy_settings=lambda: {"exclude_simple": False}
    )
    # httpx2 imports truststore, which would load Apple's frameworks.
    sys.modules["truststore._macos"] = types.SimpleNamespace(
        _configure_context=None, _verify_peercerts_impl=None
    )
    ctypes.CDLL, sys.platform, platform.system = Library, "darwin", lambda: "Darwin"
    sys.addaudithook(hide_proc)
