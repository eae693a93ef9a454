"""The models of `bench.fuzz` find the bugs that only a fault of an upstream server shows."""

import re

import pytest

from bench import fuzz_upstream
from bench.fuzz import PLANTED
from tests.testing.fuzz.models import few_or_all_examples, smallest_failure

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", [name for name, planted in PLANTED.items() if planted.finding])
def test_the_model_finds_a_planted_bug(name):
    error, steps = smallest_failure(getattr(fuzz_upstream, PLANTED[name].machine), derandomize=True)
    assert re.search(PLANTED[name].finding, "\n".join([str(error), *error.__notes__]))
    assert len(steps) <= 4


@few_or_all_examples
@pytest.mark.parametrize(
    "kind", [fuzz_upstream.CorrectCache, fuzz_upstream.CorrectProxy], ids=["cache", "proxy"]
)
def test_the_model_passes_the_programs_without_a_bug(kind, examples):
    assert smallest_failure(kind, max_examples=examples) == (None, [])
