"""The checks "tenants" and "races", which compare a run with two clients with control runs.

A change must keep that each difference has an id of its own. Otherwise a request counter that the user has
accepted would hide a leak in the same reply.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections.abc import Callable, Iterator, Sequence
from itertools import permutations
from pathlib import Path
from typing import Any, Final, TypeAlias

from juneau.testing.fuzz import ids
from juneau.testing.fuzz.differences import (
    Difference,
    Replies,
    is_binary,
    is_constant_but_missing,
    is_constant_in_both,
    label_after,
    lasting,
    names_in,
)
from juneau.testing.fuzz.interference.marks import marked_words
from juneau.testing.fuzz.interference.others import OtherVpc, RacingClient
from juneau.testing.fuzz.interference.run import SAME_TIMES, RacePlan, RaceRun, TenantsPlan, TenantsRun
from juneau.testing.fuzz.interference.tokens import LONG_WORD, Token
from juneau.testing.fuzz.outcome import Outcome, Transcript
from juneau.testing.fuzz.problems import SHOWN_BYTES, Problem, excerpt
from juneau.testing.fuzz.run import NEXT_BYTES, Case
from juneau.testing.fuzz.session import Steps, messages

_Plan: TypeAlias = TenantsPlan | RacePlan

_BINARY_TOKEN_BYTES: Final = 8
_MAX_BINARY: Final = 4_096
_SHOWN_EXCHANGES: Final = 8
_STORIES: Final = {
    "before": "A Pod of another VPC comes first, and leaves",
    "open": "A Pod of another VPC comes first, and stays connected",
    "between": "A Pod of another VPC comes before this VPC's message {at} (from 0)",
    "together": "A Pod of another VPC sends its messages at the same time",
    "deleted": "A Pod of another VPC comes first. That VPC is deleted at this VPC's message {at} (from 0)",
    "replaced": "A Pod of another VPC comes first. That VPC is deleted, and this VPC gets its name and id",
}
_SUMMARIES: Final = {
    "deleted": "a reply changes when another VPC is used and deleted",
    "replaced": "a reply depends on a deleted VPC that had the same name and id",
}
_HTTP_HEAD: Final = re.compile(rb"HTTP/1\.\d .*?\r\n\r\n", re.DOTALL)
_IF_INTENDED: Final = (
    "If VPCs are meant to share this, write the id and your reason into the file of --accept (accept=).\n"
    "Without its part from @ on, the id covers all requests."
)


class _NotRun(Exception):
    """A run has not reached its end. The message says why."""


class InterferenceJudge:
    def __init__(self, run: Callable[..., Outcome], known: set[ids.Key]) -> None:
        """`run(kind, plan, **conditions)` performs a run. Problems in `known` are not looked for."""
        self.obstacle = ""
        """Why the first case that could not be judged has failed, or ""."""
        self._run = run
        self._known = known
        self._outcomes: dict[tuple[_Plan, int], Outcome] = {}
        self._constants: set[bytes] = set()
        """The words of replies that are known not to depend on the seed."""
        self._reads_marks = False
        """Whether the session has read a marked value back, so that `_marked_values` can see a leak."""

    def problems(
        self, case: Case, tokens: tuple[Token, ...], capture: Path | None = None
    ) -> Iterator[Problem]:
        """Yield the problems of a case with a second client. `tokens` are those of the session."""
        if capture is not None:  # for the report: files outlast a run, so earlier controls may be outdated
            self._outcomes.clear()

        plan: _Plan
        if isinstance(case.other, OtherVpc):
            plan = TenantsPlan.of(case.steps or (), case.other, case.other_steps, tokens)
        else:
            assert isinstance(case.other, RacingClient)
            plan = RacePlan(case.steps or (), case.other, case.other_steps, tokens)

        try:
            if capture is not None:
                self._outcome(plan, 0, capture=capture)
            if isinstance(plan, RacePlan):
                yield from self._race(plan)
            else:
                yield from self._marked_values(plan)
                yield from self._changed_replies(plan)
                yield from self._shared_tokens(plan)
        except _NotRun as error:
            self.obstacle = self.obstacle or str(error)

    def _outcome(self, plan: _Plan, seed: int, **conditions: Any) -> Outcome:
        if (plan, seed) not in self._outcomes:
            kind = RaceRun if isinstance(plan, RacePlan) else TenantsRun
            conditions |= {"seed": seed, "other_date": seed >= SAME_TIMES, "reply_limit": NEXT_BYTES}
            self._outcomes[plan, seed] = self._run(kind, plan, **conditions)

        outcome = self._outcomes[plan, seed]
        if not outcome.transcripts:
            raise _NotRun(outcome.failure or outcome.crash or f"the server hangs:\n{outcome.hang}")
        return outcome

    def _replies_now(self, plan: TenantsPlan) -> list[bytes]:
        """Return the first client's replies in a new run, which finds what earlier ones have stored."""
        self._outcomes.pop((plan, 0), None)
        return self._outcome(plan, 0).transcripts[0].replies

    def _own_replies(self, plan: _Plan) -> Replies:
        return lambda seed: self._outcome(plan, seed).transcripts[0].replies

    def _all_replies(self, plan: _Plan) -> Replies:
        return lambda seed: [b"".join(replies) for _, replies in self._outcome(plan, seed).transcripts]

    # Tenants

    def _marked_values(self, plan: TenantsPlan) -> Iterator[Problem]:
        """Yield a problem for each reply with a value that the deleted VPC has stored outside the run."""
        marks = marked_words(messages(plan.other_steps or ())) - marked_words(messages(plan.steps))
        if not marks or plan.other.when != "replaced":
            return

        # The reply to the marked message may merely echo it.
        own, other = self._outcome(plan, 0).transcripts
        if marks & marked_words(other.replies[-1:]) and not marks & marked_words(other.messages[-1:]):
            self._reads_marks = True

        # If the value does not outlast the run, the comparison with the control run finds it.
        leaked = marks & marked_words(own.replies)
        if not leaked or not leaked & marked_words(self._replies_now(plan.control())):
            return

        for index, reply in enumerate(own.replies):
            for word in sorted(leaked & marked_words([reply])):
                origin = _origin(label_after(reply[: reply.index(word)]) or "reply", plan.steps, index)
                if ("tenants", origin) not in self._known:
                    crossed = f"What has crossed: {excerpt(word)}, which only the deleted VPC has sent"
                    yield Problem("tenants", origin, _SUMMARIES["replaced"], self._details(plan, crossed))

    def unjudged_servers(self) -> list[str]:
        """Return the real servers in which data of earlier runs may have hidden that of a deleted VPC."""
        if self._reads_marks:
            return []
        outcomes = [outcome for (plan, _), outcome in self._outcomes.items() if isinstance(plan, TenantsPlan)]
        return sorted({name for outcome in outcomes for name in outcome.real_servers})

    def varies_between_runs(self, steps: Steps) -> bool:
        """Return whether a new VPC gets other replies in each of three equal runs, as from a counter."""
        plan = TenantsPlan.of(steps, OtherVpc("replaced"), steps, ()).control()
        try:
            return len({tuple(self._replies_now(plan)) for _ in range(3)}) == 3
        except _NotRun:  # `obstacle` reports such a service
            return False

    def _changed_replies(self, plan: TenantsPlan) -> Iterator[Problem]:
        def origin_of(difference: Difference) -> str:
            return _origin(difference.label or "reply", plan.steps, difference.reply)

        def is_new(difference: Difference) -> bool:
            return ("tenants", origin_of(difference)) not in self._known

        alone = self._own_replies(plan.control())
        beside_other = self._own_replies(plan)
        differences = lasting(alone, beside_other, is_new)
        if not differences and alone(0) != beside_other(0):
            differences = list(filter(is_new, self._after_others_token(plan)))
        differences = _bodies_first(differences, alone, beside_other)

        summary = _SUMMARIES.get(plan.other.when, "a reply depends on another VPC")
        for difference in differences:
            in_reply = [each for each in differences if each.reply == difference.reply]
            changes = [f"{excerpt(each.received)} in place of {excerpt(each.expected)}" for each in in_reply]
            start = max(0, difference.offset - SHOWN_BYTES // 2)
            crossed = (
                f"without the other VPC: {excerpt(alone(0)[difference.reply], start)}\n"
                f"with the other VPC:    {excerpt(beside_other(0)[difference.reply], start)}\n"
                f"What has crossed: {'; '.join(changes[:5])}"
            )
            yield Problem("tenants", origin_of(difference), summary, self._details(plan, crossed))

    def _after_others_token(self, plan: TenantsPlan) -> list[Difference]:
        """Return how the replies differ once the first client has sent a random token of the other VPC.

        It sends a recorded token if it has none of its own. That is valid only with the recording's seed.
        """
        own, other = self._outcome(plan, 0).transcripts
        sent = own.messages
        tokens = {token.recorded for token in plan.tokens} & _words(sent) & _words(other.replies)
        if not tokens:
            return []

        first_reply = next(number for number, message in enumerate(sent, 1) if tokens & _words([message]))
        return lasting(
            self._own_replies(plan.control()),
            lambda seed: own.replies,
            lambda difference: difference.reply >= first_reply,
            rule=is_constant_but_missing,
        )

    def _shared_tokens(self, plan: TenantsPlan) -> Iterator[Problem]:
        """Yield a problem for each word that both VPCs receive, and that is another one with each seed."""

        @functools.cache
        def words_of(seed: int) -> tuple[set[bytes], set[bytes]]:
            own, other = self._outcome(plan, seed).transcripts
            return _words(own.replies), _words(other.replies)

        def shared_tokens(seed: int, other_seed: int) -> set[bytes]:
            own, other = words_of(seed)
            shared = (own & other) - self._constants
            if shared:
                own, other = words_of(other_seed)
                self._constants |= shared & (own | other)
            return shared - self._constants

        if not all(shared_tokens(*seeds) for seeds in permutations(range(SAME_TIMES), 2)):
            return

        tokens = shared_tokens(0, 1)
        for index, reply in enumerate(self._outcome(plan, 0).transcripts[0].replies):
            for token in sorted(tokens & _words([reply]), key=lambda word: (reply.index(word), word)):
                label = "" if is_binary(reply) else label_after(reply[: reply.index(token)])
                origin = _origin(label or "reply", plan.steps, index)
                if ("tenants", origin) not in self._known:
                    details = self._details(plan, f"What has crossed: {excerpt(token)}, which both receive")
                    yield Problem("tenants", origin, "a random token reaches two VPCs", details)

    def _details(self, plan: TenantsPlan, crossed: str) -> str:
        other = plan.other
        outcome = self._outcome(plan, 0)
        in_common = {
            "names": f"the same address and {'names' if other.leaves_first else 'namespace'}",
            "address": "the same address",
            "nothing": "another address",
        }
        lines = [
            f"{_STORIES[other.when].format(at=other.at)}:",
            *_transcript(outcome.transcripts[1]),
            f"A Pod of this VPC, with {in_common[other.shares]}:",
            *_transcript(outcome.transcripts[0]),
            *[raised.trace for raised in outcome.observed.raised if not raised.is_expected][:1],
        ]
        return "\n".join([*lines, "", crossed, "", _IF_INTENDED])

    # Races

    def _race(self, plan: RacePlan) -> Iterator[Problem]:
        own_message = messages(plan.steps)[plan.other.at]
        other_message = messages(plan.other_steps)[-1]
        problem = Problem(
            "races",
            _name_of(own_message),
            "two simultaneous messages give a result that neither of their orders gives",
            "",
            same_cause=(("races", _name_of(other_message)),),
        )
        if problem.is_among(self._known):
            return

        at_once = self._all_replies(plan)
        orders = [self._all_replies(plan.control("first")), self._all_replies(plan.control("second"))]
        if any(in_order(0) == at_once(0) for in_order in orders):
            return
        if not all(lasting(in_order, at_once, rule=is_constant_in_both) for in_order in orders):
            return

        lines = [
            f"A sends {excerpt(own_message)}",
            f"B sends {excerpt(other_message)}, {plan.other.delay_us / 1000:g} ms later",
        ]
        titles = {"At once": plan, "A, then B": plan.control("first"), "B, then A": plan.control("second")}
        for title, shown_plan in titles.items():
            own, other = self._outcome(shown_plan, 0).transcripts
            reply, *later = own.replies[1 + plan.other.at :]
            lines += [f"{title}:", f"  A receives {excerpt(reply)}, and later {excerpt(b''.join(later))}"]
            lines.append(f"  B receives {excerpt(other.replies[-1])}")
        yield problem._replace(details="\n".join(lines))


def _bodies_first(differences: list[Difference], alone: Replies, beside_other: Replies) -> list[Difference]:
    """Put what differs in an HTTP body before the headers that may only follow from it, such as ETag. Leave
    out the length of such a body.
    """

    def is_in_head(difference: Difference) -> bool:
        head = _HTTP_HEAD.match(alone(0)[difference.reply])
        return head is not None and difference.offset < head.end()

    def is_length_of_changed_body(difference: Difference) -> bool:
        if not is_in_head(difference) or difference.label.lower() != "content-length":
            return False
        # `differences` lacks a body that the user has accepted, so look again.
        in_reply = lasting(alone, beside_other, lambda each: each.reply == difference.reply)
        return not all(map(is_in_head, in_reply))

    return sorted((each for each in differences if not is_length_of_changed_body(each)), key=is_in_head)


def _words(replies: Sequence[bytes]) -> set[bytes]:
    """Return the parts of the replies that may be random tokens."""
    words = set()
    for reply in replies:
        words.update(LONG_WORD.findall(reply))
        if is_binary(reply) or not reply.isascii():
            last_start = max(0, min(len(reply), _MAX_BINARY) - _BINARY_TOKEN_BYTES)
            words.update(reply[start : start + _BINARY_TOKEN_BYTES] for start in range(last_start + 1))
    return words


def _origin(label: str, steps: Steps, reply: int) -> str:
    """Return the origin for a labelled value in a reply to `steps`. Reply 0 precedes the first message."""
    request = _name_of(messages(steps)[reply - 1]) if reply else "greeting"
    return f"{ids.as_origin(label)}@{request}"


def _name_of(message: bytes) -> str:
    """Return a message's first two words without digits, or else a digest of it."""
    return ids.as_origin("-".join(names_in(message[:200])[:2])) or hashlib.sha256(message).hexdigest()[:4]


def _transcript(transcript: Transcript) -> Iterator[str]:
    sent = [b"", *transcript.messages]
    for message, reply in zip(sent[: 1 + _SHOWN_EXCHANGES], transcript.replies, strict=False):
        if message:
            yield f"  sends    {excerpt(message)}"
        if reply:
            yield f"  receives {excerpt(reply)}"
    if len(sent) > 1 + _SHOWN_EXCHANGES:
        yield f"  … ({len(sent) - 1:,} messages in all)"
