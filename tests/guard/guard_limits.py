"""The measured costs, and the limits that follow from them. `test_guard.py` says how to change them."""

from __future__ import annotations

from typing import Final

from tests.guard.guard_counts import Counts

KEPT: Final = 0.5
"""Limit for blocks that a unit leaves allocated: free lists grow. A leaked object per packet would be 1."""
SLACK: Final = Counts(0, 0, 0, 0, 0, calls=0.1, c_calls=0.1, blocks=0.1, copies=0.1, kept=0)
"""Tolerance, as a share of the measured value. Events are exact; calls and memory vary a little."""

# Measured with Python 3.11; the larger value of both event loops. `Counts` explains the columns.
# fmt: off
MEASURED: Final = {name: Counts(*row, kept=KEPT) for name, row in {
    # name                            reads  empty  sends   soon timers  calls      C blocks copies
    "GSO packet up, streams"         : (     2,     1,     1,     2,     0,    52,    48,143.59,     1),
    "GSO packet up, Protocol"        : (     2,     1,     1,     1,     0,    46,    42,131.39,     1),
    "GSO packet up, batch of 8"      : (  1.12,  0.12,  0.12,  0.38,     0, 24.25, 31.88, 82.51,     1),
    "GSO packet down, streams"       : (     2,     1,     1,   1.6,  0.05, 67.96, 57.44,190.95,     0),
    "GSO packet down, Protocol"      : (     2,     1,     1,     1,  0.05, 66.37, 57.44,183.45,     0),
    "1-byte round trip"              : (     2,     1,     1,  1.05,   0.1, 62.65,  47.7,128.26,     0),
    "connect-request-close"          : (     9,     4,     3,     5,   0.4, 300.8,   187,573.39,     0),
    "datagram echo"                  : (     2,     1,     1,     1,     0,    43,    56,  87.4,     0),
    "datagram echo, batch of 16"     : (  1.06,  0.06,  0.06,  0.06,     0,  8.88, 16.25, 21.59,     0),
    "DNS cached answer"              : (     2,     1,     1,     1,     0,    45,    60,  92.4,     0),
    "DNS cached answer, batch of 16" : (  1.06,  0.06,  0.06,  0.06,     0,  2.56, 12.25,  22.9,     0),
}.items()}
# fmt: on


def limits(name: str) -> Counts:
    return Counts(*(value * (1 + slack) for value, slack in zip(MEASURED[name], SLACK, strict=True)))


def exceeded(name: str, found: Counts) -> dict[str, tuple[float, float]]:
    """Return the costs above their limit, each as (found, allowed)."""
    rows = zip(Counts._fields, found, limits(name), strict=True)
    return {field: (value, limit) for field, value, limit in rows if value > limit}
