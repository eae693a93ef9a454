"""`python -m tests.harness.two_runs OPTION…` runs pytest twice: on tests/testing, and on all other tests.

Each worker of xdist imports all tests of its run. The fuzzer forks that heap for each case, and the test kit
looks at each module whenever a network starts. So their tests are much faster in processes of their own.

The last line sums up both runs in pytest's format, because `.ci/run` reports only that line. This module is
also the plugin that counts for it.
"""

import json
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

SELECTIONS = ("tests/testing", "--ignore=tests/testing")
OUTCOMES = ("failed", "passed", "skipped", "deselected", "xfailed", "xpassed", "error")


def pytest_addoption(parser):
    parser.addoption("--counts-file", type=Path, help="write the number of tests with each outcome there")


def pytest_terminal_summary(terminalreporter, config):
    if hasattr(config, "workerinput"):  # a worker of xdist knows only its own tests
        return
    counts = {outcome: len(terminalreporter.stats.get(outcome, ())) for outcome in OUTCOMES}
    config.getoption("counts_file").write_text(json.dumps(counts))


def run_pytest(arguments):
    """Return the number of tests with each outcome. If pytest itself fails, that counts as an error."""
    with TemporaryDirectory() as folder:
        path = Path(folder, "counts.json")
        plugin = ["-p", "tests.harness.two_runs", f"--counts-file={path}"]
        status = subprocess.call([sys.executable, "-m", "pytest", *plugin, *arguments])
        counts = Counter(json.loads(path.read_text())) if path.exists() else Counter()

    if status != pytest.ExitCode.OK and not has_failures(counts):
        counts["error"] = 1
    return counts


def has_failures(counts):
    return counts["failed"] > 0 or counts["error"] > 0


def main(options):
    # pytest gets Ctrl-C too, and needs time to take its labs down. KeyboardInterrupt here would kill it.
    interrupts = []
    signal.signal(signal.SIGINT, lambda number, _: interrupts.append(number))

    began = time.monotonic()
    total = Counter()
    for selection in SELECTIONS:
        total += run_pytest([*options, selection])
        if interrupts:
            return pytest.ExitCode.INTERRUPTED

    summary = ", ".join(f"{total[outcome]} {outcome}" for outcome in OUTCOMES if total[outcome])
    print("both runs together:")
    print(f"===== {summary} in {time.monotonic() - began:.2f}s =====")
    return pytest.ExitCode.TESTS_FAILED if has_failures(total) else pytest.ExitCode.OK


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
