"""Computes what the rule sets of one Vpc grant to classes of Pods, within quotas. It does no I/O.

A *rule set* is what NetworkPolicies permit in one direction to the Pods that the same `podSelector`s select.
A *class* stands for the peer Pods that the same selectors match. A *group* (`PeerGroup`) is a set of Pods
that are classified together: the Vpc's own, or those that it can reach in one other Vpc.

A rule set needs BPF map entries for each class that one of its selectors matches, and tenants control the
numbers of both. So `ClassGrants` works in three phases. `classify` sorts the Pods into classes. `count`
computes an upper bound of the entries and compares it with the quotas. Only then does `grant` make the
entries, and none for a namespace that is over quota, whose selectors then allow nothing.

The Pods of each other Vpc that this one can reach have separate classes, and other Vpcs have separate quotas.
A change must keep it so: however many such Pods there are, traffic inside the Vpc is not affected.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Final, TypeAlias

from juneau.base.interruptible_work import Budget, OverQuota, Steps, largest_beyond
from juneau.model.netpol.compiled_policy_parts import (
    COMPARISONS,
    NAMESPACE_ENTRIES,
    REMOTE_ENTRIES,
    VPC_ENTRIES,
    VPC_SELECTORS,
    Layer,
    PolicyChanges,
    PolicyPart,
    RuleSet,
)
from juneau.model.netpol.peer_classes import (
    ClassChanges,
    LabelsOf,
    PeerClasses,
    PeerGroup,
    PeerIndex,
    PeerSelectorIndex,
)
from juneau.model.netpol.port_sets import PortSet, UnionCache, pack, port_set
from juneau.model.netpol.semantics import PeerSelector, PolicyPod

_Account: TypeAlias = tuple[PeerGroup, str]
"""A PeerGroup and the name of a namespace. The map entries that the namespace's rule sets need for the
classes of that group are counted together, and are granted or denied together.
"""
TOO_MANY_ENTRIES: Final = f"more than {NAMESPACE_ENTRIES} map entries"


class _Scope:
    """The classes of one PeerGroup, and what the Vpc's rule sets grant to them."""

    def __init__(self, group: PeerGroup, classes: PeerClasses, *, is_own: bool) -> None:
        self.group = group
        self.classes = classes
        self.remote = None if is_own else group
        self.granted: dict[int, dict[int, PortSet]] = {}
        """The granted ports, by the id of the rule set and then by the id of the class."""
        self.counted: dict[RuleSet, int] = {}
        """An upper bound of the number of entries that each rule set needs."""
        self.outdated: set[RuleSet] = set()
        """The rule sets with a selector that matches an added or removed class. The next `grant` updates
        their grants to those classes.
        """


