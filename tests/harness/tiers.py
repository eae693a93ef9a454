"""The two tiers of `make test-all`. `make test` runs the fast one (docs/decisions/0063-test-tiers.md).

A test is slow if it has that marker, or if `slow.txt` or `NEEDS_FULL_SETUP` names it, unless `SMOKE` does.
A name is a folder, a file or `FILE::FUNCTION`, relative to this folder.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from pathlib import Path, PurePosixPath

import pytest

TESTS = Path(__file__).parents[1]
MEASURED = TESTS / "slow.txt"

SMOKE = {
    "lab/test_traffic.py",
    "lab/test_vpc_endpoint.py",
    "netstack/test_like_kernel.py::test_a_few_programs",
    "run/test_run_end_to_end.py",
}
"""In the fast tier, however long they take."""
NEEDS_FULL_SETUP = {
    "bench",
    "docs/test_credential_proxy.py",
    "docs/test_site.py",
    "e2e",
    "foreign",
    "lab/test_credential_proxy_clients.py",
    "lab/test_dns_forwarding.py",
    "lab/test_doc_examples.py",
    "lab/test_notes_example.py",
    "lab/test_pod_resolver.py",
    "lab/test_printed_manifests.py",
    "lab/test_tasks.py",
    "netstack/wire/test_pcapng.py::test_tshark_reads_it",
    "netstack/wire/test_pcapng.py::test_wireshark_reads_the_statistics",
    "promises/test_guard_of_promises.py",
    "run/test_run_behind_proxy.py",
    "run/test_run_connections.py",
    "run/test_run_handlers.py",
    "run/test_run_like_outside.py",
    "run/test_run_profiles.py",
    "run/test_run_terminal.py",
    "run/test_untrusted_code.py",
    "servers",
    "services/test_fuzz_services.py",
    "soak",
    "sockets/test_beside_other_libraries.py",
    "testing/network/test_native_libraries.py",
    "testing/network/test_patches.py",
    "testing/network/test_real_servers.py",
    "testing/network/test_redis.py",
    "tools",
    "tunnel/test_tunnel_examples.py",
}
"""They import or run something that `scripts/setup fast` does not install."""
NEEDS_LINUX = {
    "base/test_process_stat.py",
    "cni",
    "guard",
    "lab",
    "node/base/test_memory.py",
    "node/linux",
    "node/workers",
    "packetplane",
    "run",
    "sockets/test_sockets_like_linux.py",
    "testing/network/test_like_linux.py",
}
"""Other systems leave these out: they use Linux's interfaces, or compare juneau with them."""
PARTS = {
    "services": {"guard", "local", "netstack", "servers", "services", "sockets"},
    "tools": {"foreign", "run", "testing", "tunnel"},
}
"""The folders of `make test-all PART=…`. The part "cluster" has all others, so that no test is in none."""

CASE_S, FUNCTION_S, FIXTURES_S = 0.5, 10.0, 3.0
"""Limits of the fast tier: for a function's mean case, for all its cases, and for the fixtures of one."""


def names(test):
    """Return all names that include a test or a file."""
    file = PurePosixPath(test.partition("::")[0])
    return {test, str(file), *map(str, file.parents)}


def part_of(test):
    return next((part for part, folders in PARTS.items() if names(test) & folders), "cluster")


def measured(path=MEASURED):
    return {line for line in path.read_text().splitlines() if line and not line.startswith("#")}


def too_slow(durations):
    """Return the lines of slow.txt. `durations`: (`FILE::FUNCTION`, pytest's phase, seconds)."""
    slow, calls, functions = set(), defaultdict(list), defaultdict(set)
    for test, phase, seconds in durations:
        file = test.partition("::")[0]
        functions[file].add(test)
        if phase == "call":
            calls[test].append(seconds)
        elif seconds > FIXTURES_S:  # the next test of the file would start the same fixture
            slow.add(file)
    slow |= {test for test, each in calls.items() if sum(each) > min(CASE_S * len(each), FUNCTION_S)}
    for file, tests in functions.items():
        if file in slow or tests <= slow:
            slow = slow - tests | {file}
    return sorted(slow)


