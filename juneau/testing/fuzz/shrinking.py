"""Finds simpler forms of a failing case, the steps of a client (such as `Send` and `Pause`) that show a bug
of a server.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from juneau.netstack.types import SECOND
from juneau.testing.fuzz.interference.others import OtherVpc
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.session import (
    CUT,
    Session,
    Steps,
    is_valid,
    joined,
    messages,
    positioned,
    repetitions,
)
from juneau.testing.strategies import Pause, Send, Step

T = TypeVar("T")

_PAUSES: Final = [Pause(seconds * SECOND + 300_000) for seconds in (1, 5, 10, 30)]
"""The pauses that may replace a longer one. Each is just above a common timeout."""


def shrink(case: Case, session: Session, fails: Callable[[Case], bool]) -> None:
    """Call `fails` with ever simpler forms of `case`: fewer clients, steps and bytes, and shorter pauses.

    `fails` returns whether a form still shows the bug, and has to remember the result. Bytes are removed from
    messages only if the case already sends invalid input.
    """
    if case.other is not None:
        _shrink_both_clients(case, fails)
        return
    if case.counts_objects:  # these cases are short, and each attempt takes many clients
        return

    for clients in (1, 2, 3, 5, 10):
        if clients < case.clients and fails(case._replace(clients=clients)):
            case = case._replace(clients=clients)
    if case.steps is None:
        return
    shrinker = _Shrinker(case.steps, session, lambda steps: fails(case._replace(steps=steps)))
    shrinker.drop_later_messages_and_pauses()
    shrinker.drop_steps()
    shrinker.drop_earlier_exchanges()
    shrinker.shorten_steps()


def _shrink_both_clients(case: Case, fails: Callable[[Case], bool]) -> None:
    """Drop the last messages of each client. The others stay, because `case.other` counts them."""
    assert case.other is not None
    shorter = (case._replace(steps=steps) for steps in _beginnings(case.steps or ())[case.other.at :])
    shortest = next(filter(fails, shorter), case)

    if isinstance(case.other, OtherVpc):  # a racing client needs its last message
        for steps in _beginnings(case.other_steps):
            if fails(shortest._replace(other_steps=steps)):
                return


def _beginnings(steps: Steps) -> list[Steps]:
    """Return the steps before the second message, those before the third, and so on."""
    return [steps[:index] for index, step in enumerate(steps) if isinstance(step, Send)][1:]


class _Shrinker:
    """Holds the simplest steps that fail so far. Each public method tries one way to simplify them."""

    def __init__(self, steps: Steps, session: Session, fails: Callable[[Steps], bool]) -> None:
        self._steps = steps
        self._session = session
        self._fails = fails
        self._is_damaged = session.shape(steps).is_damaged

    def _adopt(self, steps: Sequence[Step], *, may_damage: bool = True) -> bool:
        """Keep these steps if they still fail, and return whether they were kept. Steps that send after a
        `Shutdown` are refused, and without `may_damage` also those that send invalid input.
        """
        simpler = tuple(steps) if self._session.udp else joined(steps)
        is_allowed = is_valid(simpler) and (may_damage or not self._session.shape(simpler).is_damaged)
        if is_allowed and self._fails(simpler):
            self._steps = simpler
            return True
        return False

    def drop_later_messages_and_pauses(self) -> None:
        steps = self._steps
        starts = {at for at, step in positioned(self._session.steps) if isinstance(step, Send)}
        for index, (at, step) in enumerate(positioned(steps)):
            if index and isinstance(step, Send) and at in starts and self._adopt(steps[:index]):
                steps = steps[:index]
                break
        pauses = [index for index, step in enumerate(steps) if isinstance(step, Pause)]

        def adopt_with_pauses(kept: Sequence[int]) -> bool:
            dropped = set(pauses) - set(kept)
            return self._adopt([step for index, step in enumerate(steps) if index not in dropped])

        minimize(pauses, adopt_with_pauses)

    def drop_steps(self) -> None:
        minimize(self._steps, lambda fewer: self._adopt(fewer, may_damage=self._is_damaged))

    def drop_earlier_exchanges(self) -> None:
        """Try to drop each message that is unchanged from the user's session, together with the wait for its
        reply. The last message stays, and so does everything from the first changed step on.
        """
        for index in reversed(self._session.messages):
            steps = self._steps
            end = self._session.end_of(index)
            if steps[:end] == self._session.steps[:end] and messages(steps[end:]):
                self._adopt(steps[:index] + steps[end:])

    def shorten_steps(self) -> None:
        """Try to shorten each pause. Also try to shorten each message, if the case already sends invalid
        input.
        """
        for index in reversed(range(len(self._steps))):
            self._shorten_step(self._steps[:index], self._steps[index], self._steps[index + 1 :])

    def _shorten_step(self, before: Steps, step: Step, after: Steps) -> None:
        if isinstance(step, Pause) and step.duration > CUT.duration:
            for pause in (CUT, *_PAUSES):
                if pause.duration < step.duration and self._adopt((*before, pause, *after)):
                    break
        elif isinstance(step, Send) and self._is_damaged:
            _shorten(step.data, lambda data: bool(data) and self._adopt((*before, Send(data), *after)))


def _shorten(data: bytes, adopt: Callable[[bytes], bool]) -> None:
    """Call `adopt` with ever shorter data: with fewer repetitions, then fewer lines, words and bytes."""
    parts = [unit * count for unit, count in repetitions(data)]
    for index, (unit, most) in enumerate(repetitions(data)):
        least = 0
        while most - least > 1:
            count = (least + most) // 2 if least else 1
            if adopt(b"".join([*parts[:index], unit * count, *parts[index + 1 :]])):
                most = count
                parts[index] = unit * count
            else:
                least = count
    data = b"".join(parts)
    for pattern in (rb"[^\n]*\n|[^\n]+", rb"[0-9A-Za-z]+|\r\n|."):
        pieces = [
            piece
            for unit, count in repetitions(data)
            for piece in ([unit * count] if count > 1 else re.findall(pattern, unit, re.DOTALL))
        ]
        data = b"".join(minimize(pieces, lambda fewer: adopt(b"".join(fewer))))


def minimize(items: Sequence[T], adopt: Callable[[list[T]], bool]) -> list[T]:
    """Remove ever smaller runs of items for as long as `adopt` accepts the rest (delta debugging)."""
    kept = list(items)
    size = len(items)
    while size:
        for start in reversed(range(0, len(kept), size)):
            rest = kept[:start] + kept[start + size :]
            if adopt(rest):
                kept = rest
        size = min(size // 2, len(kept))
    return kept