class ClassGrants:
    """The ports that one Vpc's rule sets allow for each class of Pods. After registering or unregistering
    rule sets with `link` and `unlink`, run `classify`, `count` and `grant`.
    """

    def __init__(self, vpc: str, labels_of: LabelsOf) -> None:
        self._vpc = vpc
        self._own = PeerGroup(vpc)
        self._labels_of = labels_of
        self.users_by_selector: dict[int, set[RuleSet]] = {}
        """The rule sets that use each selector, by `PeerSelector.number`."""
        self._selectors = PeerSelectorIndex()
        """The selectors that define the classes. One that no rule set uses any more stays until `classify`
        drops it, so that fewer classes change.
        """
        self._fresh: list[PeerSelector] = []
        self._changed: set[RuleSet] = set()
        self._scopes: dict[PeerGroup, _Scope] = {}
        self._needed: Counter[_Account] = Counter()
        self._recount: set[_Account] = set()
        self._own_loads: dict[_Account, int] = {}
        self._remote_loads: dict[_Account, int] = {}
        self._too_large: set[_Account] = set()
        """The pairs of a group and a namespace for which that namespace's rule sets need more map entries
        than the quota of a namespace, NAMESPACE_ENTRIES. They grant nothing to the classes of that group.
        """
        self._denied: set[_Account] = set()
        self._flipped: set[_Account] = set()

    # Results

    def granted(self, part: PolicyPart) -> PortSet | None:
        scope = self._scopes.get(part.remote or self._own)
        return scope.granted.get(part.id[0], {}).get(part.id[1]) if scope else None

    def class_at(self, part: PolicyPart) -> int:
        scope = self._scopes.get(part.remote or self._own)
        return scope.classes.at.get(part.id[0], 0) if scope else 0

    def example(self, number: int) -> PolicyPod | None:
        return next(filter(None, (each.classes.example(number) for each in self._scopes.values())), None)

    def parts(self) -> Iterator[PolicyPart]:
        for scope in self._scopes.values():
            yield from self._parts(scope)

    def own_parts(self, number: int) -> Iterator[PolicyPart]:
        """Yield a PolicyPart, which names a group of map entries, for each class of the Vpc's own Pods to
        which the rule set with the id `number` grants ports.
        """
        own = self._scopes.get(self._own)
        if own is None:
            return
        for each in own.granted.get(number, ()):
            yield PolicyPart(Layer.GRANTS, self._vpc, (number, each))

    def refusal(self, found: RuleSet, *, remote: bool) -> str:
        """Return a text that names the quota that a rule set exceeds, or "" if it exceeds none.

        `remote` selects the quotas for Pods of other Vpcs, instead of those for the Vpc's own. The text names
        no other Vpc.
        """
        if not found.grants.pods:
            return ""
        for scope in self._scopes.values():
            if bool(scope.remote) != remote:
                continue
            whose = "Pods of other Vpcs" if remote else "Pods"
            shared = f"with the other policies in Vpc {self._vpc}, more than"
            if scope.classes.is_closed:
                return f"{shared} {COMPARISONS} comparisons of selectors with {whose}"
            if (scope.group, found.namespace) in self._too_large:
                return f"{TOO_MANY_ENTRIES} for {whose}" if remote else TOO_MANY_ENTRIES
            if (scope.group, found.namespace) in self._denied:
                return f"{shared} {REMOTE_ENTRIES if remote else VPC_ENTRIES} map entries for {whose}"
        return ""

    @property
    def is_over_quota(self) -> bool:
        return bool(self._denied) or any(each.classes.is_closed for each in self._scopes.values())

    # Changes

    def link(self, found: RuleSet) -> Steps[None]:
        """Register the selectors that a compiled rule set uses. Raise OverQuota if the Vpc would have too
        many.
        """
        asked = found.grants.pods
        if len(self.users_by_selector) + len(asked.keys() - self.users_by_selector.keys()) > VPC_SELECTORS:
            raise OverQuota(
                f"with the other policies in Vpc {self._vpc}, more than {VPC_SELECTORS} selectors"
            )
        self._changed.add(found)
        for number, (pods, _) in asked.items():
            self.users_by_selector.setdefault(number, set()).add(found)
            if number not in self._selectors.all:
                self._selectors.add(pods)
                self._fresh.append(pods)
            yield

    def unlink(self, found: RuleSet) -> Steps[None]:
        """Unregister the selectors that a rule set uses. The caller must then empty or replace its grants."""
        self._changed.add(found)
        for number in found.grants.pods:
            self.users_by_selector[number].remove(found)
            if not self.users_by_selector[number]:
                del self.users_by_selector[number]
            yield

    def relabel(self, name: str, old: Mapping[str, str] | None, new: Mapping[str, str] | None) -> Steps[bool]:
        """Note that the labels of namespace `name` have changed from `old` to `new`, where None means
        unknown. Return whether its Pods must be classified again, because a selector matches only one of the
        two.
        """
        concerned = [each.classes for each in self._scopes.values() if name in each.classes.peers.namespaces]
        if not concerned:
            return False
        for pods in self._selectors.by_namespace.get("", ()):
            if pods.covers(name, old) != pods.covers(name, new):
                for classes in concerned:
                    classes.outdated |= classes.peers.namespaces[name]
                return True
            yield
        return False

    def watch(self, groups: Mapping[PeerGroup, PeerIndex], changes: PolicyChanges) -> Steps[None]:
        """Set the groups whose Pods are classified from now on. Drop the classes and grants of all other
        groups, and add their map parts to `changes`.
        """
        for group in self._scopes.keys() - groups.keys():
            scope = self._scopes.pop(group)
            del scope.classes.peers.watchers[self._vpc]
            for part in self._parts(scope):
                changes.add(part)
                yield
            for found in list(scope.counted):
                self._charge(scope, found, 0)
        for group in groups.keys() - self._scopes.keys():
            classes = PeerClasses(groups[group], self._labels_of)
            groups[group].watchers[self._vpc] = classes
            self._scopes[group] = _Scope(group, classes, is_own=group == self._own)

    def classify(self, *, retry: bool, forget: bool) -> Steps[bool]:
        """Bring the classes up to date, and return whether a Pod has changed its class since the last
        `grant`.

        With `retry`, groups that were over quota are classified again. With `forget`, unused selectors are
        dropped first. They are also dropped without it if they are too many, or if a group exceeds its quota.
        """
        unused = len(self._selectors.all) - len(self.users_by_selector)
        if unused and (forget or unused > VPC_SELECTORS or not self.users_by_selector):
            yield from self._forget()
        if retry:
            for scope in self._scopes.values():
                if scope.classes.is_closed:
                    scope.classes.is_new = True
        is_within_quota = yield from self._update()
        if not is_within_quota and len(self._selectors.all) > len(self.users_by_selector):
            yield from self._forget()
            yield from self._update()
        return any(scope.classes.moves.peer_keys for scope in self._scopes.values())

    def count(self, address_entries: Mapping[str, int], namespaces: Collection[str]) -> Steps[bool]:
        """Check the quotas before any entry is made. Return whether some namespace newly exceeds them, with
        the entries that it needs for the Vpc's own Pods or for those of one other Vpc.

        `address_entries` has the number of entries that each namespace uses for ipBlocks. It may have changed
        for `namespaces`.
        """
        for scope in self._scopes.values():
            classes = scope.classes
            for selector_id in classes.moves.selectors:
                scope.outdated.update(self.users_by_selector.get(selector_id, ()))
                yield
            for found in scope.outdated | self._changed:
                needed = 0
                asked = found.grants.pods
                for selector_id in asked.keys() & classes.by_selector.keys():
                    pods, ports = asked[selector_id]
                    members = len(classes.by_selector[selector_id])
                    needed += classes.named_ports[selector_id] if pods.port else members * ports.entries
                    yield
                self._charge(scope, found, needed)
                yield
        self._recount.update((self._own, each) for each in namespaces)
        return (yield from self._decide(address_entries))

    def grant(self, sets_in: Mapping[str, Mapping[int, RuleSet]], changes: PolicyChanges) -> Steps[None]:
        flipped: defaultdict[PeerGroup, set[RuleSet]] = defaultdict(set)
        for group, namespace in self._flipped:
            flipped[group].update(sets_in.get(namespace, {}).values())
        for group, scope in self._scopes.items():
            moves = scope.classes.moves
            scope.classes.moves = ClassChanges()
            whole = self._changed | flipped[group]
            unions = UnionCache()
            for found in whole | scope.outdated:
                yield from self._grant(
                    scope, found, None if found in whole else moves.classes, unions, changes
                )
            scope.outdated = set()
            for peer_key in moves.peer_keys:
                changes.add(PolicyPart(Layer.CLASS, self._vpc, (peer_key,), scope.remote))
                yield
        self._changed = set()
        self._flipped = set()

    def _parts(self, scope: _Scope) -> Iterator[PolicyPart]:
        for number, classes in scope.granted.items():
            yield from (PolicyPart(Layer.GRANTS, self._vpc, (number, each), scope.remote) for each in classes)
        yield from (
            PolicyPart(Layer.CLASS, self._vpc, (peer_key,), scope.remote) for peer_key in scope.classes.at
        )

    def _forget(self) -> Steps[None]:
        known = self._selectors.all
        self._selectors = PeerSelectorIndex()
        self._fresh = []
        for number in self.users_by_selector:
            self._selectors.add(known[number])
            yield
        for scope in self._scopes.values():
            scope.classes.is_new = True

    def _update(self) -> Steps[bool]:
        """Update the classes of every group, and return whether all groups have stayed within the quota for
        comparisons of selectors with Pods.

        The groups of other Vpcs share one quota. Above it, those with the most matches fail closed: their
        Pods get no class.
        """
        fresh = self._fresh
        self._fresh = []
        own = Budget(COMPARISONS, "")
        remote = Budget(COMPARISONS, "")
        over: set[PeerGroup] = set()
        for scope in sorted(self._scopes.values(), key=lambda each: len(each.classes.peers.members)):
            try:
                yield from scope.classes.update(self._selectors, fresh, remote if scope.remote else own)
            except OverQuota:
                over.add(scope.group)
        matches = {group: each.classes.matches for group, each in self._scopes.items() if group not in over}
        if matches.pop(self._own, 0) > COMPARISONS:
            over.add(self._own)
        over |= largest_beyond(matches, COMPARISONS)
        for group in over:
            yield from self._scopes[group].classes.close()
        return not over

    def _charge(self, scope: _Scope, found: RuleSet, needed: int) -> None:
        change = needed - scope.counted.pop(found, 0)
        if change:
            self._needed[scope.group, found.namespace] += change
            self._recount.add((scope.group, found.namespace))
        if needed:
            scope.counted[found] = needed

    def _decide(self, address_entries: Mapping[str, int]) -> Steps[bool]:
        if not self._recount:
            return False
        while self._recount:
            account = self._recount.pop()
            group, namespace = account
            loads = self._own_loads if group == self._own else self._remote_loads
            besides = address_entries.get(namespace, 0) if group == self._own else 0
            loads.pop(account, None)
            self._too_large.discard(account)
            if not self._needed[account]:
                del self._needed[account]
            elif self._needed[account] + besides > NAMESPACE_ENTRIES:
                self._too_large.add(account)
            else:
                loads[account] = self._needed[account]
            yield
        before = self._denied
        self._denied = self._too_large | largest_beyond(self._own_loads, VPC_ENTRIES)
        self._denied |= largest_beyond(self._remote_loads, REMOTE_ENTRIES)
        self._flipped |= before ^ self._denied
        return not self._denied <= before

    def _grant(
        self, scope: _Scope, found: RuleSet, only: set[int] | None, unions: UnionCache, changes: PolicyChanges
    ) -> Steps[None]:
        """Update what a rule set grants to the classes in `only`, or to all classes if that is None."""
        asked = found.grants.pods
        by_selector = scope.classes.by_selector
        if (scope.group, found.namespace) in self._denied:
            selector_ids = set()  # over its quota of map entries, the namespace fails closed
        else:
            selector_ids = asked.keys() & by_selector.keys()

        wanted: defaultdict[int, set[PortSet]] = defaultdict(set)
        for selector_id in selector_ids:
            pods, ports = asked[selector_id]
            classes = by_selector[selector_id]
            for number in classes if only is None else classes.keys() & only:
                name = pods.port
                if name:
                    # A named port of an egress rule: take the numbers that it has in this class.
                    ports = yield from port_set(pack(name.protocol, each, each) for each in classes[number])
                wanted[number].add(ports)
                yield
            yield

        # Revoke what is no longer wanted. Classes outside `only` were not recomputed, and keep their grants.
        granted = scope.granted.setdefault(found.number, {})
        recomputed = granted.keys() if only is None else granted.keys() & only
        for number in recomputed - wanted.keys():
            del granted[number]
            changes.add(PolicyPart(Layer.GRANTS, self._vpc, (found.number, number), scope.remote))
            yield

        # Policies are additive, so a class gets the ports of all selectors that match it.
        for number, sets in wanted.items():
            ports = yield from unions.of(sets)
            if granted.get(number) != ports:
                granted[number] = ports
                changes.add(PolicyPart(Layer.GRANTS, self._vpc, (found.number, number), scope.remote))
            yield
        if not granted:
            del scope.granted[found.number]
        yield
