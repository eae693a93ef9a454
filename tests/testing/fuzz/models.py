"""Runs state machines for the tests of `NetworkMachine`."""

import contextlib
import re

import pytest
from hypothesis import HealthCheck, Phase, settings

# An example with an upstream server takes about a second.
ALL_EXAMPLES = pytest.param(200, marks=[pytest.mark.soak, pytest.mark.timeout(900)])
few_or_all_examples = pytest.mark.parametrize("examples", [5, ALL_EXAMPLES])


def smallest_failure(machine, **changes):
    """Return the error and the steps of the smallest failing example, or None and [] if all pass.

    A test that expects particular steps passes `derandomize=True`. Otherwise `make fuzz` uses a random seed,
    with which Hypothesis may end at an equivalent example, such as one with another name in all its steps.
    """
    usual = {"phases": [Phase.generate, Phase.shrink], "max_examples": 100, "report_multiple_bugs": False}
    test = machine.TestCase()
    test.settings = settings(suppress_health_check=list(HealthCheck), **usual | changes)
    try:
        test.runTest()
    except Exception as error:  # noqa: BLE001 (the test looks at it)
        notes = "\n".join(getattr(error, "__notes__", ()))
        return error, re.findall(r"^(?:\w+ = )?state\.(?!teardown)(.*)", notes, re.MULTILINE)
    return None, []


@contextlib.contextmanager
def example_of(kind):
    """Yield a machine whose rules the test calls itself, and end it as Hypothesis does."""
    machine = kind()
    try:
        yield machine
    finally:
        machine.teardown()
