"""Finds the symptoms that have one cause: a read whose result the server takes for complete.

Such a read fails at another statement for each size that it returns. But a parser with a buffer also reads in
one statement, and its bugs are separate. It copes with most cuts, however, and a short read with hardly any.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from juneau.testing.fuzz.checks import Judge
from juneau.testing.fuzz.ids import Key
from juneau.testing.fuzz.places import Line
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.session import cut

_MAX_CUTS: Final = 48
_FAILING_SHARE: Final = 0.75
"""The share of its cuts at which a short read fails. It may not need the last bytes, such as a line's end."""


def symptoms_by_read(judge: Judge) -> dict[Line, set[Key]]:
    """Cut the session at a sample of offsets. Return the keys of the problems of each short read."""
    session = judge.session
    points = [(at, index) for index, data in session.messages.items() for at in _offsets(len(data))]

    symptoms: dict[Case, Key | None] = {}
    for at, index in sorted(points)[:_MAX_CUTS]:
        pieces = cut(session.messages[index], [at])
        case = Case((*session.steps[:index], *pieces, *session.steps[index + 1 :]))
        symptoms[case] = judge.symptom_of_cut(case)
    if len(set(symptoms.values()) - {None}) < 2:
        return {}

    by_read: dict[Line, list[Key | None]] = defaultdict(list)
    for case, symptom in symptoms.items():
        readers = judge.trace_to_cut(case).readers
        if readers:
            by_read[next(reversed(readers))].append(symptom)

    failing = {read: list(filter(None, keys)) for read, keys in by_read.items()}
    return {
        read: set(keys) for read, keys in failing.items() if len(keys) >= _FAILING_SHARE * len(by_read[read])
    }


def _offsets(size: int) -> set[int]:
    """Return each offset in a message's head, which has the most fields, and a few in the rest."""
    return {*range(1, min(size, 17)), *range(size - 1, 0, -1 - size // 8)}
