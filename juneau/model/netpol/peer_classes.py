"""Sorts Pods into classes by the selectors of one Vpc's NetworkPolicies. Pure.

A class stands for the Pods that the same selectors match. Its number follows from those selectors alone, so
it means the same in every Vpc and in every daemon.
"""

from __future__ import annotations

import marshal
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address
from itertools import chain, islice
from operator import itemgetter
from typing import Final, NamedTuple, TypeAlias, TypeVar

from juneau.model.netpol.port_sets import number_of
from juneau.model.netpol.semantics import Member, Pods, Selector
from juneau.model.steps import Budget, Steps

_PER_STEP: Final = 64
_PORTS_PER_COMPARISON: Final = 8
_QUESTION: Final = itemgetter(0)
_MARSHAL_VERSION: Final = 2
"""Faster than `repr`. Later versions write an object differently if it occurs twice."""
_K = TypeVar("_K")
LabelsOf: TypeAlias = Callable[[str], Mapping[str, str] | None]
"""Returns the labels of a namespace."""
_Fact: TypeAlias = tuple[int, tuple[int, ...]]
"""`Pods.number` of some Pods that a peer is among, and `Pods.numbers` of it."""
_Facts: TypeAlias = tuple[_Fact, ...]
"""Sorted."""


def place_of(subnet_id: int, address: IPv4Address) -> int:
    return subnet_id << 32 | int(address)


def address_at(place: int) -> tuple[int, IPv4Address]:
    """Return the arguments of `place_of`."""
    return place >> 32, IPv4Address(place & 0xFFFF_FFFF)


class Group(NamedTuple):
    """The Pods of a Vpc that another can reach."""

    vpc: str
    only_backends: bool = False
    """Only those behind the Services that other Vpcs may call."""


class Peers:
    """The Pods of a Group, on all nodes, by their places."""

    def __init__(self) -> None:
        self.members: dict[int, Member] = {}
        self.namespaces: dict[str, set[int]] = {}
        self.watchers: dict[str, Classes] = {}
        """By the Vpc whose selectors make them."""
        self._by_label: dict[tuple[str, str, str], set[int]] | None = None
        """By namespace or "", key and value. It is made on first use."""

    def put(self, place: int, member: Member | None) -> None:
        if old := self.members.pop(place, None):
            _discard(self.namespaces, old.namespace, place)
            for key in _labels(old) if self._by_label is not None else ():
                _discard(self._by_label or {}, key, place)
        if member is not None:
            self.members[place] = member
            self.namespaces.setdefault(member.namespace, set()).add(place)
            if self._by_label is not None:
                _index(self._by_label, place, member)

    def labelled(self, pods: Pods) -> Steps[list[set[int]] | None]:
        """Return the places with a label that `pods` need, the rarest one. None: they need none."""
        needed = [each for each in pods.selector.requirements if each.operator == "In"]
        if not needed:
            return None
        if self._by_label is None:
            made: dict[tuple[str, str, str], set[int]] = {}
            for place, member in self.members.items():
                _index(made, place, member)
                yield
            self._by_label = made
        index, namespace = self._by_label, pods.namespace
        choices = ([index.get((namespace, key, each)) for each in set(values)] for key, _, values in needed)
        return min((list(filter(None, each)) for each in choices), key=lambda sets: sum(map(len, sets)))


class Questions:
    """The sets of Pods that tell classes apart."""

    def __init__(self) -> None:
        self.all: dict[int, Pods] = {}
        self.by_namespace: dict[str, list[Pods]] = {}
        self.cost = 0
        """Of comparing one Pod with all."""

    def add(self, pods: Pods) -> None:
        self.all[pods.number] = pods
        self.by_namespace.setdefault(pods.namespace, []).append(pods)
        self.cost += pods.cost


@dataclass(slots=True)
class _Class:
    facts: _Facts
    places: set[int] = field(default_factory=set)


@dataclass(slots=True)
class Moves:
    """What has changed in `Classes`."""

    places: set[int] = field(default_factory=set)
    classes: set[int] = field(default_factory=set)
    """Those that have got their first member, or lost their last."""
    questions: set[int] = field(default_factory=set)
    """Those that the members of these classes are among."""


