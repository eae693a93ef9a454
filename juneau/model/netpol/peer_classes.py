"""Sorts Pods into classes by the selectors of one Vpc's NetworkPolicies. Pure.

A class stands for the Pods that the same selectors match. Its id is a hash of those selectors alone, so it
means the same in every Vpc and in every daemon. A *peer key* identifies a Pod: it packs its Subnet id and its
address into one integer. A *group* (`PeerGroup`) is a set of Pods that are classified together: all Pods of
some Vpc, or only the backends of its Services that other Vpcs may connect to.
"""

from __future__ import annotations

import marshal
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address
from itertools import chain
from operator import itemgetter
from typing import Final, NamedTuple, TypeAlias, TypeVar

from juneau.base.interruptible_work import Budget, Steps, batched
from juneau.model.netpol.port_sets import content_id
from juneau.model.netpol.semantics import NO_NAMED_PORT, PeerSelector, PolicyPod, Selector

_PER_STEP: Final = 64
_PORTS_PER_COMPARISON: Final = 8
_SELECTOR_ID: Final = itemgetter(0)
_MARSHAL_VERSION: Final = 2
"""The version of the `marshal` format in which a class's selectors are serialized, to hash them into its id.
This is faster than `repr`. Later versions write an object differently if it occurs twice.
"""
_K = TypeVar("_K")
LabelsOf: TypeAlias = Callable[[str], Mapping[str, str] | None]
"""A function that returns the labels of a namespace, or None if they are not known."""
_Match: TypeAlias = tuple[int, tuple[int, ...]]
"""The id of a PeerSelector that matches a Pod, and the Pod's numbers for the selector's named port, or
NO_NAMED_PORT if the selector has none.
"""
_Matches: TypeAlias = tuple[_Match, ...]
"""The selectors that match one Pod, sorted. Each item has a selector's id, and the Pod's numbers for that
selector's named port, or NO_NAMED_PORT if it has none.
"""


def peer_key_of(subnet_id: int, address: IPv4Address) -> int:
    return subnet_id << 32 | int(address)


def split_peer_key(peer_key: int) -> tuple[int, IPv4Address]:
    """Return the Subnet id and the address that `peer_key_of` has packed."""
    return peer_key >> 32, IPv4Address(peer_key & 0xFFFF_FFFF)


class PeerGroup(NamedTuple):
    """A set of Pods that are classified together: all Pods of `vpc`, or only the backends of its Services
    that other Vpcs may connect to.
    """

    vpc: str
    only_backends: bool = False
    """Whether the group has only the backends of Services that other Vpcs may connect to."""


class PeerIndex:
    """The Pods of a PeerGroup, on all nodes, by peer key (Subnet id and address)."""

    def __init__(self) -> None:
        self.members: dict[int, PolicyPod] = {}
        self.namespaces: dict[str, set[int]] = {}
        self.watchers: dict[str, PeerClasses] = {}
        """The classes of these Pods, by the Vpc whose selectors define them."""
        self._by_label: dict[tuple[str, str, str], set[int]] | None = None
        """The peer keys, by namespace, label key and label value. The namespace "" stands for all. This index
        is built on first use.
        """

    def put(self, peer_key: int, pod: PolicyPod | None) -> None:
        """Add or replace the Pod with this peer key, and update the indexes. None removes the Pod."""
        # The index by label is None until a search first needs it, and is kept up to date from then on.
        old_pod = self.members.pop(peer_key, None)
        if old_pod:
            _remove_from_index(self.namespaces, old_pod.namespace, peer_key)
            if self._by_label is not None:
                for key in _label_keys(old_pod):
                    _remove_from_index(self._by_label, key, peer_key)
        if pod is not None:
            self.members[peer_key] = pod
            self.namespaces.setdefault(pod.namespace, set()).add(peer_key)
            if self._by_label is not None:
                _add_to_label_index(self._by_label, peer_key, pod)

    def find_candidates(self, peer_selector: PeerSelector) -> Steps[list[set[int]] | None]:
        """Return the Pods that may match a selector, as sets of peer keys, so that the caller need not
        compare all Pods. Return None if the selector has no `In` requirement, because the index cannot help
        then.
        """
        requirements = peer_selector.selector.requirements
        in_requirements = [requirement for requirement in requirements if requirement.operator == "In"]
        if not in_requirements:
            return None

        if self._by_label is None:  # the index is built when a search first needs it
            new_index: dict[tuple[str, str, str], set[int]] = {}
            for peer_key, pod in self.members.items():
                _add_to_label_index(new_index, peer_key, pod)
                yield  # let other work run
            self._by_label = new_index

        # A Pod must meet every requirement, so the requirement with the fewest Pods gives the best
        # candidates.
        namespace = peer_selector.namespace
        candidates_per_requirement = []
        for key, _, values in in_requirements:
            peer_key_sets = (self._by_label.get((namespace, key, value)) for value in set(values))
            candidates_per_requirement.append([peer_keys for peer_keys in peer_key_sets if peer_keys])
        return min(candidates_per_requirement, key=lambda sets: sum(map(len, sets)))


