"""Run the network tests of aiohttp, uvicorn, asyncssh, aioftp and anyio on the kernel, and inside `through`.

    python -m tests.foreign.through_suites [--why] [-k EXPRESSION] [--on NETWORK] [NAME…]

Each run has a network namespace of its own, without a route out. pip downloads each package once, as for
`libraries`. It fails if a test passes only on the kernel and has no reason below, or if the kernel has
counted a connection while the stack was in use.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from tests.foreign.adapt import excluded
from tests.foreign.libraries import HERE, PATIENCE, fetch
from tests.foreign.suites import Suite

SET_UP = """
ip link set lo up
ip address add 192.0.2.1 dev lo
ip address add 2001:db8::1 dev lo
hosts=$(mktemp)
printf '127.0.0.1 localhost\\n::1 localhost\\n' >"$hosts"
mount --bind "$hosts" /etc/hosts
mount --bind /dev/null /etc/resolv.conf
rm "$hosts"
exec "$@"
"""
"""In a run, `localhost` has both families, also with AI_ADDRCONFIG, and other lookups fail at once."""


@dataclass
class ThroughSuite(Suite):
    """`exclusions` are the reasons of the tests that may fail on the stack. They run all the same."""

    networks: tuple[str, ...] = ("stack",)
    """See `through_plugin`."""
    options: tuple[str, ...] = ()
    least_share: float = 1.0
    """Of the tests that pass on the kernel."""


SUITES = {
    suite.name: suite
    for suite in (
        ThroughSuite(
            name="aiohttp",
            version="3.14.5",
            tests="tests/test_web_functional.py tests/test_client_functional.py"
            " tests/test_web_websocket_functional.py tests/test_client_ws_functional.py"
            " tests/test_web_sendfile_functional.py tests/test_web_server.py",
            needs=("pytest-mock", "trustme", "blockbuster", "isal", "zlib_ng", "brotli", "backports.zstd"),
            networks=("stack", "lossy"),
            options=("-p", "pytest_mock"),
        ),
        ThroughSuite(
            name="uvicorn",
            version="0.58.0",
            tests="tests/test_server.py tests/test_ssl.py tests/test_main.py tests/test_default_headers.py"
            " tests/protocols/test_websocket.py tests/middleware",
            needs=(
                "pytest-mock",
                "trustme",
                "httpx2",
                "httptools",
                "websockets",
                "wsproto",
                "zttp",
                "a2wsgi",
            ),
            options=("-p", "pytest_mock", "-p", "anyio"),
        ),
        ThroughSuite(
            name="asyncssh",
            version="2.25.0",
            tests="tests/test_forward.py tests/test_stream.py tests/test_channel.py",
            needs=("bcrypt", "pyOpenSSL"),
        ),
        ThroughSuite(
            name="aioftp",
            version="0.28.3",
            tests="tests",
            needs=("pytest-mock", "async_timeout", "siosocks", "trustme"),
            options=("-p", "pytest_mock", "-p", "asyncio"),
        ),
        ThroughSuite(
            name="anyio",
            version="4.16.0",
            tests="tests/test_sockets.py",
            needs=("pytest-mock", "trustme", "blockbuster", "psutil"),
            networks=("bridged",),
            options=("-p", "pytest_mock", "-p", "anyio", "-k", "not trio and not UNIX", "--timeout=20"),
            least_share=0.92,
            exclusions=[
                (r"test_reuse_port", "the stack has no SO_REUSEPORT"),
                (r"retry_after_partial_failure", "it patches `socket.socket.bind`, which ours overrides"),
            ],
        ),
    )
}


@dataclass
class Run:
    outcomes: dict[str, str]
    """By test: "passed", "skipped", or "failed" and the report."""
    kernel_opens: int
    sent: int
    lost: int
    with_packets: list[str]
    """The tests in which the stack has received packets."""

    @property
    def passed(self) -> set[str]:
        return {test for test, outcome in self.outcomes.items() if outcome == "passed"}


def run(suite: ThroughSuite, network: str, extra: list[str]) -> Run:
    source = fetch(suite)
    isolated = ["unshare", "--net", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
    isolated += ["sh", "-ec", SET_UP, "-"]
    pytest = [
        sys.executable,
        "-P",
        "-m",
        "pytest",
        "-q",
        "--tb=short",
        "-o",
        "addopts=",
        "-p",
        "no:cacheprovider",
    ]
    plugins = ["-p", "foreign.through_plugin", "-p", "timeout", "--timeout=60", *suite.options]
    with tempfile.NamedTemporaryFile(suffix=".json") as result:
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join((str(source.parent / "lib"), str(HERE.parent))),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "JUNEAU_THROUGH": network,
            "JUNEAU_FOREIGN_RESULT": result.name,
        }
        command = [*isolated, *pytest, *plugins, *extra, *suite.tests.split()]
        done = subprocess.run(
            command,
            cwd=source,
            env=environment,
            timeout=PATIENCE,
            capture_output=True,
            text=True,
            check=False,
        )
        text = Path(result.name).read_text()
    if not text or done.returncode not in (0, 1):
        output = (done.stdout + done.stderr)[-4_000:]
        raise SystemExit(f"{suite.name}: pytest ended with {done.returncode}\n{output}")
    return Run(**json.loads(text))


def compare(suite: ThroughSuite, network: str, kernel: Run, ours: Run, *, why: bool) -> bool:
    """Print the result, and return whether it is good."""
    missing = {test: excluded(test, suite.exclusions) for test in sorted(kernel.passed - ours.passed)}
    total = len(kernel.passed)
    passed = total - len(missing)
    print(
        f"{suite.name} {suite.version}, {network}: {passed} of the {total} tests that pass on the kernel;"
        f" {len(ours.passed & kernel.passed & set(ours.with_packets))} of them with packets;"
        f" {ours.sent} packets, {ours.lost} lost; the kernel counted {ours.kernel_opens} opens",
        flush=True,
    )
    for reason, count in Counter(filter(None, missing.values())).items():
        print(f"  {count}: {reason}")
    for test, reason in missing.items():
        print(f"    {test}: {reason or 'FAILED, without a known reason'}")
        if why:
            print(ours.outcomes.get(test, "it did not run"))
    has_leaked = ours.kernel_opens > 0 and network != "bridged"
    return all(missing.values()) and passed >= suite.least_share * total > 0 and not has_leaked


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(SUITES), metavar="NAME")
    parser.add_argument("-k", dest="only", metavar="EXPRESSION")
    parser.add_argument(
        "--on", choices=("stack", "lossy", "bridged"), help="in place of the suite's networks"
    )
    parser.add_argument("--why", action="store_true", help="show failures in full")
    args = parser.parse_args()
    extra = ["-k", args.only] if args.only else []
    is_good = True
    for name in args.names:
        suite = SUITES[name]
        kernel = run(suite, "kernel", extra)
        for network in [args.on] if args.on else suite.networks:
            is_good &= compare(suite, network, kernel, run(suite, network, extra), why=args.why)
    return 0 if is_good else 1


if __name__ == "__main__":
    sys.exit(main())