class Classes:
    """The classes of one Group for one Vpc."""

    def __init__(self, peers: Peers, labels_of: LabelsOf) -> None:
        self.peers, self._labels_of = peers, labels_of
        self.at: dict[int, int] = {}
        """By place."""
        self.of_question: dict[int, dict[int, tuple[int, ...]]] = {}
        """The classes whose members are among some Pods, each with `Pods.numbers`."""
        self.named_ports: Counter[int] = Counter()
        """By question: how many such numbers there are."""
        self.matches = 0
        """Pairs of a Pod and a question that it is among."""
        self.outdated: set[int] = set()
        """The places whose Pods have changed."""
        self.is_new = True
        """All places are outdated."""
        self.is_closed = False
        """It is over quota, so no Pod has a class."""
        self.moves = Moves()
        self._classes: dict[int, _Class] = {}

    def example(self, number: int) -> Member | None:
        found = self._classes.get(number)
        return self.peers.members.get(next(iter(found.places))) if found else None

    def update(self, questions: Questions, fresh: Collection[Pods], work: Budget) -> Steps[None]:
        """Classify the outdated places, and all by the `fresh` questions. Raises OverQuota."""
        outdated, self.outdated = self.outdated, set()
        if self.is_closed and not self.is_new:
            return
        if self.is_new or 2 * len(outdated) * questions.cost > work.left:
            self.is_new = self.is_closed = False
            wanted = yield from self._by_question(questions.all.values(), work)
            outdated = set(self.at)
        else:
            wanted = yield from self._by_question(fresh, work)
            for place, facts in wanted.items():
                facts.extend(self._facts_at(place))
                yield
            for place in outdated:
                wanted[place] = yield from self._by_place(place, questions, work)
        numbers: dict[_Facts, int] = {}
        for place in outdated.union(wanted):
            yield from self._move(place, tuple(sorted(wanted.get(place, ()))), numbers)

    def close(self) -> Steps[None]:
        self.is_new, self.is_closed = False, True
        for place in list(self.at):
            yield from self._move(place, (), {})

    def _by_question(self, asked: Collection[Pods], work: Budget) -> Steps[dict[int, list[_Fact]]]:
        found: defaultdict[int, list[_Fact]] = defaultdict(list)
        covered: dict[Selector, list[set[int]]] = {}
        compare: Callable[[Member], tuple[int, ...]]
        for pods in asked:
            work.spend(pods.cost)
            candidates, compare = (yield from self.peers.labelled(pods)), partial(self._compare, pods)
            if candidates is None:
                candidates, compare = (yield from self._covered(pods, covered, work)), pods.numbers
            work.spend(pods.cost * sum(map(len, candidates)))
            plain, members = (pods.number, (0,)), self.peers.members
            for batch in _batches(chain.from_iterable(candidates), 1 + _PER_STEP // pods.cost):
                if pods.port:
                    work.spend(sum(len(members[place].ports) for place in batch) // _PORTS_PER_COMPARISON)
                for place in batch:
                    if numbers := compare(members[place]):
                        found[place].append((pods.number, numbers) if pods.port else plain)
                yield
            yield
        return found

    def _covered(
        self, pods: Pods, known: dict[Selector, list[set[int]]], work: Budget
    ) -> Steps[list[set[int]]]:
        """Return the places of each namespace that `pods` cover."""
        wanted, namespaces = pods.namespaces, self.peers.namespaces
        if isinstance(wanted, str):
            return [namespaces.get(wanted, set())]
        if wanted not in known:
            names = wanted.names()
            work.spend(pods.cost * len(namespaces if names is None else names))
            known[wanted] = []
            for name in namespaces if names is None else names:
                if name in namespaces and pods.covers(name, self._labels_of(name)):
                    known[wanted].append(namespaces[name])
                yield
        return known[wanted]

    def _by_place(self, place: int, questions: Questions, work: Budget) -> Steps[list[_Fact]]:
        member, found = self.peers.members.get(place), list[_Fact]()
        if member is not None:
            for namespace in (member.namespace, ""):
                for pods in questions.by_namespace.get(namespace, ()):
                    work.spend(pods.cost + (len(member.ports) // _PORTS_PER_COMPARISON if pods.port else 0))
                    if numbers := self._compare(pods, member):
                        found.append((pods.number, numbers))
                    yield
        return found

    def _compare(self, pods: Pods, member: Member) -> tuple[int, ...]:
        is_covered = pods.covers(member.namespace, self._labels_of(member.namespace))
        return pods.numbers(member) if is_covered else ()

    def _facts_at(self, place: int) -> _Facts:
        return self._classes[self.at[place]].facts if place in self.at else ()

    def _move(self, place: int, facts: _Facts, numbers: dict[_Facts, int]) -> Steps[None]:
        yield
        before = self._facts_at(place)
        if facts == before:
            return
        self.moves.places.add(place)
        self.matches += len(facts) - len(before)
        if old := self.at.pop(place, 0):
            self._classes[old].places.remove(place)
            if not self._classes[old].places:
                del self._classes[old]
                yield from self._announce(old, before, is_there=False)
        if facts:
            number = numbers.get(facts) or numbers.setdefault(
                facts, number_of(marshal.dumps(facts, _MARSHAL_VERSION))
            )
            if number not in self._classes:
                yield from self._announce(number, facts, is_there=True)
                self._classes[number] = _Class(facts)
            self._classes[number].places.add(place)
            self.at[place] = number

    def _announce(self, number: int, facts: _Facts, *, is_there: bool) -> Steps[None]:
        self.moves.classes.add(number)
        of_question, sign = self.of_question, 1 if is_there else -1
        for batch in _batches(facts, _PER_STEP):
            self.moves.questions.update(map(_QUESTION, batch))
            for question, ports in batch:
                if ports != (0,):
                    self.named_ports[question] += sign * len(ports)
                if question not in of_question:
                    of_question[question] = {number: ports}
                elif is_there:
                    of_question[question][number] = ports
                elif len(of_question[question]) > 1:
                    del of_question[question][number]
                else:
                    del of_question[question], self.named_ports[question]
            yield


def _batches(items: Iterable[_K], size: int) -> Iterator[list[_K]]:
    left = iter(items)
    while batch := list(islice(left, size)):
        yield batch


def _labels(member: Member) -> Iterator[tuple[str, str, str]]:
    for key, value in (member.labels or {}).items():
        yield member.namespace, key, value
        yield "", key, value


def _index(by_label: dict[tuple[str, str, str], set[int]], place: int, member: Member) -> None:
    for key in _labels(member):
        by_label.setdefault(key, set()).add(place)


def _discard(index: dict[_K, set[int]], key: _K, place: int) -> None:
    index[key].remove(place)
    if not index[key]:
        del index[key]
