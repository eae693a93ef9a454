"""The fields of /proc/PID/stat agree with what system calls say."""

import os
import shutil
import signal
import subprocess
import sys
import time

import pytest

from juneau.linux import process_stat

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


def ticks_since_boot():
    return int(time.clock_gettime(time.CLOCK_BOOTTIME) * os.sysconf("SC_CLK_TCK"))


@pytest.mark.parametrize("name", [b"plain", b"a) R 1 (b", b"\xff\n"])
def test_a_process_is_read_whatever_its_name(tmp_path, name):
    program = bytes(tmp_path) + b"/" + name
    os.symlink(shutil.which("sh"), program)

    earliest = ticks_since_boot()
    with subprocess.Popen([program, "-c", "kill -STOP $$"]) as child:
        try:
            os.waitid(os.P_PID, child.pid, os.WSTOPPED)
            stat = process_stat.read(child.pid)
        finally:
            child.send_signal(signal.SIGKILL)

    assert (stat.state, stat.parent) == ("T", os.getpid())
    assert earliest <= stat.start_ticks <= ticks_since_boot()
    assert process_stat.read(child.pid) is None


def test_cpu_time_is_user_and_system_time():
    before = os.times()
    cpu_s = process_stat.read(os.getpid()).cpu_s
    after = os.times()

    assert round(before.user + before.system, 3) <= cpu_s <= round(after.user + after.system, 3)
