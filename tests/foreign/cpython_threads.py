"""Run CPython's tests of threads, executors, queues and context variables on a simulated host.

python -m tests.foreign.cpython_threads [-v] [--why] [MODULE…] [-k SUBSTRING]
"""

from __future__ import annotations

import argparse
import gc
import importlib
import inspect
import re
import sys
import unittest
import warnings
from collections.abc import Sequence
from typing import Any
from unittest import mock

from test import support
from test.support import import_helper

from tests.foreign.adapt import Exclusions, Tally, flatten, run_suite

OWN_PROCESS = "runs its code in another process or interpreter, which has no simulated network"
STARTS_PROCESS = re.compile(r"assert_python_|subprocess\.|run_in_subinterp|os\.fork|self\._?run_and_join")

EXCLUDED: dict[str, Exclusions] = {
    "test_concurrent_futures": [
        (r"ProcessPool", "tests worker processes: on a host, the jobs of a process pool run in threads"),
    ],
    "test_threading": [
        (r"test_can_interrupt_tight_loops", "busy waits without any call: threads are not preempted"),
        (
            r"test_shutdown_locks",
            "expects Python to join the thread at exit: a simulated thread ends with its network",
        ),
        (r"test_tstate_lock", "holds a private lock of a finished thread to make it appear alive"),
    ],
    "test_threading_local": [],
    "test_context": [(r"HamtTest", "tests a data structure of the interpreter, without threads or contexts")],
    "test_queue": [(r"many_threads_nonblock", "50 threads poll every 10 µs: too slow for a busy machine")],
}


def in_other_processes(suite: unittest.TestSuite) -> Exclusions:
    """Return the tests that would pass without testing the kit."""
    return [
        (re.escape(test.id()) + "$", OWN_PROCESS)
        for test in flatten(suite)
        if STARTS_PROCESS.search(inspect.getsource(getattr(test, test._testMethodName)))
    ]


def load(name: str) -> unittest.TestSuite:
    """test_queue imports private copies of `queue` and of its C module, which would have no shims."""
    import_fresh = import_helper.import_fresh_module

    def import_with_shims(module: str, fresh: Sequence[str] = (), **kwargs: Any) -> Any:
        if "_queue" in fresh:
            return importlib.import_module(module)
        copy = sys.modules[f"copy_of_{module}"] = import_fresh(module, fresh, **kwargs)
        return copy

    with mock.patch.object(import_helper, "import_fresh_module", import_with_shims):
        return unittest.defaultTestLoader.loadTestsFromModule(importlib.import_module(f"test.{name}"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("modules", nargs="*", default=list(EXCLUDED))
    parser.add_argument("-k", dest="only", default="", metavar="SUBSTRING")
    parser.add_argument("-v", action="store_true", help="name each test as it runs")
    parser.add_argument("--why", action="store_true", help="show failures in full, and each exclusion")
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    support.use_resources = []
    support.verbose = 0
    total = Tally()
    for name in args.modules:
        suite = load(name)
        gc.freeze()  # the suites collect garbage often
        tally = run_suite(suite, EXCLUDED[name] + in_other_processes(suite), only=args.only, verbose=args.v)
        print(tally.line(name), flush=True)
        total.add(tally)
    print(total.line("cpython threads"))
    print(total.details(why=args.why), end="")
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(main())
