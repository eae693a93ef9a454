"""How every benchmark gets from its rounds to figures, their ratio, and the uncertainty of that ratio.

A busy host slows both sides of a round by about the same factor. So the sides run one after the other, and
the uncertainty comes from how the rounds' ratios vary. Figures are geometric means, because the quotient of
two geometric means is also the geometric mean of the rounds' ratios. Decision 0103 has the alternatives.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from statistics import fmean, geometric_mean, stdev
from typing import Final, NamedTuple, TypeAlias, TypeVar

Samples: TypeAlias = Sequence[float | None]
"""One for each round; None if the measurement failed."""
_Side = TypeVar("_Side")

RATIO_TITLE: Final = "ratio (95 % interval)"
_STUDENT_T: Final = {
    1: 12.706, 2: 4.303, 3: 3.182, 4: 2.776, 5: 2.571, 6: 2.447, 7: 2.365, 8: 2.306, 9: 2.262, 10: 2.228,
    12: 2.179, 14: 2.145, 19: 2.093, 29: 2.045, 60: 2.000,
}  # fmt: skip
"""The 97.5 % quantile of Student's t distribution, by degrees of freedom."""


class Comparison(NamedTuple):
    """Two figures and their quotient. As text, it is the ratio with its interval: `0.93 (0.90–0.96)`."""

    ours: float | None
    theirs: float | None
    ratio: float | None = None
    interval: tuple[float, float] | None = None
    """The 95 % confidence interval of the ratio. A single round gives none."""

    def __str__(self) -> str:
        if self.ratio is None:
            return "–"
        if self.interval is None:
            return f"{self.ratio:.2f} (one round)"
        low, high = self.interval
        return f"{self.ratio:.2f} ({low:.2f}–{high:.2f})"


def in_turn(sides: Iterable[_Side], round_number: int) -> list[_Side]:
    """Return the order of measurements in a round.

    Every second round runs backwards: neighbours stay neighbours, and neither of two is always the first.
    """
    order = list(sides)
    return order[::-1] if round_number % 2 else order


def compare(ours: Samples, theirs: Samples) -> Comparison:
    """Compare two sides over all rounds in which both were measured."""
    rounds = zip(ours, theirs, strict=False)
    pairs = [(our, their) for our, their in rounds if our is not None and their is not None]

    # A round with a zero has no ratio, and to leave that round out would flatter one side.
    if not pairs or min(map(min, pairs)) <= 0:
        return Comparison(average(ours), average(theirs))

    our_mean = _geometric_mean([our for our, _ in pairs])
    their_mean = _geometric_mean([their for _, their in pairs])
    ratios = [our / their for our, their in pairs]
    return Comparison(our_mean, their_mean, our_mean / their_mean, interval(ratios))


def average(samples: Samples) -> float | None:
    """Return the geometric mean. Counts that include 0, such as those of losses, get the arithmetic one."""
    measured = [sample for sample in samples if sample is not None]
    if not measured:
        return None
    return _geometric_mean(measured) if min(measured) > 0 else fmean(measured)


def interval(samples: Samples) -> tuple[float, float] | None:
    """Return the 95 % confidence interval of the geometric mean, or None if the samples give none."""
    measured = [sample for sample in samples if sample is not None]
    if len(measured) < 2 or min(measured) <= 0:
        return None

    # Between two entries of the table, take the one that gives the wider interval.
    degrees = max(listed for listed in _STUDENT_T if listed < len(measured))
    standard_error = stdev(map(math.log, measured)) / math.sqrt(len(measured))
    factor = math.exp(_STUDENT_T[degrees] * standard_error)

    mean = _geometric_mean(measured)
    return mean / factor, mean * factor


def _geometric_mean(values: Sequence[float]) -> float:
    # Without rounding, the mean of 10 and 10 is 10.000000000000002, which would miss a target of 10.
    return float(f"{geometric_mean(values):.12g}")
