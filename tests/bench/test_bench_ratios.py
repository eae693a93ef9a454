"""From rounds to figures, their ratio and its interval."""

import random

import pytest

from bench.ratios import Comparison, average, compare, in_turn


def test_the_ratio_is_the_quotient_of_the_two_figures():
    # The medians are 2 and 4, while the median of the rounds' ratios is 2.
    comparison = compare([2, 32, 1], [1, 16, 4])
    assert (comparison.ours, comparison.theirs, comparison.ratio) == (4, 4, 1)


def test_noise_that_hits_both_sides_of_a_round_adds_no_uncertainty():
    assert str(compare([2, 200, 20], [1, 100, 10])) == "2.00 (2.00–2.00)"


def test_one_bad_round_counts_and_widens_the_interval():
    # In powers of two, the mean is -1 and its standard error is 1. Student's t is 3.182.
    assert str(compare([16, 16, 16, 1], [16, 16, 16, 16])) == "0.50 (0.06–4.54)"


@pytest.mark.parametrize("rounds", [2, 3, 12])
def test_the_interval_contains_the_true_ratio_in_95_of_100_runs(rounds):
    draw = random.Random(rounds)
    hits = 0
    for _ in range(600):
        ours = [1.5 * draw.lognormvariate(0, 0.2) for _ in range(rounds)]
        theirs = [draw.lognormvariate(0, 0.2) for _ in range(rounds)]
        low, high = compare(ours, theirs).interval
        hits += low <= 1.5 <= high
    assert 555 <= hits <= 585  # 570, within three standard deviations


def test_both_figures_leave_out_a_round_in_which_one_side_failed():
    comparison = compare([10, None, 30], [5, 1, None])
    assert comparison == Comparison(10, 5, 2)
    assert str(comparison) == "2.00 (one round)"


def test_there_is_no_ratio_with_a_zero_or_without_the_other_side():
    assert compare([0, 6], [2, 2]) == Comparison(3, 2)
    assert compare([4], []) == Comparison(4, None)
    assert str(compare([4], [0])) == "–"


def test_the_average_of_equal_samples_is_exact():
    assert average([10, None, 10]) == 10


def test_every_second_round_runs_backwards():
    assert ["".join(in_turn("abc", number)) for number in range(3)] == ["abc", "cba", "abc"]