def pytest_addoption(parser):
    parser.addoption(
        "--tier", choices=["fast", "slow"], help="run only this tier; see tests/harness/tiers.py"
    )
    parser.addoption("--part", choices=[*PARTS, "cluster"], help="run only the folders of this part")
    parser.addoption("--record-tiers", action="store_true", help="update tests/slow.txt from this run")


def pytest_configure(config):
    config.pluginmanager.register(Tiers(config))


def function_of(nodeid):
    return "::".join(nodeid.removeprefix("tests/").partition("[")[0].split("::")[:2])


class Tiers:
    def __init__(self, config):
        self._config, self._tier = config, config.getoption("tier")
        self._part = config.getoption("part")
        self._slow = measured() | NEEDS_FULL_SETUP
        self._durations = []

    def _is_left_out(self, path):
        """Whether the fast tier has no test of this file or folder."""
        name = path.relative_to(TESTS).as_posix()
        has_smoke = names(name) & SMOKE or any(name in names(each) for each in SMOKE)
        return bool(names(name) & self._slow) and not has_smoke

    def pytest_ignore_collect(self, collection_path):
        if not collection_path.is_relative_to(TESTS) or collection_path == TESTS:
            return None
        name = collection_path.relative_to(TESTS).as_posix()
        if sys.platform != "linux" and name in NEEDS_LINUX:
            return True
        if self._part and part_of(name) != self._part:
            return True
        if self._tier == "fast" and self._is_left_out(collection_path):
            return True
        return None  # False would overrule pytest's own reasons

    @pytest.hookimpl(tryfirst=True)  # before `-m` reads the markers
    def pytest_collection_modifyitems(self, items):
        tiers = {"fast": [], "slow": []}
        for item in items:
            own = names(function_of(item.nodeid))
            if own & self._slow and not own & SMOKE:
                item.add_marker("slow")
            tiers["slow" if item.get_closest_marker("slow") and not own & SMOKE else "fast"].append(item)
        if self._tier:
            items[:] = tiers.pop(self._tier)
            self._config.hook.pytest_deselected(items=tiers.popitem()[1])

    def pytest_runtest_logreport(self, report):
        self._durations.append((function_of(report.nodeid), report.when, report.duration))

    def pytest_terminal_summary(self, terminalreporter, exitstatus):
        if self._config.getoption("record_tiers") and exitstatus == 0:
            self._record()
        if sys.platform != "linux":
            terminalreporter.write_line(f"left out: what needs Linux ({', '.join(sorted(NEEDS_LINUX))})")
        if self._tier == "fast":
            files = [path.relative_to(TESTS) for path in TESTS.rglob("test_*.py") if self._is_left_out(path)]
            folders = Counter(path.parts[0] for path in files if path.parts[0] not in ("e2e", "soak"))
            counts = ", ".join(f"{name} {count}" for name, count in sorted(folders.items()))
            terminalreporter.write_line(
                f"left out: the slow tier (make test-all): tests above {CASE_S} s,"
                f" and {folders.total()} whole files ({counts})\n"
                "left out: Kubernetes (make e2e-sample, make e2e-api-sample) and long loads (make soak)"
            )

    def _record(self):
        """Files that did not run keep their lines."""
        ran = {test.partition("::")[0] for test, phase, _ in self._durations if phase == "call"}
        files = {line: line.partition("::")[0] for line in measured()}
        kept = [line for line, file in files.items() if file not in ran and (TESTS / file).exists()]
        lines = sorted({*kept, *too_slow(self._durations)})
        MEASURED.write_text("\n".join(["# Written by `make test-all ARGS=--record-tiers`.", *lines, ""]))
