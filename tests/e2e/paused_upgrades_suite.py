"""Ten releases under load, while the workers are paused at random moments. It runs only if it is named:

make e2e CLUSTERS=1 E2E=tests/e2e/paused_upgrades_suite.py
"""

import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from juneau.linux import process_stat
from tests.e2e import loaded_applications
from tests.e2e.loaded_applications import release_under_load
from tests.e2e.phases import Phase

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]
PHASE = Phase.OWN_VALUES

WORKER = b"juneau.worker.process.process"
LONGEST_PAUSE_S = 6

deployed = loaded_applications.deployed


def is_worker_below(pid, first_pid):
    """Return whether `pid` is a worker, and a descendant of the process `first_pid`."""
    with suppress(OSError):
        if WORKER in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0"):
            while pid > 1 and (stat := process_stat.read(pid)):
                pid = stat.parent
                if pid == first_pid:
                    return True
    return False


def send(pidfd, number):
    with suppress(ProcessLookupError):
        signal.pidfd_send_signal(pidfd, number)


@contextmanager
def workers_paused(first_pid):
    """Pause the workers of the node with this first process during the block, and yield their number."""
    count = 0
    with ExitStack() as undo:
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            if not is_worker_below(pid, first_pid):
                continue
            with suppress(ProcessLookupError):
                pidfd = os.pidfd_open(pid)
                undo.callback(os.close, pidfd)
                if is_worker_below(pid, first_pid):  # again, because the pid may have been reused
                    undo.callback(send, pidfd, signal.SIGCONT)
                    send(pidfd, signal.SIGSTOP)
                    count += 1
        yield count


def pause_at_random(first_pid, must_end):
    """Pause a node's workers again and again, until `must_end` is set. Return the seconds of each pause."""
    pauses = []
    while not must_end.wait(random.uniform(1, 8)):
        seconds = random.uniform(0.5, LONGEST_PAUSE_S)
        with workers_paused(first_pid) as count:
            if count and not must_end.wait(seconds):
                pauses.append(round(seconds, 1))
    return pauses


@pytest.mark.parametrize("release", range(2, 12))
def test_a_release_with_paused_workers_fails_no_request(deployed, packages, say, release):
    both_at_once = '{"spec": {"updateStrategy": {"rollingUpdate": {"maxSurge": 2}}}}'
    deployed.kubectl("patch", "daemonset/three", "-n=three", f"--patch={both_at_once}")
    must_end = threading.Event()
    with ThreadPoolExecutor(len(deployed.nodes)) as pool:
        try:
            pausing = [pool.submit(pause_at_random, node.pid, must_end) for node in deployed.nodes]
            release_under_load(packages, say, release)
        finally:
            must_end.set()
            pauses = [each.result() for each in pausing]
            say(f"seconds of the pauses on each node: {pauses}")
    assert all(pauses)
