"""The pytest plugin of `make test-slow-sample`, which leaves the longest test functions to the nightly run.

`python -m tests.slow_sample FILE` writes their list, from the durations of a whole `make test-slow`.
See docs/decisions/0063-test-tiers.md.
"""

import sys
from collections import Counter
from pathlib import Path

from tests import tiers

NIGHTLY = tiers.TESTS / "nightly.txt"
NIGHTLY_SHARE = 0.5
"""Of the slow tier's time. Unlike a limit in seconds, it gives a similar list on a faster machine."""
ALWAYS = {
    # What releases have promised
    "promises",
    "lab/test_egress_address.py",
    "lab/test_routed_subnets.py",
    "lab/test_handover.py",
    # The isolation of tenants and of untrusted code
    "lab/test_hostile_pod.py",
    "lab/test_routers.py",
    "lab/test_service_state.py",
    "lab/test_strict_lab.py",
    "packetplane",
    "run/test_untrusted_code.py",
    # The stack beside the kernel's, and the example of a first change
    "netstack/test_like_kernel.py",
    "lab/test_extending.py",
    # The tutorial
    "docs/test_writing_a_service.py",
}
"""In the sample, however long they take."""


def longest(durations):
    """Return the functions that run only nightly. `durations` has the lines of tests/durations.py."""
    calls = Counter()
    seconds_to_save = 0.0
    for line in durations:
        seconds, phase, test = line.split("\t", 2)
        seconds_to_save += NIGHTLY_SHARE * float(seconds)
        if phase == "call":  # a fixture's time is not saved: the next test of the file would start it
            calls[tiers.function_of(test)] += float(seconds)

    found = []
    for function, seconds in calls.most_common():
        if seconds_to_save <= 0:
            break
        if not tiers.names(function) & ALWAYS:
            found.append(function)
            seconds_to_save -= seconds
    return sorted(found)


def pytest_collection_modifyitems(config, items):
    nightly = tiers.measured(NIGHTLY)
    config.hook.pytest_deselected(items=[item for item in items if tiers.function_of(item.nodeid) in nightly])
    items[:] = [item for item in items if tiers.function_of(item.nodeid) not in nightly]


def pytest_terminal_summary(terminalreporter):
    count = len(tiers.measured(NIGHTLY))
    terminalreporter.write_line(f"left out: the {count} functions of tests/nightly.txt (make test-slow)")


if __name__ == "__main__":
    functions = longest(Path(sys.argv[1]).read_text().splitlines())
    NIGHTLY.write_text("\n".join(["# Written by `python -m tests.slow_sample`.", *functions, ""]))
