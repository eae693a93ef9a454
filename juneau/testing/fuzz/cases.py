"""Makes the cases for a server from its ordinary session: systematic ones, random ones, and a Hypothesis
strategy.

The session is the steps of one ordinary client, such as `Send` (one message), `Receive` and `Pause`. A case
is a variation of it for one test run, and a family is a named group of cases of one kind. To cut a message is
to send it in several TCP segments, with a pause between them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise, product
from random import Random
from typing import Any, Final, TypeVar

from hypothesis import strategies as st

from juneau.netstack.types import MILLISECOND, SECOND
from juneau.testing.fuzz.dictionary import Dictionary
from juneau.testing.fuzz.mutations import EDGE, Edit, Mutator, apply, changes_a_length, edges, unknown_word
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.search import Family
from juneau.testing.fuzz.session import CUT, Session, Steps, cut, duration, is_valid, joined, messages
from juneau.testing.fuzz.sources import Program
from juneau.testing.fuzz.target import SOCKET_BUFFER
from juneau.testing.strategies import (
    Abort,
    Close,
    Pause,
    Receive,
    ResumeReading,
    Send,
    Shutdown,
    StartTls,
    Step,
    StopReading,
    conversations,
    damaged,
)

T = TypeVar("T")

MAX_POINTS: Final = 20_000
MANY: Final = 20
"""The number of concurrent clients in a case where all of them reset their connections. That exhausts the
pool of a server that fails to free a worker or slot after a reset.
"""
PAUSES: Final = Pause(1_300 * MILLISECOND), Pause(70 * SECOND)
"""Two pauses: one that is longer than common polling intervals, and one longer than common timeouts."""
_STALL: Final = Pause(4 * SECOND)
_BRIEF_STALL: Final = Pause(500 * MILLISECOND)
"""A time without reading that is so short that no server may take the client for dead."""
_CHANGES: Final = 1, 1, 2, 2, 3, 4, 8, 16, 16, 32
"""The choices for how many changes a random case makes to the session; a repeated number is more likely. Many
changes in one case save time: a connection costs as much as twenty messages, and many servers go on after an
error.
"""
_MAX_REPEATED: Final = 40
_MAX_DATAGRAM: Final = 65_507


def _family(
    name: str, items: Sequence[Any], make: Callable[..., Sequence[Step]], size: int = 0
) -> Family[Case]:
    return Family(name, size or len(items), (Case(tuple(make(*item))) for item in items))


def _listed(name: str, cases: Iterator[Case], *, may_batch: bool = False) -> Family[Case]:
    distinct = list(dict.fromkeys(cases))
    return Family(name, len(distinct), iter(distinct), 1 if may_batch else 2, may_batch)


def on_the_link(steps: Steps | None, packets: int) -> Family[Case]:
    """Return cases in which the link splits segments or resets the connection, whatever the bytes mean.

    They also work for TLS records, and for the user's own client, which runs if `steps` is None. `packets` is
    the number of packets that the client sends in the ordinary session.
    """
    cases = [Case(steps, split=size) for size in (1, 2, 7, 100)]
    return _listed("on the link", iter(cases + [Case(steps, reset_after=n) for n in range(2, packets)]))


class Cases:
    """Makes the cases for one session.

    A message is named by its index in the session's steps. A point is such an index and an offset in that
    message.
    """

    def __init__(
        self, session: Session, seed: int, program: Program | None = None, *, pipelines: bool = False
    ) -> None:
        """Prepare the cases for `session`. `seed` decides their order and their random changes.

        `program` names the server's code, whose words and numbers are used to mutate messages. `pipelines`
        says whether the server gives the same replies if the client does not wait for them. If so, most
        mutated cases do not wait.
        """
        self._hurried = session.in_one_go if pipelines else lambda steps: steps
        self._session = session
        self._steps = session.steps
        self._messages = session.messages
        self._random = Random(seed)
        self._mutator = Mutator(Dictionary(program or Program()), list(self._messages.values()), self._random)

    def families(self) -> list[Family[Case]]:
        """Return the families of systematic cases, such as cut, reset or mutated messages. The first cases of
        each family are a fair sample of that family, so a search may stop early.
        """
        points = self._points()
        count = len(self._session.data) - len(self._messages)
        mutations = [
            self._edited("resized", self._mutator.of_sizes),
            self._edited("mutated", self._mutator.of_bytes),
            self._edited("with the server's words", self._mutator.of_words),
        ]
        order = _listed("out of order", self._out_of_order(), may_batch=True)
        if self._session.udp:
            short = _family("truncated", points, lambda i, at: self._with(i, self._messages[i][:at]), count)
            return [_listed("whole", self._whole_datagrams()), order, short, *mutations]
        pairs = {
            later: index for index, later in pairwise(self._messages) if self._session.may_pipeline(later)
        }
        pipelined = [(pairs[index], index, at) for index, at in points if index in pairs]
        paused = [(*point, pause) for point in points for pause in self._pauses(point[0])]
        return [
            _listed("whole", self._whole(pairs)),
            _listed("read slowly and closed", self._closed_by_server())._replace(weight=4),
            _listed("ended between messages", self._ended(), may_batch=True),
            _family("cut", points, lambda index, at: self._cut(index, [at], CUT), count)._replace(weight=2),
            _family("half-closed", points, lambda i, at: self._until(i, at, Shutdown(), Receive()), count),
            _family("reset", points, lambda i, at: self._until(i, at, CUT, Abort()), count),
            _family("paused", paused, lambda index, at, pause: self._cut(index, [at], pause)),
            _family("pipelined and cut", pipelined, self._pipelined),
            order,
            self._single_words(),
            *mutations,
        ]

    def _shuffled(self, items: list[T]) -> list[T]:
        return self._random.sample(items, len(items))

    def _points(self) -> list[tuple[int, int]]:
        """Return the points at which to cut or end messages, each as the message's index and an offset.

        Offsets next to either end of a message come first, then those at control characters such as line
        breaks. The middle of a long message comes last, and may only be sampled.
        """

        def rank(point: tuple[int, int]) -> int:
            data = self._messages[point[0]]
            at = point[1]
            distance = min(at, len(data) - at)
            if distance < 3:
                return 0
            if distance > EDGE:
                return 3
            is_at_control_character = min(data[at - 1 : at + 1]) < 32
            return 1 if is_at_control_character else 2

        points = []
        for index, data in self._messages.items():
            middle = range(EDGE, len(data) - EDGE)
            sample = self._random.sample(middle, min(len(middle), MAX_POINTS // len(self._messages)))
            points += [(index, at) for at in [*edges(data)[1:], *sample]]
        return sorted(self._shuffled(points), key=rank)

    def _waits(self, index: int) -> Steps:
        """Return the steps between the message at step `index` and the next message."""
        return self._steps[index + 1 : self._session.end_of(index)]

    def _pauses(self, index: int) -> list[Pause]:
        """Return the pauses to try within the message at step `index`: 1.3 s and 70 s (`PAUSES`), and before
        them a shorter one if the server delays its reply to that message.

        A server that is slow to reply may also be slow to read, and would then not notice a mere cut. So the
        shorter pause lasts just longer than that delay, which counts up to 250 ms.
        """
        latency = min(duration(self._waits(index)), SECOND // 4)
        if latency:
            return [Pause(latency + MILLISECOND), *PAUSES]
        return list(PAUSES)

    def _cut(self, index: int, offsets: Sequence[int], pause: Pause) -> Steps:
        """Return the whole session, with the message at step `index` cut at the byte offsets `offsets`, and
        `pause` between its pieces.

        The later messages stay, because a cut may change what the server stores.
        """
        return *self._steps[:index], *cut(self._messages[index], offsets, pause), *self._steps[index + 1 :]

    def _all_cut(self, offsets: Callable[[bytes], Sequence[int]]) -> Steps:
        pieces = (cut(s.data, offsets(s.data)) if isinstance(s, Send) else [s] for s in self._steps)
        return tuple(step for each in pieces for step in each)

    def _until(self, index: int, at: int, *end: Step) -> Steps:
        return joined((*self._steps[:index], Send(self._messages[index][:at]), *end))

    def _pipelined(self, first: int, last: int, at: int = 0, *between: Step) -> Steps:
        """Return steps that send the messages at the indexes `first` to `last` without waiting for replies.

        The steps `between` follow each but the last message. With `at`, the last message is cut at that
        offset.
        """
        span = self._steps[first:last]
        early = [each for step in span if not isinstance(step, Receive) for each in (step, *between)]
        waits = [step for step in span if isinstance(step, Receive)]
        final = cut(self._messages[last], [at])
        return joined((*self._steps[:first], *early, *final, *waits, *self._waits(last)))

    def _slow_reader(self, first: int, last: int, stall: Pause, *end: Step) -> Steps:
        """Return steps that read nothing while the messages `first` to `last` are sent, and during `stall`.

        The steps `end` follow. Without them, the client resumes reading and waits for the replies.
        """
        span = self._steps[first : last + 1] + self._waits(last)
        count = next((n for n, s in enumerate(span) if not isinstance(s, Send | Receive | Pause)), len(span))
        blind = [Pause(s.delay + MILLISECOND) if isinstance(s, Receive) else s for s in span[:count]]
        waits = [step for step in span[:count] if isinstance(step, Receive)]
        end = end or (ResumeReading(), *waits, *span[count:])
        return *self._steps[:first], StopReading(), *blind, stall, *end

    def _whole(self, pairs: dict[int, int]) -> Iterator[Case]:
        bytewise = self._all_cut(edges)
        yield Case(bytewise)
        yield Case(self._steps, short_sends=True)
        runs: dict[int, int] = {}  # for each message, the first one with which it can be pipelined
        for index in self._messages:
            runs[index] = runs[pairs[index]] if index in pairs else index
        longest = {first: last for last, first in runs.items()}
        for first, last in longest.items():
            yield Case(self._slow_reader(first, last, _STALL))
            yield Case(self._pipelined(first, last))
        greeting = self._session.through(0)
        if greeting:
            start = 1 if isinstance(greeting[0], StartTls) else 0
            stall = StopReading(), Pause(duration(greeting) + _STALL.duration), ResumeReading()
            yield Case((*greeting[:start], *stall, *greeting[start:]))
        yield Case(self._steps, clients=2)
        yield Case(self._all_cut(lambda data: [1]), clients=2)
        yield Case(self._all_cut(lambda data: [len(data) - 1]), clients=2)
        for size in (2, 3, 7):
            yield Case(self._all_cut(lambda data: edges(data)[::size]))  # noqa: B023
        for index in self._shuffled(list(self._messages))[:EDGE]:
            if index in pairs:
                yield Case(self._pipelined(pairs[index], index))
                yield Case(self._pipelined(pairs[index], index, 0, CUT))
            yield Case(self._slow_reader(index, index, PAUSES[1]))
            yield Case(self._slow_reader(index, index, _STALL, Abort()))
            yield Case(self._cut(index, edges(self._messages[index]), Pause(MILLISECOND)))
            for pause in PAUSES:
                yield Case((*self._steps[:index], pause, *self._steps[index:]))

    def _closed_by_server(self) -> Iterator[Case]:
        """Yield cases that read a reply slowly, and give the server a reason to close after it.

        Only replies larger than `SOCKET_BUFFER` get cases. The reasons are a half-close, further bytes, and a
        number in the request that is lowered by one, as for an older version of its protocol.
        """
        for index, data in self._messages.items():
            waits = self._waits(index)
            if sum(step.size for step in waits if isinstance(step, Receive)) <= SOCKET_BUFFER:
                continue
            reads = [step for step in waits if isinstance(step, Receive)]
            rest: Steps = (_BRIEF_STALL, ResumeReading(), *reads)
            stalled = self._slow_reader(index, index, CUT, CUT)[:-1]
            yield Case((*stalled, *rest))
            yield Case((*stalled, Shutdown(), *rest))
            yield Case((*stalled, Send(b"\0qz\r\n\r\n"), *rest))
            at = stalled.index(Send(data), index)
            for number in re.finditer(rb"[0-9]{1,9}", data[:EDGE]):
                edit = Edit(*number.span(), b"%d" % abs(int(number[0]) - 1))
                changed = Send(apply(data, edit, with_lengths=True))
                yield Case((*stalled[:at], changed, *stalled[at + 1 :], *rest))

    def _ended(self) -> Iterator[Case]:
        """Yield cases that end the session before, during and after each reply.

        Some wait afterwards, because timers of the server may fire much later.
        """
        ends: list[Steps] = [(Abort(), PAUSES[1]), (Shutdown(), Receive()), (Close(),)]
        counts = self._shuffled(list(range(len(self._steps) + 1)))[:EDGE]
        for end, count in product(ends, counts):
            before = self._steps[:count]
            following = self._steps[count : count + 1]
            yield Case((*before, Pause(1), *end))
            delay = duration(following)
            if delay:
                yield Case((*before, Pause(delay // 2), *end))
            if following and isinstance(following[0], Receive):
                yield Case((*before, Receive(1, delay), *end))
            yield Case((*before, *end))
            if sum(step.size for step in before if isinstance(step, Receive)) < _MAX_DATAGRAM:
                yield Case((*before, CUT, Abort()), clients=MANY)

    def _whole_datagrams(self) -> Iterator[Case]:
        yield Case(self._steps, clients=2)
        for index, data in list(self._messages.items())[:EDGE]:
            yield Case((*self._steps[: index + 1], CUT, Close(), PAUSES[1]))
            yield Case((*self._steps[:index], PAUSES[1], *self._steps[index:]))
            for other in (b"", data + b"\0", data.ljust(_MAX_DATAGRAM, b"\0")):
                yield Case(self._with(index, other))

    def _out_of_order(self) -> Iterator[Case]:
        steps = self._steps
        for index in self._shuffled(list(self._messages))[:EDGE]:
            end = self._session.end_of(index)
            if Shutdown() not in steps[index : self._session.end_of(end)]:
                later = self._session.end_of(end)
                yield Case(steps[:index] + steps[end:])
                yield Case(steps[:end] + steps[index:])
                yield Case(steps[:index] + steps[end:later] + steps[index:end] + steps[later:])
        without_tls = tuple(step for step in steps if not isinstance(step, StartTls))
        if without_tls != steps:
            yield Case(without_tls)

    def _edited(self, name: str, edits: Callable[[bytes], Iterator[Edit]]) -> Family[Case]:
        """Return a family with a case for each of the `edits` of each message, or of 40 random messages if
        there are more.

        If an edit resizes a part that a length field of the message covers, it is tried with the old and with
        the adjusted length.
        """
        items = []
        for index in self._shuffled(list(self._messages))[: MAX_POINTS // EDGE]:
            data = self._messages[index]
            for edit in dict.fromkeys(edits(data)):
                items.append((index, edit, False))
                if changes_a_length(data, edit):
                    items.append((index, edit, True))

        def make(index: int, edit: Edit, with_lengths: bool) -> Steps:
            data = apply(self._messages[index], edit, with_lengths=with_lengths)
            return self._hurried(self._with(index, data))

        return _family(name, self._shuffled(items), make)

    def _single_words(self) -> Family[Case]:
        """Return the family of cases that end with a request in which one word is replaced.

        Nothing follows the request, so the case shows whether the server has answered just that one.
        """
        requests = list(filter(self._session.has_reply, self._messages))[: MAX_POINTS // EDGE]
        items = [(n, edit) for n in requests for edit in self._mutator.of_single_words(self._messages[n])]
        items.sort(key=lambda item: item[1] != unknown_word(self._messages[item[0]], *item[1][:2]))
        return _family("with one other word", items, self._session.with_edit)

    def _with(self, index: int, data: bytes) -> Steps:
        return *self._steps[:index], self._send(data), *self._steps[index + 1 :]

    def _send(self, data: bytes) -> Send:
        return Send(data[:_MAX_DATAGRAM] if self._session.udp else data)

    def endless(self) -> Family[Case]:
        """Return an endless family of cases, for the time that the systematic ones leave. Each makes up to 32
        random changes to the session, which mutate, insert, drop, move or repeat messages.
        """
        cases = (Case(steps) for steps in iter(self._random_steps, None) if is_valid(steps))
        return Family("mutated at random", None, cases, weight=6)

    def _random_steps(self) -> Steps:
        random = self._random
        exchanges = [list(self._steps[index : self._session.end_of(index)]) for index in self._messages]
        known = exchanges[:]
        last = 0
        changes = random.choice(_CHANGES)
        for _ in range(changes):
            at = random.randrange(len(exchanges))
            last = max(last, at)
            choice = random.randrange(20 if changes < 5 else 60)
            if choice == 0 and len(exchanges) > 1:
                del exchanges[at]
            elif choice == 1:
                exchanges.insert(random.randrange(len(exchanges)), exchanges.pop(at))
            elif choice == 2 and len(exchanges) < _MAX_REPEATED and exchanges[at] in known:
                exchanges[at:at] = [exchanges[at]] * random.choice((1, 1, 1, 2, 2, 5, 12, _MAX_REPEATED))
                last = len(exchanges)
            else:
                if choice > 12:  # one more message, so that the state that the session builds up stays
                    choices = [exchanges[at]] if len(messages(exchanges[at])[0]) < EDGE else []
                    if random.random() < 0.3:
                        at += 1
                    last += 1
                    choices.append(random.choice(known))
                    exchanges.insert(at, random.choice(choices))
                [data] = messages(exchanges[at])
                waits = exchanges[at][1:]
                for _ in range(random.choice((1, 1, 1, 1, 2, 2, 3))):
                    data = self._mutator.mutate(data)
                exchanges[at] = [self._send(data), *waits]
        kept = exchanges[: last + random.choice((1, 2, len(exchanges)))]
        steps = *self._session.through(0), *(step for exchange in kept for step in exchange)
        return self._hurried(steps) if random.random() < 0.8 else steps

    # For Hypothesis

    def strategy(self) -> st.SearchStrategy[Case]:
        known = st.sampled_from(list(self._messages.values()) or [b"\r\n"])
        free = conversations(known | damaged(known), max_steps=4).map(self._after_greeting)
        changed = st.composite(self._draw)()
        steps = (
            changed if self._session.udp else st.integers(0, 7).flatmap(lambda n: free if n == 7 else changed)
        )
        return st.tuples(steps, st.sampled_from([1, 1, 1, 1, 2])).map(lambda drawn: Case(*drawn))

    def variations(self) -> st.SearchStrategy[Case]:
        """Return a strategy that draws the session itself, or a case for one client. It shrinks to the
        session.
        """
        whole = [self._steps]
        if not self._session.udp and len(self._session.data) <= EDGE:
            whole += [self._all_cut(edges), self._session.in_one_go(self._steps)]
        return st.one_of(st.sampled_from(whole), st.composite(self._draw)()).map(Case)

    def _after_greeting(self, steps: list[Step]) -> Steps:
        greeting = [step for step in self._session.through(0) if step != Shutdown()]
        return joined((*greeting, *steps, Receive()))

    def _draw(self, draw: st.DrawFn) -> Steps:
        """Draw the session's steps with up to six changes, each of which cuts, mutates, repeats or pipelines
        a message. A TCP session may also end early. The first value of each choice changes the least, so that
        Hypothesis shrinks towards the session.
        """
        steps = list(self._steps)
        udp = self._session.udp
        kinds = ["mutate", "pipeline", "repeat"] if udp else ["cut", "pipeline", "mutate", "cut", "repeat"]
        pauses = st.sampled_from([CUT, CUT, Pause(MILLISECOND), Pause(100 * MILLISECOND), *PAUSES])
        for kind in draw(st.lists(st.sampled_from(kinds), max_size=6 if self._messages else 0)):
            index = draw(st.sampled_from([n for n, step in enumerate(steps) if isinstance(step, Send)]))
            [data] = messages([steps[index]])
            if kind == "cut":
                steps[index : index + 1] = cut(data, [draw(st.integers(0, len(data)))], draw(pauses))
            elif kind == "mutate":
                steps[index] = Send(draw(damaged(st.just(data)))[: _MAX_DATAGRAM if udp else None])
            elif kind == "repeat":
                steps.insert(index, steps[index])
            else:
                while index and isinstance(steps[index - 1], Receive):
                    steps.insert(index, steps.pop(index - 1))
                    index -= 1
        if udp:
            return tuple(steps)
        ends: list[Steps] = [(), (), (), (Abort(),), (Shutdown(), Receive()), (Close(),)]
        end = draw(st.sampled_from(ends))
        if end:
            steps[draw(st.integers(0, len(steps))) :] = [draw(pauses), *end]
            if draw(st.integers(0, 3)) == 3:
                steps.insert(draw(st.integers(0, len(steps) - len(end))), StopReading())
        return joined(steps)
