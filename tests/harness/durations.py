"""Records how long each test takes, in the file that JUNEAU_DURATIONS names. The Makefile sets it.

A line has the seconds, the phase (setup, call or teardown) and the test, so `sort -rn` shows the longest
first. Each line is written at once, so a run that is killed has its record too.
"""

import os
from pathlib import Path

SHOWN_IN_SUMMARY = 10


def pytest_configure(config):
    # Removed from the environment: xdist's workers report to this process, and a pytest that a test starts
    # is no part of the suite.
    path = os.environ.pop("JUNEAU_DURATIONS", "")
    if not path:
        return

    config.pluginmanager.register(Recorder(Path(path).absolute()))
    if config.option.durations is None:
        config.option.durations = SHOWN_IN_SUMMARY


class Recorder:
    def __init__(self, path):
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = path.open("a", buffering=1)  # a target may run pytest several times

    def pytest_runtest_logreport(self, report):
        self._file.write(f"{report.duration:.3f}\t{report.when}\t{report.nodeid}\n")

    def pytest_unconfigure(self):
        self._file.close()
