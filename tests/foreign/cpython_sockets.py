"""Run CPython's tests of blocking sockets, selectors and servers on the simulated network.

python -m tests.foreign.cpython_sockets [-v] [--why] [MODULE…] [-k SUBSTRING]
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import resource
import sys
import tempfile
import unittest
import warnings
from unittest import mock

from test import support
from test.support import socket_helper

from tests.foreign.adapt import Exclusions, Tally, run_suite

DESCRIPTORS = 2048
"""test_above_fd_setsize opens as many sockets as the process may. It needs more than 1024."""

NO_SIGNALS = "sends a signal to interrupt a call: signals are not simulated"
NO_PROCESSES = "the server forks or starts processes, which have no simulated sockets"
NO_UNIX = "unix sockets are not simulated, apart from socketpair"

EXCLUDED: dict[str, Exclusions] = {
    "test_socket": [
        (
            r"UDPLITE|SCTP|CAN|ISOTP|J1939|RDS|VSOCK|Bluetooth|TIPC|QIPCRTR|CryptoAPI",
            "other protocols than TCP and UDP are not simulated",
        ),
        (r"UnixStream|UnixDomain|AbstractNamespace|SCMRights|SendRecvFds|test_socket_fileno$", NO_UNIX),
        (r"RFC3542Ancillary", "ancillary data is not simulated"),
        (r"Interrupted|[sS]endall_interrupted", NO_SIGNALS),
        (r"testRefCountGetNameInfo", "counts references in C code; a traceback through ours holds more"),
        (r"test_sethostname", "renames the machine"),
    ],
    "test_selectors": [(r"test_select_interrupt", NO_SIGNALS)],
    "test_poll": [(r"test_poll2", "waits for another process, which virtual time cannot")],
    "test_socketserver": [(r"[fF]orking", NO_PROCESSES), (r"Unix", NO_UNIX)],
    "test_httplib": [],
    "test_httpservers": [
        (r"CGIHTTPServerTestCase\.(?!test_url_collapse_path)", NO_PROCESSES),
    ],
}


def load(name: str) -> unittest.TestSuite:
    """test_socketserver asks for the resource "network" on import, although it uses only the loopback."""
    with mock.patch.object(support, "requires"):
        module = importlib.import_module(f"test.{name}")
    return unittest.defaultTestLoader.loadTestsFromModule(module)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("modules", nargs="*", default=list(EXCLUDED))
    parser.add_argument("-k", dest="only", default="", metavar="SUBSTRING")
    parser.add_argument("-v", action="store_true", help="name each test as it runs")
    parser.add_argument("--why", action="store_true", help="show failures in full, and each exclusion")
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    support.use_resources = []  # tests that need the Internet skip themselves
    support.verbose = 0
    most = min(DESCRIPTORS, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    socket_helper.IPV6_ENABLED = True  # it has probed the real kernel
    total = Tally()
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        for name in args.modules:
            tally = run_suite(load(name), EXCLUDED[name], only=args.only, verbose=args.v)
            print(tally.line(name), flush=True)
            total.add(tally)
    print(total.line("cpython sockets"))
    print(total.details(why=args.why), end="")
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(main())
