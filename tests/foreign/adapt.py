"""Run unittest suites of other projects on the simulated network.

Each test runs on a simulated host, and each event loop that it creates belongs to a new network.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import sys
import traceback
import unittest
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from juneau.testing.network import Network

REAL_SECONDS = 90
"""Real time after which a test counts as hanging."""


class Networks:
    """Creates the networks of the running test; `current` is the one whose loop the test created last."""

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()
        self.current: Network | None = None
        self._fresh = False
        self.share = False
        """If True, `new_loop` returns the current loop while it is open: for loops in several threads."""
        self.ipv6 = False
        """If True, the host has an IPv6 address, so that passive lookups return `::` too."""

    def enter(self, seed: int = 0) -> Network:
        network = Network(seed, uncaught="ignore")  # many of these tests raise on purpose
        host = network.host("here", "10.0.0.1", ipv6=self.ipv6)
        self._stack.callback(network.close)
        self._stack.enter_context(network.entered(host))
        self.current, self._fresh = network, True
        return network

    def new_loop(self, *args: Any, **kwargs: Any) -> asyncio.AbstractEventLoop:
        """Replaces `asyncio.new_event_loop` and `SelectorEventLoop` in the tests."""
        shared = self.share and self.current is not None and not self.current.loop.is_closed()
        if not self._fresh and not shared:
            self.enter()
        assert self.current is not None
        self._fresh = False
        return self.current.loop

    @contextlib.contextmanager
    def test(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            self._stack = stack
            self.enter()
            yield


NETWORKS = Networks()


def install_asyncio() -> None:
    """Make asyncio create our event loop wherever it would create a selector loop."""
    from asyncio import unix_events

    unix_events._UnixDefaultEventLoopPolicy._loop_factory = staticmethod(NETWORKS.new_loop)  # type: ignore[attr-defined]
    for module in (asyncio, unix_events):
        module.SelectorEventLoop = NETWORKS.new_loop  # type: ignore[attr-defined]


@dataclass
class Tally:
    """The results of a suite's tests, by test id."""

    passed: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    excluded: dict[str, str] = field(default_factory=dict)

    def line(self, name: str) -> str:
        return (
            f"{name:<24} {len(self.passed):>4} passed {len(self.failed):>3} failed"
            f" {len(self.excluded):>3} excluded {len(self.skipped):>3} skipped by the suite itself"
        )

    def details(self, *, why: bool) -> str:
        """Return a line for each failure; with `why`, also its full text, and a line for each exclusion."""
        lines = []
        for test, text in self.failed.items():
            last = text.strip().splitlines()[-1] if text.strip() else ""
            lines += [f"  FAILED {test}: {last[:150]}"] + ([text] if why else [])
        if why:
            lines += [f"  excluded {test}: {reason}" for test, reason in self.excluded.items()]
        return "".join(f"{line}\n" for line in lines)

    def add(self, other: Tally) -> None:
        self.passed += other.passed
        self.failed |= other.failed
        self.skipped |= other.skipped
        self.excluded |= other.excluded


Exclusions = list[tuple[str, str]]
"""(regular expression over the test's id, reason)"""


def excluded(test_id: str, exclusions: Exclusions) -> str | None:
    return next((reason for pattern, reason in exclusions if re.search(pattern, test_id)), None)


def run_suite(
    suite: unittest.TestSuite,
    exclusions: Exclusions,
    *,
    only: str = "",
    verbose: bool = False,
    leave_out: tuple[str, ...] = (),
) -> Tally:
    """Run each test on its own. Classes named in `leave_out` are neither run nor counted."""
    tally = Tally()
    for test in flatten(suite):
        name = test.id()
        if (only and only not in name) or type(test).__name__ in leave_out:
            continue
        if (reason := excluded(name, exclusions)) is not None:
            tally.excluded[name] = reason
            continue
        if verbose:
            print(name, file=sys.stderr, flush=True)
        _run_one(test, name, tally)
    return tally


def flatten(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for item in suite:
        if isinstance(item, unittest.TestSuite):
            yield from flatten(item)
        else:
            yield item


def _run_one(test: unittest.TestCase, name: str, tally: Tally) -> None:
    result = unittest.TestResult()
    NETWORKS.ipv6 = "dual_stack" in name
    try:
        with _alarm(), NETWORKS.test():
            unittest.TestSuite([test]).run(result)  # also runs setUpClass and setUpModule
    except BaseException as exc:
        result.errors.append((test, traceback.format_exc()))
        if isinstance(exc, KeyboardInterrupt):
            raise
    problems = result.errors + result.failures
    if problems:
        tally.failed[name] = "\n".join(text for _, text in problems)
    elif result.skipped:
        tally.skipped[name] = result.skipped[0][1]
    elif result.unexpectedSuccesses:
        tally.failed[name] = "unexpected success"
    else:
        tally.passed.append(name)


class TookTooLong(BaseException):
    pass


@contextlib.contextmanager
def _alarm() -> Iterator[None]:
    def expire(*_: object) -> None:
        raise TookTooLong(f"{REAL_SECONDS} real seconds")

    signal.signal(signal.SIGINT, signal.default_int_handler)  # a script's background job ignores it
    before = signal.signal(signal.SIGALRM, expire)
    signal.alarm(REAL_SECONDS)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, before)
