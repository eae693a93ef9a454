"""The first process of the node daemon's container."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

PROGRAM = """
import os, signal, sys, time
from juneau.node.process.respawn import continue_in_child
continue_in_child()
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(3))
print(os.getpid(), flush=True)
while True:
    time.sleep(0.05)
"""


@pytest.fixture
def first() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE) as process:
        yield process
        process.kill()


def child(first: subprocess.Popen[bytes]) -> int:
    assert first.stdout is not None
    return int(first.stdout.readline())


def test_a_killed_child_is_replaced_and_the_new_one_gets_sigterm(first: subprocess.Popen[bytes]):
    os.kill(child(first), signal.SIGKILL)
    child(first)
    first.terminate()
    assert first.wait(30) == 0


def test_a_child_that_fails_is_not_replaced(first: subprocess.Popen[bytes]):
    os.kill(child(first), signal.SIGUSR1)
    assert first.wait(30) == 3


def test_after_five_kills_in_a_minute_both_exit(first: subprocess.Popen[bytes]):
    for _ in range(5):
        os.kill(child(first), signal.SIGKILL)
    assert first.wait(30) == 128 + signal.SIGKILL
