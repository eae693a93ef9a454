"""The part of the check "leaks" that finds objects which accumulate with each client that has left.

A server may keep what its clients store, and a cache may grow up to its limit. So growth is a finding only
if it cannot be stored data, and if it continues beyond the usual limits.

After 1,030 clients and 650 virtual seconds, a container must hold an item for each of them, and must still
gain one with each further client. Its items are no stored data if they hold a socket, a stream, a task or the
like, or if no client has sent a whole message. Other growth is only listed in the report.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from juneau.testing.fuzz import ids
from juneau.testing.fuzz.containers import Growth, GrowthWatch
from juneau.testing.fuzz.outcome import Outcome, Reply
from juneau.testing.fuzz.problems import Problem
from juneau.testing.fuzz.run import PATIENCE_S, Case, Conditions, End, Run
from juneau.testing.fuzz.search import Family
from juneau.testing.fuzz.session import CUT, Session, Steps, messages
from juneau.testing.fuzz.sources import Program, import_root, is_juneaus, is_stdlib
from juneau.testing.fuzz.target import Target
from juneau.testing.strategies import Abort, Send

_FEW: Final = 3
MANY_CLIENTS: Final = 1_030
"""The number of clients after which a container must still grow. Limits of 1,000 and 1,024 are common."""
_MANY_CLIENTS_S: Final = 20.0
"""The CPU seconds for so many clients. If the server needs more, its growth is only listed."""


def one_after_another(session: Session) -> Family[Case]:
    greeting = session.through(0)
    variants = [session.steps, (*greeting, CUT), (*session.steps, CUT, Abort())]
    for index, data in list(session.messages.items())[:3]:
        variants.append((*session.steps[:index], Send(data[: len(data) // 2]), CUT, Abort()))

    cases = [Case(steps, counts_objects=True) for steps in variants]
    return Family("one client after another", len(cases), iter(cases), may_batch=False)


def files_of(program: Program) -> tuple[str, ...]:
    """Return the ends of the paths of the server's code, which are the same on another machine."""
    files = {file for file, _ in program.executed if not (is_stdlib(file) or is_juneaus(file))}
    return tuple(sorted(os.sep + os.path.relpath(file, import_root(Path(file))) for file in files))


class _Plan(NamedTuple):
    steps: Steps
    files: tuple[str, ...]
    first_clients: int
    """The number of clients that come before the first measurement."""


class _GrowthRun(Run):
    def __init__(self, target: Target, plan: _Plan, given: Conditions, end: End) -> None:
        super().__init__(target, Case(plan.steps), given, end)
        self._plan = plan
        self._served = 0

    async def main(self) -> None:
        await self.start()
        self._host = self.bed.add_client()  # only one, because a server may keep a record for each address
        self.watchdog.progress = lambda: self._served

        await self._serve(self._plan.first_clients)
        watch = GrowthWatch(self._plan.files, self.target.server)
        for _ in range(2):
            await self._serve(_FEW)
            growing = watch.after(_FEW)
            if not growing:
                return
        self.outcome.growing = growing

    async def _serve(self, clients: int) -> None:
        for _ in range(clients):
            await self._host.run(self._converse(self._plan.steps, Reply(), self.conditions.reply_limit))
            self._served += 1
            if time.process_time() > _MANY_CLIENTS_S:
                self._finish()

        is_quick = self._plan.first_clients == _FEW
        await self._wait(lambda: is_quick)


class AccumulationJudge:
    def __init__(self, run: Callable[..., Outcome], files: tuple[str, ...], *, strict: bool) -> None:
        """`run(kind, plan)` performs a run. `files` have the server's code."""
        self.files = files
        self._run = run
        self._strict = strict
        self._is_unlimited: dict[str, bool | None] = {}
        """Whether a container still grows after `MANY_CLIENTS`, by its name; None if they take too long."""

    def problems(self, steps: Steps, session: Session) -> Iterator[Problem]:
        first_message = next(iter(session.messages.values()), b"")
        may_store = len(b"".join(messages(steps))) >= len(first_message)
        growing = self._run(_GrowthRun, _Plan(steps, self.files, _FEW)).growing

        certain = [growth for growth in growing if growth.holds_connections or not may_store]
        doubtful = [growth for growth in growing if growth not in certain]
        if self._strict:
            certain += doubtful
            doubtful = []

        self._try_many_clients(steps, certain)
        unlimited = [growth for growth in certain if self._is_unlimited[growth.name]]
        doubtful += [growth for growth in certain if self._is_unlimited[growth.name] is None]
        if unlimited:
            yield _problem(unlimited, f"It still grows after {MANY_CLIENTS:,} clients.")
        if doubtful:
            yield _problem(doubtful, "It may have a limit that was not reached.")._replace(may_be_meant=True)

    def _try_many_clients(self, steps: Steps, growing: list[Growth]) -> None:
        untried = {growth.name for growth in growing} - self._is_unlimited.keys()
        if not untried:
            return

        outcome = self._run(_GrowthRun, _Plan(steps, self.files, MANY_CLIENTS))
        # A container that the server sweeps now and then also grows between two sweeps, but it stays small.
        still_growing = {growth.name for growth in outcome.growing if growth.size >= MANY_CLIENTS}
        for name in untried:
            self._is_unlimited[name] = None if outcome.cpu_s > _MANY_CLIENTS_S else name in still_growing


def _problem(growing: list[Growth], limit: str) -> Problem:
    names = sorted({growth.name for growth in growing})
    origin = "+".join(ids.as_origin("objects", name) for name in names)
    details = f"Each client adds an item to {' and '.join(names)}, which is there {PATIENCE_S:.0f} s later."
    summary = f"objects accumulate in {names[0]} with each client that has left"
    return Problem("leaks", origin, summary, f"{details}\n{limit}", evidence=min(growing))