class PeerSelectorIndex:
    """The PeerSelectors that define the classes."""

    def __init__(self) -> None:
        self.by_id: dict[int, PeerSelector] = {}
        self.by_namespace: dict[str, list[PeerSelector]] = {}
        self.cost = 0
        """The estimated number of comparisons that checking one Pod against all selectors takes."""

    def add(self, selector: PeerSelector) -> None:
        self.by_id[selector.id] = selector
        self.by_namespace.setdefault(selector.namespace, []).append(selector)
        self.cost += selector.cost


@dataclass(slots=True)
class _Class:
    matches: _Matches
    peer_keys: set[int] = field(default_factory=set)


@dataclass(slots=True)
class ClassChanges:
    """The changes of a `PeerClasses` that have not been processed yet: the Pods that changed their class, the
    classes that appeared or disappeared, and their selectors.
    """

    peer_keys: set[int] = field(default_factory=set)
    classes: set[int] = field(default_factory=set)
    """The ids of the classes that have got their first member, or lost their last."""
    selectors: set[int] = field(default_factory=set)
    """The ids of the selectors that match the classes which have appeared or disappeared."""


class PeerClasses:
    """The classes into which the selectors of one Vpc sort the Pods of one group. The Pods may be in another
    Vpc.
    """

    def __init__(self, peers: PeerIndex, labels_of: LabelsOf) -> None:
        self.peers = peers
        self._labels_of = labels_of
        self.class_ids: dict[int, int] = {}
        """The id of each Pod's class, by peer key. A Pod that no selector matches has no entry."""
        self.by_selector: dict[int, dict[int, tuple[int, ...]]] = {}
        """The classes that each selector matches, by the selector's id. Each class id is mapped to its Pods'
        numbers for the selector's named port, or to NO_NAMED_PORT if the selector has none.
        """
        self.named_port_counts: Counter[int] = Counter()
        """For the id of each selector with a named port, how many port numbers that name stands for, summed
        over the classes that the selector matches. Each needs one map entry.
        """
        self.match_count = 0
        """The number of pairs of a Pod and a selector that matches it."""
        self.outdated: set[int] = set()
        """The peer keys that the next `update` classifies again, because their Pods were added, changed or
        removed, or the labels of their namespace have changed.
        """
        self.needs_full_update = True
        """Whether all peer keys must be classified again."""
        self.is_over_quota = False
        """Whether classifying the group has exceeded the quota for comparisons of selectors with Pods. None
        of its Pods has a class then.
        """
        self.changes = ClassChanges()
        self._classes: dict[int, _Class] = {}

    def example_pod(self, class_id: int) -> PolicyPod | None:
        """Return any Pod of the class, or None if there is no such class."""
        peer_class = self._classes.get(class_id)
        # A class exists only while it has Pods, so `peer_keys` is never empty.
        return self.peers.members.get(next(iter(peer_class.peer_keys))) if peer_class else None

    def update(
        self, selectors: PeerSelectorIndex, new_selectors: Collection[PeerSelector], work: Budget
    ) -> Steps[None]:
        """Classify the Pods that have changed by all `selectors`, and all Pods by `new_selectors`, which were
        added since the last call. Raise OverQuota if the comparisons exceed the budget `work`.
        """
        outdated = self.outdated
        self.outdated = set()
        if self.is_over_quota and not self.needs_full_update:
            return  # no Pod has a class until the owner asks for another try

        # Comparing Pod by Pod cannot use the index of labels, so with many Pods it could exceed the budget.
        has_many_changed_pods = 2 * len(outdated) * selectors.cost > work.left
        if self.needs_full_update or has_many_changed_pods:
            # Start afresh, and match all selectors against all Pods.
            self.needs_full_update = False
            self.is_over_quota = False
            matches_by_peer = yield from self._match_selectors(selectors.by_id.values(), work)
            outdated = set(self.class_ids)  # a Pod that no selector matches any more must lose its class
        else:
            # Match only the new selectors against all Pods, and all selectors against the changed Pods.
            matches_by_peer = yield from self._match_selectors(new_selectors, work)
            for peer_key, matches in matches_by_peer.items():
                matches.extend(self._matches_of(peer_key))  # the earlier selectors still match
                yield  # let other work run
            for peer_key in outdated:
                matches_by_peer[peer_key] = yield from self._match_peer(peer_key, selectors, work)

        # The selectors that match a Pod define its class. They are sorted, so that their order does not
        # matter.
        class_id_cache: dict[_Matches, int] = {}
        for peer_key in outdated.union(matches_by_peer):
            sorted_matches = tuple(sorted(matches_by_peer.get(peer_key, ())))
            yield from self._move_to_class(peer_key, sorted_matches, class_id_cache)

    def fail_closed(self) -> Steps[None]:
        """Take every Pod out of its class, because the group is over quota. No selector allows these Pods
        then.
        """
        self.needs_full_update = False
        self.is_over_quota = True
        for peer_key in list(self.class_ids):
            yield from self._move_to_class(peer_key, matches=(), class_id_cache={})

    def _match_selectors(
        self, selectors: Collection[PeerSelector], work: Budget
    ) -> Steps[dict[int, list[_Match]]]:
        """Return which of `selectors` match each Pod, by peer key. Charge the comparisons to `work`.

        Each match has the selector's id, and the Pod's numbers for the selector's named port, or
        NO_NAMED_PORT.
        """
        matches_by_peer: defaultdict[int, list[_Match]] = defaultdict(list)
        namespace_cache: dict[Selector, list[set[int]]] = {}
        matching_port_numbers: Callable[[PolicyPod], tuple[int, ...]]
        for selector in selectors:
            work.spend(selector.cost)
            candidates = yield from self.peers.find_candidates(selector)
            matching_port_numbers = partial(self._matching_port_numbers, selector)
            if candidates is None:
                # No label narrows the search, so try all Pods in the selector's namespaces. Their namespace
                # is then known to match, so the check of each Pod can leave it out.
                candidates = yield from self._peers_in_covered_namespaces(selector, namespace_cache, work)
                matching_port_numbers = selector.matching_port_numbers

            work.spend(selector.cost * sum(map(len, candidates)))
            match_without_port = (selector.id, NO_NAMED_PORT)  # one tuple for all Pods saves memory
            pods = self.peers.members
            pods_per_step = 1 + _PER_STEP // selector.cost
            for batch in batched(chain.from_iterable(candidates), pods_per_step):
                if selector.port:  # searching the Pods' ports for the name is extra work
                    port_count = sum(len(pods[peer_key].ports) for peer_key in batch)
                    work.spend(port_count // _PORTS_PER_COMPARISON)
                for peer_key in batch:
                    port_numbers = matching_port_numbers(pods[peer_key])
                    if port_numbers:  # it is empty only if the selector does not match
                        match = (selector.id, port_numbers) if selector.port else match_without_port
                        matches_by_peer[peer_key].append(match)
                yield  # let other work run
            yield
        return matches_by_peer

    def _peers_in_covered_namespaces(
        self, selector: PeerSelector, cache: dict[Selector, list[set[int]]], work: Budget
    ) -> Steps[list[set[int]]]:
        """Return a set of peer keys for each namespace that `selector` covers. The Pods' own labels are not
        checked. `cache` keeps the result for each namespace selector.
        """
        peers_by_namespace = self.peers.namespaces
        if isinstance(selector.namespaces, str):  # the name of one namespace
            return [peers_by_namespace.get(selector.namespaces, set())]

        namespace_selector = selector.namespaces
        if namespace_selector not in cache:
            # If the selector lists names, the other namespaces need not be compared.
            listed_names = namespace_selector.listed_namespace_names()
            candidate_names = peers_by_namespace.keys() if listed_names is None else listed_names
            work.spend(selector.cost * len(candidate_names))
            cache[namespace_selector] = []
            for name in candidate_names:
                if name in peers_by_namespace and selector.covers_namespace(name, self._labels_of(name)):
                    cache[namespace_selector].append(peers_by_namespace[name])
                yield  # let other work run
        return cache[namespace_selector]

    def _match_peer(self, peer_key: int, selectors: PeerSelectorIndex, work: Budget) -> Steps[list[_Match]]:
        """Return which of `selectors` match the Pod with this peer key. Charge the comparisons to `work`."""
        pod = self.peers.members.get(peer_key)
        if pod is None:
            return []  # it was removed

        matches: list[_Match] = []
        # Selectors are indexed by the namespace that they name, or by "" if they choose namespaces by labels.
        for namespace in (pod.namespace, ""):
            for selector in selectors.by_namespace.get(namespace, ()):
                port_cost = len(pod.ports) // _PORTS_PER_COMPARISON if selector.port else 0
                work.spend(selector.cost + port_cost)
                port_numbers = self._matching_port_numbers(selector, pod)
                if port_numbers:  # it is empty only if the selector does not match
                    matches.append((selector.id, port_numbers))
                yield  # let other work run
        return matches

    def _matching_port_numbers(self, selector: PeerSelector, pod: PolicyPod) -> tuple[int, ...]:
        """Return () if `selector` does not match the Pod or its namespace. Otherwise return the Pod's numbers
        for the selector's named port, or NO_NAMED_PORT.
        """
        is_covered = selector.covers_namespace(pod.namespace, self._labels_of(pod.namespace))
        return selector.matching_port_numbers(pod) if is_covered else ()

    def _matches_of(self, peer_key: int) -> _Matches:
        """Return the selectors that matched a Pod when it was last classified."""
        class_id = self.class_ids.get(peer_key)
        return () if class_id is None else self._classes[class_id].matches

    def _move_to_class(
        self, peer_key: int, matches: _Matches, class_id_cache: dict[_Matches, int]
    ) -> Steps[None]:
        """Put a Pod into the class of the Pods that exactly the selectors in `matches` match. If `matches` is
        empty, the Pod gets no class. `class_id_cache` saves hashing the same matches for each Pod.
        """
        yield  # let other work run
        old_matches = self._matches_of(peer_key)
        if matches == old_matches:
            return
        self.changes.peer_keys.add(peer_key)
        self.match_count += len(matches) - len(old_matches)

        # Leave the old class. A class exists only while it has Pods.
        old_class_id = self.class_ids.pop(peer_key, 0)
        if old_class_id:
            self._classes[old_class_id].peer_keys.remove(peer_key)
            if not self._classes[old_class_id].peer_keys:
                del self._classes[old_class_id]
                yield from self._unindex_class(old_class_id, old_matches)

        # Join the new class, whose id is a hash of the matches.
        if matches:
            class_id = class_id_cache.get(matches)
            if class_id is None:
                class_id = content_id(marshal.dumps(matches, _MARSHAL_VERSION))
                class_id_cache[matches] = class_id
            if class_id not in self._classes:
                yield from self._index_class(class_id, matches)
                self._classes[class_id] = _Class(matches)
            self._classes[class_id].peer_keys.add(peer_key)
            self.class_ids[peer_key] = class_id

    def _index_class(self, class_id: int, matches: _Matches) -> Steps[None]:
        """Add a new class to the index of each selector that matches it, and note that in `changes`."""
        self.changes.classes.add(class_id)
        for batch in batched(matches, _PER_STEP):
            self.changes.selectors.update(map(_SELECTOR_ID, batch))
            for selector_id, port_numbers in batch:
                if port_numbers != NO_NAMED_PORT:  # each number of a named port will need a map entry
                    self.named_port_counts[selector_id] += len(port_numbers)
                self.by_selector.setdefault(selector_id, {})[class_id] = port_numbers
            yield  # let other work run

    def _unindex_class(self, class_id: int, matches: _Matches) -> Steps[None]:
        """Remove an empty class from the index of each selector that matches it, and note that in
        `changes`.
        """
        self.changes.classes.add(class_id)
        for batch in batched(matches, _PER_STEP):
            self.changes.selectors.update(map(_SELECTOR_ID, batch))
            for selector_id, port_numbers in batch:
                if port_numbers != NO_NAMED_PORT:  # the numbers of a named port no longer need map entries
                    self.named_port_counts[selector_id] -= len(port_numbers)
                del self.by_selector[selector_id][class_id]
                if not self.by_selector[selector_id]:  # it was the selector's last class
                    del self.by_selector[selector_id]
                    del self.named_port_counts[selector_id]
            yield  # let other work run


def _label_keys(pod: PolicyPod) -> Iterator[tuple[str, str, str]]:
    """Yield the index keys of a Pod: each label with the Pod's namespace, and with "" for all namespaces."""
    for key, value in (pod.labels or {}).items():
        yield pod.namespace, key, value
        yield "", key, value


def _add_to_label_index(
    by_label: dict[tuple[str, str, str], set[int]], peer_key: int, pod: PolicyPod
) -> None:
    for key in _label_keys(pod):
        by_label.setdefault(key, set()).add(peer_key)


def _remove_from_index(index: dict[_K, set[int]], key: _K, peer_key: int) -> None:
    index[key].remove(peer_key)
    if not index[key]:
        del index[key]
