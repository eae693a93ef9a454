"""Run CPython's tests of tasks, events and streams as a VPC in which each callback uses up a turn.

python -m tests.foreign.cpython_shared_loop [-v] [--why] [--tests FOLDER] [MODULE…] [-k SUBSTRING]

A turn of exactly 0 would let no waiting callback run. So the turn is one tick of a clock that ticks once
during each callback, and one waiting callback runs in each iteration of the loop.

Each test also runs without `SharedLoop`. It counts as failed if it passes there, but not on the shared loop.
Both times the loops are asyncio's own, because the tests use their private attributes.

Debian has the tests in libpython3.11-testsuite. conda-forge's Pythons lack them, so pass `--tests` the folder
Lib/test of the same version's source.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import importlib
import importlib.util
import itertools
import logging
import signal
import sys
import unittest
import warnings
from collections.abc import Iterator
from typing import Any
from unittest import mock

from juneau.netstack.aio import cpu_account
from juneau.netstack.aio.shared_loop import SharedLoop
from tests.foreign.adapt import Exclusions, Tally, excluded, flatten

MODULES = ("test_tasks", "test_events", "test_streams")
TIMEOUT_S = 10

EXCLUDED: Exclusions = [
    (
        r"test_log_destroyed_pending_task",
        "runs one iteration by the private _run_once, and expects the private _ready to be empty then",
    ),
    (
        r"test_handle_source_traceback",
        "expects a handle's debug traceback to end at the caller, but it has SharedLoop's frame too",
    ),
]


class Vpc:
    """Stands for the account of the running loop. An account belongs to one loop, but a test may make several
    loops, and use the same context in all of them.
    """

    def __init__(self) -> None:
        self.accounts: dict[asyncio.AbstractEventLoop, cpu_account.CpuAccount] = {}

    def __getattr__(self, name: str) -> Any:
        # No loop runs while a test calls `_run_once` itself, or cleans up. It may have closed a second loop.
        loop = asyncio._get_running_loop() or next(
            each for each in reversed(self.accounts) if not each.is_closed()
        )
        return getattr(self.accounts[loop], name)


@contextlib.contextmanager
def as_throttled_vpc() -> Iterator[None]:
    """Make each new loop a shared one, and charge all that the caller schedules to a VPC."""
    vpc = Vpc()
    plain_init = asyncio.BaseEventLoop.__init__

    def shared_init(loop: asyncio.BaseEventLoop) -> None:
        plain_init(loop)
        vpc.accounts[loop] = SharedLoop(loop, itertools.count().__next__).new_account()

    def run_once_with_scripted_time(loop: Any) -> None:
        """A test's script for the time assumes that all tasks that are ready have set their timers."""
        asyncio.BaseEventLoop._run_once(loop)  # type: ignore[attr-defined]
        if not vpc.accounts[loop].waiting:
            while loop._timers:
                loop.advance_time(loop._gen.send(loop._timers.pop(0)))

    token = cpu_account.ACCOUNT.set(vpc)  # type: ignore[arg-type]
    try:
        with (
            mock.patch.object(cpu_account, "TURN_S", 1),
            mock.patch.object(asyncio.BaseEventLoop, "__init__", shared_init),
            mock.patch("test.test_asyncio.utils.TestLoop._run_once", run_once_with_scripted_time),
            mock.patch("test.test_asyncio.test_tasks.GatherTestsBase._run_loop", run_until_idle),
        ):
            yield
    finally:
        cpu_account.ACCOUNT.reset(token)


def run_until_idle(_: unittest.TestCase, loop: Any) -> None:
    """The suite's own helper starts a task for each iteration, which uses up another turn, and so on."""
    while loop._ready:
        loop.stop()
        loop.run_forever()


def run(test: unittest.TestCase) -> unittest.TestResult:
    def expire(*_: object) -> None:
        signal.alarm(TIMEOUT_S)  # the test's cleanup may hang too
        raise SystemExit(f"the test has hung for {TIMEOUT_S} s")  # a loop would only log other exceptions

    result = unittest.TestResult()
    signal.signal(signal.SIGALRM, expire)
    signal.alarm(TIMEOUT_S)
    try:
        unittest.TestSuite([type(test)(test._testMethodName)]).run(result)  # also runs setUpClass
    finally:
        signal.alarm(0)
    return result


def problems(result: unittest.TestResult) -> str:
    return "\n".join(text for _, text in result.errors + result.failures + result.skipped)


def compare(test: unittest.TestCase, tally: Tally) -> None:
    name = test.id()
    plain = run(test)
    if plain.skipped:
        tally.skipped[name] = plain.skipped[0][1]
        return
    if not plain.wasSuccessful():
        last_line = problems(plain).strip().rpartition("\n")[2]
        tally.excluded[name] = f"fails on the plain loop too: {last_line}"
        return

    with as_throttled_vpc():
        shared = run(test)
    if shared.wasSuccessful() and not shared.skipped:
        tally.passed.append(name)
    elif reason := excluded(name, EXCLUDED):
        tally.excluded[name] = reason
    else:
        tally.failed[name] = problems(shared)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("modules", nargs="*", default=MODULES)
    parser.add_argument("--tests", metavar="FOLDER", help="the folder Lib/test of CPython's source")
    parser.add_argument("-k", dest="only", default="", metavar="SUBSTRING")
    parser.add_argument("-v", action="store_true", help="name each test as it runs")
    parser.add_argument("--why", action="store_true", help="show failures in full, and each exclusion")
    args = parser.parse_args()
    if args.tests:
        importlib.import_module("test").__path__ = [args.tests]
    if not importlib.util.find_spec("test.test_asyncio"):
        parser.error("this Python has no test.test_asyncio (install it, or pass --tests)")

    warnings.simplefilter("ignore")
    logging.getLogger().addHandler(logging.NullHandler())  # some tests expect records, so logging stays on
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a script's background job ignores it

    total = Tally()
    for name in args.modules:
        module = importlib.import_module(f"test.test_asyncio.{name}")
        tests = list(flatten(unittest.defaultTestLoader.loadTestsFromModule(module)))
        gc.freeze()  # the suite collects garbage after many tests
        tally = Tally()
        for test in tests:
            if args.only not in test.id():
                continue
            if args.v:
                print(test.id(), file=sys.stderr, flush=True)
            compare(test, tally)
        print(tally.line(name), flush=True)
        total.add(tally)
    print(total.line("cpython on a shared loop"))
    print(total.details(why=args.why), end="")
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(main())
