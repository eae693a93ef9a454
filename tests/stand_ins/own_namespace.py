"""Runs a test's thread in a new network namespace, which has no route out."""

import os
import subprocess
from contextlib import contextmanager

from juneau.linux.libc import checked, libc

CLONE_NEWNET = 0x4000_0000


@contextmanager
def new_namespace():
    """Sockets, devices and processes stay in the namespace in which they were made."""
    before = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        checked(libc.unshare(CLONE_NEWNET))
        sh("ip link set lo up")
        yield
    finally:
        checked(libc.setns(before, CLONE_NEWNET))
        os.close(before)


def sh(command):
    subprocess.run(["sh", "-ec", command], check=True, timeout=60)
