"""The phases of fuzzing a server: the plain session, systematic cases, Hypothesis, and random mutations."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Final

import hypothesis

from juneau.testing.fuzz import script
from juneau.testing.fuzz.cases import Cases, on_the_link
from juneau.testing.fuzz.checks import Judge
from juneau.testing.fuzz.report import Report
from juneau.testing.fuzz.run import NEXT_BYTES, Case, Outcome
from juneau.testing.fuzz.search import Problem, Search, Stop
from juneau.testing.fuzz.session import Session
from juneau.testing.fuzz.shrinking import shrink
from juneau.testing.fuzz.target import Target
from juneau.testing.strategies import StartTls

SYSTEMATIC_SHARE: Final = 0.75
"""Of the budget, after which Hypothesis has its turn at the latest."""
DRAWN_SHARE: Final = 0.25
"""Of what is left then. Each of its cases needs a fresh server, and costs as much as ten others."""
_DRAWN: Final = "drawn by Hypothesis"
_CAUSES: Final = "a random challenge, a connection to another port, or a client certificate that `tls` lacks?"
_MESSAGE_CHARS: Final = 100
_COMPARED: Final = "segmentation", "pipelining", "next-client"


class _Failing(Exception):
    pass


class ServerSearch(Search[Case]):
    judge: Judge

    def __init__(
        self,
        target: Target,
        recording: Outcome,
        arguments: script.Arguments,
        *,
        skip: Collection[str],
        strict: bool,
        output: Path | None,
    ) -> None:
        super().__init__({**arguments, "udp" if target.udp else "tcp": str(target.port)}, output)
        self.session = Session(recording.recorded or (), udp=target.udp)
        self.judge = judge = Judge(target, self.session, recording.cpu_s, skip, strict=strict)
        self._packets = recording.packets
        if target.client is not None:
            judge.repeats = recording.is_sequential and judge.is_replayable(recording.replies[0].data)
            if not judge.repeats:
                why = _CAUSES if recording.is_sequential else "it has concurrent connections"
                self.warning = (
                    f"The recorded session does not repeat ({why}), so no reply was compared, and"
                    " the server may reject mutated messages before it parses them."
                    ' The cases "on the link" cut and reset the connections of your client.'
                )
        if not self.session.reply_size:
            self.report.notes.append("The session has no reply, so none was compared.")
        self.plain = Case(self.session.steps if judge.repeats else None)

    def finish(self) -> Report:
        report = super().finish()
        for summary, message in sorted(self.judge.refusals.items()):
            report.notes.append(f"Logged while refusing bad input: {summary} {message[:_MESSAGE_CHARS]!r}")
        if self.judge.refusals:
            report.notes.append("To report these refusals as findings, pass --strict or strict=True.")
        return report

    def _explore(self, settings: hypothesis.settings, seed: int | None) -> None:
        self._check_plain()
        session, budget_s = self.session, self._budget_s
        cases = Cases(session, seed or 0, self.program, pipelines=self.judge.accepts_pipelining())
        families = cases.families() + [cases.endless()] * bool(session.messages)
        has_tls = any(isinstance(step, StartTls) for step in session.steps)
        if (has_tls or not self.judge.repeats) and not session.udp:
            families.insert(0, on_the_link(self.plain.steps, self._packets))
        if len(session.data) + session.reply_size >= NEXT_BYTES:
            families = [family._replace(may_batch=False) for family in families]
        self._add(families)
        self._take_turns(SYSTEMATIC_SHARE * budget_s, also_endless=False)
        left_s = budget_s - min(self._spent(), SYSTEMATIC_SHARE * budget_s)
        self._deadline = self._spent() + DRAWN_SHARE * left_s
        with contextlib.suppress(Stop):
            self._drawn(cases, settings, seed)
        if self._spent() > self._deadline and _DRAWN in self.report.tried:
            count = self.report.tried[_DRAWN][0]
            self.report.tried[_DRAWN] = count, max(count, settings.max_examples)
        self._take_turns(budget_s, also_endless=True)

    def _check_plain(self) -> None:
        while problem := self.judge.verdict(self.plain):
            if problem.check == "next-client" and self.judge.allow_rejected_replays():
                continue
            if not self._examine(self.plain, problem):
                return
            if problem.check == "hangs" or problem.origin == "crash":
                self.report.notes.append("The plain session has this bug, which would hide all others.")
                raise Stop
            self.judge.usual.add(problem.key)

    def _drawn(self, cases: Cases, settings: hypothesis.settings, seed: int | None) -> None:
        """Run Hypothesis again after each finding."""
        settings = hypothesis.settings(
            settings,
            deadline=None,
            suppress_health_check=list(hypothesis.HealthCheck),
            report_multiple_bugs=False,
            phases=[phase for phase in settings.phases if phase is not hypothesis.Phase.explain],
        )
        if not {hypothesis.Phase.reuse, hypothesis.Phase.generate} & set(settings.phases):
            return
        verdicts: dict[Case, Problem | None] = {}
        failing: list[tuple[Case, Problem]] = []

        def attempt(case: Case) -> None:
            if case not in verdicts:
                problem = self._try(case, _DRAWN)
                verdicts[case] = problem and (problem if failing else self.judge.confirm(case, problem))
            problem = verdicts[case]
            is_new = problem is not None and problem.key not in self.judge.known
            if problem and is_new and (not failing or problem.key == failing[0][1].key):
                failing.append((case, problem))
                raise _Failing

        while True:
            self._check_limits()
            # The key in Hypothesis' database, which its pytest plugin sets likewise for parametrized tests.
            key = str(self._arguments["server"]), len(self.session.data), len(self.report.findings)
            attempt._hypothesis_internal_add_digest = repr(key).encode()  # type: ignore[attr-defined]
            test: Any = settings(hypothesis.given(cases.strategy())(attempt))
            with contextlib.suppress(_Failing, Stop):
                (test if seed is None else hypothesis.seed(seed)(test))()
            if not failing or not (self._examine(*failing[-1]) or self._examine(*failing[0])):
                return
            failing.clear()

    def _shrink(self, case: Case, fails: Callable[[Case], bool]) -> None:
        shrink(case, self.session, fails)

    def _replay_arguments(self, case: Case, problem: Problem) -> tuple[script.Arguments, dict[str, Any]]:
        arguments = dict(self._arguments)
        if self.judge.repeats:
            arguments.pop("client", None)
        is_next_refused = self.judge.rejects_replays and problem.check != "next-client"
        if skip := self.judge.skip.union(["next-client"] * is_next_refused):
            arguments["skip"] = repr(sorted(skip))
        for key, usual in Case._field_defaults.items():
            if getattr(case, key) != usual:
                arguments[key] = repr(getattr(case, key))
        return arguments, {"steps": case.steps, "session": self.plain.steps}

    def _script(self, name: str, case: Case, problem: Problem) -> str | None:
        if case.steps is None or case.split or case.reset_after:
            return None
        target, has_next = self.judge.target, problem.check in _COMPARED or problem.involves_next
        ordinary = self.session.steps if has_next else None
        wait_s = 1 if has_next else self.judge.delay_s(case, problem)
        body = script.code_of_clients(case.steps, case.clients, ordinary, wait_s, udp=target.udp)
        return script.script(name, "", body, target.port or 0, self._server_function(), udp=target.udp)
