"""The results of `burst` as the two tables of bench/scale.md."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias

from bench.model import ROOT
from bench.report import markdown
from bench.scale.burst import Burst
from bench.scale.report import Curve, number

RESULTS: Final = ROOT / "bench/results/burst.json"
PODS: Final = 200
DETAILED: Final = Burst(PODS, with_details=True)
COUNTED: Final = DETAILED._replace(counts_calls=True)
CROWDED: Final = Burst(PODS, is_crowded=True)
LARGE: Final = (Burst(10 * PODS), Burst(10 * PODS, is_crowded=True))
GROUPS: Final = {"compared": (DETAILED,), "counted": (COUNTED,), "crowded": (CROWDED,), "large": LARGE}

Results: TypeAlias = dict[str, dict[str, float]]
"""The figures of each burst, by its name."""

_START: Final = (
    Curve("start.cpu", "burst: CPU for a Pod", "ms"),
    Curve("start.reconciles", "burst: reconciles for a Pod"),
    Curve("start.writes", "burst: writes for a Pod"),
    Curve("first", "burst: until the first Pod has its address", "s"),
    Curve("last", "burst: until the last Pod has its address", "s"),
    Curve("beside", "burst: until another tenant's Pod has its address", "s"),
    Curve("delete.cpu", "deletion: CPU for a Pod", "ms"),
    Curve("delete.reconciles", "deletion: reconciles for a Pod"),
)
_DETAILS: Final = (
    Curve("single.cpu", "single start: CPU", "ms"),
    Curve("single.reconciles", "single start: reconciles"),
    Curve("single.address", "single start: until the Pod has its address", "s"),
    Curve("cached.controller", "a Pod's five objects in the controller", "kB"),
    Curve("cached.webhook", "a Pod's five objects in a webhook", "kB"),
)
_CALLS: Final = (
    Curve("start.calls", "burst: function calls for a Pod"),
    Curve("single.calls", "single start: function calls"),
)


def read() -> Results:
    return dict(json.loads(RESULTS.read_text())["bursts"]) if RESULTS.exists() else {}


def with_tables(text: str, results: Results) -> str:
    """Return the text of the document with the tables of these results."""
    for marker, (head, *rows) in (("burst", _details(results)), ("growth", _growth(results))):
        text = re.sub(rf"(?<=<!-- {marker} -->\n)(\|.*\n)*", markdown(head, rows) + "\n", text)
    return text


def _details(results: Results) -> Iterator[Sequence[str]]:
    yield "the controller", str(DETAILED)
    for rows, burst in ((_DETAILS, DETAILED), (_CALLS, COUNTED)):
        if str(burst) not in results:
            continue
        for row in rows:
            yield str(row), number(row.value(results[str(burst)]))


def _growth(results: Results) -> Iterator[Sequence[str]]:
    bursts = [each for each in (DETAILED, LARGE[0], CROWDED, LARGE[1]) if str(each) in results]
    yield "the controller", *map(str, bursts)
    for row in _START:
        yield str(row), *(number(row.value(results[str(burst)])) for burst in bursts)
