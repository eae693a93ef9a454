"""Run CPython's own asyncio tests (Debian: libpython3.11-testsuite) on the simulated network.

python -m tests.foreign.cpython [-v] [--why] [MODULE…] [-k SUBSTRING]
"""

from __future__ import annotations

import argparse
import gc
import importlib
import logging
import sys
import unittest
import warnings

from juneau.netstack.aio import Server
from tests.foreign.adapt import Exclusions, Tally, install_asyncio, run_suite

CONNECTING = (
    "test_streams",
    "test_server",
    "test_buffered_proto",
    "test_sslproto",
    "test_ssl",
    "test_sock_lowlevel",
    "test_sendfile",
    "test_events",
)
LOOP = (
    "test_tasks",
    "test_futures",
    "test_locks",
    "test_queues",
    "test_taskgroups",
    "test_timeouts",
    "test_waitfor",
    "test_runners",
    "test_threads",
    "test_pep492",
    "test_context",
)
"""Modules that open no connections, but test the event loop: its order, timers and threads."""

VARIANTS = ("PollEventLoopTests", "SelectEventLoopTests")
"""Classes that repeat the same tests with other selectors. Our loop has none, so they are not run."""

EXCLUDED: Exclusions = [
    (r"test_interrupt_", "sends a KeyboardInterrupt during the test: signals are not simulated"),
    (
        r"pep492.LockTests|FutureTests.test_wrap_future$",
        "run their own loop of mocks, whose time our virtual clock does not advance",
    ),
    (r"unix", "unix sockets are not simulated"),
    (r"_pipe|pipe_|_pty", "pipes and terminals are not simulated"),
    (r"subprocess|new_process", "subprocesses are not simulated"),
    (r"signal_handl", "signals are not simulated: handlers are accepted, but never called"),
    (r"multiple_hosts_ipv[46]", "replaces getaddrinfo and sockets by mocks, with addresses that no host has"),
    (r"reuse_port", "SO_REUSEPORT: two sockets cannot listen on the same port of the stack"),
    (r"test_create_server_sock$", "compares file descriptors, which our servers do not have"),
    (
        r"test_create_datagram_endpoint(_sock)?$",
        "expects UDP transports to be instances of asyncio.Transport, as CPython's own happen to be",
    ),
    (r"prompt_cancellation", "calls the private _stop_serving of selector loops"),
    (r"timeout_rounding", "replaces the private _selector of selector loops"),
    (
        r"force_unsupported_native|prevents_bare_write",
        "tests os.sendfile: our transports support only asyncio's fallback",
    ),
]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("modules", nargs="*", default=[*CONNECTING, *LOOP])
    parser.add_argument("--connecting", action="store_true", help="only the modules that open connections")
    parser.add_argument("-k", dest="only", default="", metavar="SUBSTRING")
    parser.add_argument("-v", action="store_true", help="name each test as it runs")
    parser.add_argument("--why", action="store_true", help="show failures in full, and each exclusion")
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    logging.disable(logging.CRITICAL)
    install_asyncio()
    Server._sockets = property(lambda self: self._endpoints)  # type: ignore[attr-defined]  # test_server reads it
    total = Tally()
    for name in CONNECTING if args.connecting else args.modules:
        module = importlib.import_module(f"test.test_asyncio.{name}")
        suite = unittest.defaultTestLoader.loadTestsFromModule(module)
        gc.freeze()  # the suite collects garbage three times after each test
        tally = run_suite(suite, EXCLUDED, only=args.only, verbose=args.v, leave_out=VARIANTS)
        print(tally.line(name), flush=True)
        total.add(tally)
    print(total.line("cpython asyncio"))
    print(total.details(why=args.why), end="")
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(main())
