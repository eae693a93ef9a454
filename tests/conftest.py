"""Hypothesis profiles, garbage collection, and a check of what tests with real packets need.

If something is missing, these tests are skipped with the reason, or fail if JUNEAU_REQUIRE_ALL=1 (in CI).
"""

from __future__ import annotations

import gc
import importlib.util
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Generator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.database import DirectoryBasedExampleDatabase

from juneau.linux.capabilities import missing_privilege
from juneau.node.process.doctor import build

pytest_plugins = ["tests.harness.durations", "tests.harness.tiers"]

# The speed of the machine must not matter. Only `make fuzz` tries new examples in each run.
settings.register_profile("ci", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.register_profile(
    "long",
    settings.get_profile("ci"),
    max_examples=5_000,
    derandomize=False,
    database=DirectoryBasedExampleDatabase(".hypothesis/examples"),
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "ci"))
if settings().derandomize and (providers := sys.modules.get("hypothesis.internal.conjecture.providers")):
    # Hypothesis also draws the constants of all our modules that are imported, so its examples would depend
    # on the tests that ran before in the same process. It has no setting for that. Early versions draw none.
    providers.is_local_module_file = lambda path: False

COMPILED = os.environ.get("JUNEAU_COMPILED") == "1"
"""Set by `make test-compiled`: the stack under test must be the compiled one."""
REQUIRE_ALL = os.environ.get("JUNEAU_REQUIRE_ALL") == "1"
TOOLS = (
    "ip",
    "tc",
    "nft",
    "curl",
    "dig",
    "ping",
    "ethtool",
    "nsenter",
    "openssl",
    "clang",
    "script",
)
MOUNTED_BEFORE = Path("/run/netns").is_mount()
FIGURE = "figure"
LONGEST = (
    "lab/test_handover.py",
    "lab/test_workers.py",
    "lab/test_hostile_pod.py",
    "control/test_controller_crashes.py",
    "foreign/test_foreign.py",
    "lab/test_lab_lifecycle.py",
    "docs",
    "lab",
    "bench",
    "guard",
    "promises",
    "packetplane",
    "testing",
)
"""Files and folders that xdist starts first: a long file at the end would leave the other workers idle."""


@cache
def missing_requirement() -> str:
    """Return why tests with real packets cannot run here; "" if they can."""
    if problem := missing_privilege():
        return problem
    if not Path("/dev/net/tun").exists():
        return "no /dev/net/tun"
    if importlib.util.find_spec("bcc") is None:
        return "no bcc (Debian: python3-bpfcc)"
    absent = [tool for tool in TOOLS if shutil.which(tool) is None]
    return f"no {', '.join(absent)}" if absent else ""


@pytest.fixture(name="require", scope="session")
def _require() -> Callable[[str], None]:
    return require


def require(problem: str) -> None:
    """Skip the test because of `problem`, or fail it if JUNEAU_REQUIRE_ALL=1. "": do nothing."""
    if not problem:
        return
    if REQUIRE_ALL:
        pytest.fail(f"JUNEAU_REQUIRE_ALL=1, but {problem}", pytrace=False)
    pytest.skip(problem)


@pytest.fixture(scope="session")
def working_bpftool() -> None:
    """Ubuntu's bpftool is a wrapper, which fails unless the tools of the running kernel are installed."""
    status, _ = subprocess.getstatusoutput("bpftool version")
    require("no bpftool that runs (apt install bpftool, or linux-tools of this kernel)" if status else "")


def pytest_configure(config: pytest.Config) -> None:
    # The caller's proxy reaches neither loopback servers, nor Pods, nor simulated hosts. Other runs keep it,
    # because some slow tests download programs.
    if config.getoption("tier") == "fast":
        for name in list(os.environ):
            if name.lower().endswith("_proxy"):
                del os.environ[name]


def pytest_sessionstart() -> None:
    if (build() == "compiled") != COMPILED:
        pytest.exit(f"JUNEAU_COMPILED={int(COMPILED)}, but juneau is {build()}", returncode=2)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Imports and test items stay, so a garbage collection among them would find little."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _freeze_older_objects() -> None:
    """Otherwise each full garbage collection would traverse the objects of all modules and tests."""
    gc.collect()
    gc.freeze()


@cache
def _rank(path: Path) -> int:
    tests = Path(__file__).parent
    return next((n for n, name in enumerate(LONGEST) if path.is_relative_to(tests / name)), len(LONGEST))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if hasattr(config, "workerinput"):  # of xdist
        items.sort(key=lambda item: _rank(item.path))
    if os.environ.get("JUNEAU_FIGURES"):  # set by bench/limits.py
        config.hook.pytest_deselected(
            items=[item for item in items if not item.get_closest_marker("measures")]
        )
        items[:] = [item for item in items if item.get_closest_marker("measures")]


def pytest_runtest_setup(item: pytest.Item) -> None:
    if COMPILED and item.get_closest_marker("interpreted"):
        pytest.skip("replaces parts of the stack, which works only if it is interpreted")
    if marker := item.get_closest_marker("root"):
        require(missing_requirement() if marker.kwargs.get("bpf", True) else missing_privilege())


def pytest_sessionfinish() -> None:
    if (coverage := sys.modules.get("coverage")) and (running := coverage.Coverage.current()):
        running.save()  # at exit it may be too late: xdist kills a worker that takes 10 s to end
    gc.unfreeze()  # pytest's last collections then report all resources that were never closed
    if not missing_requirement() and not MOUNTED_BEFORE:  # remove the mount on /run/netns that the tests made
        from juneau.lab.network.namespaces import release_directory

        release_directory()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for report in terminalreporter.getreports("passed") + terminalreporter.getreports("failed"):
        if report.when == "call":
            for name, text in report.user_properties:
                if name == FIGURE:
                    terminalreporter.write_line(text)
    if not missing_requirement():
        return
    skipped = [r for r in terminalreporter.getreports("skipped") if missing_requirement() in str(r.longrepr)]
    if skipped:
        terminalreporter.write_line(
            f"skipped {len(skipped)} tests with real packets: {missing_requirement()}", yellow=True
        )


@pytest.fixture
def figure(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """Print what a test has measured at the end, also if it runs in another process."""
    return lambda text: request.node.user_properties.append((FIGURE, text))
