"""A process that competes for the CPU, for tests whose result must not depend on the machine's load."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator

_SPIN = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass"


@contextlib.contextmanager
def busy_process(*also: int) -> Iterator[None]:
    """Pin this thread, the processes `also` and a busy loop to one CPU, so that they preempt each other."""
    before = {pid: os.sched_getaffinity(pid) for pid in (0, *also)}
    for pid in before:
        os.sched_setaffinity(pid, {min(before[0])})
    with subprocess.Popen([sys.executable, "-I", "-S", "-c", _SPIN, str(os.getpid())]) as process:
        try:
            yield
        finally:
            process.kill()
            for pid, cpus in before.items():
                os.sched_setaffinity(pid, cpus)
