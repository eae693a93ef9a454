"""The rule sets of one Vpc on a node. Nothing here is shared with another Vpc. Pure.

A rule set is what NetworkPolicies permit in one direction to the Pods that the same `podSelector`s select.
Peer Pods are grouped into classes by the selectors that match them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

from juneau.base.interruptible_work import Budget, OverQuota, Steps
from juneau.model.netpol.allow_rule_compiler import Grants, compile_grants
from juneau.model.netpol.compiled_policy_parts import (
    NAMESPACE_ENTRIES,
    NAMESPACE_WORK,
    Layer,
    PolicyChanges,
    PolicyPart,
    RuleSet,
)
from juneau.model.netpol.peer_class_allow_rules import TOO_MANY_ENTRIES, ClassGrants
from juneau.model.netpol.peer_classes import LabelsOf, PeerGroup, PeerIndex
from juneau.model.netpol.semantics import Policy


class NodeContext(NamedTuple):
    """The functions through which a Vpc's rule sets read the node's data: the policies of a rule set, the
    Pods that the Vpc can reach, and the labels of a namespace.
    """

    policies: Callable[[RuleSet], list[Policy]]
    reach: Callable[[str], Mapping[PeerGroup, PeerIndex]]
    """A function that takes a Vpc's name, and returns the Pods that this Vpc can reach, including its own.
    Each key names the Pods of one Vpc (all, or only the backends of its Services that other Vpcs may connect
    to), and its value holds those Pods.
    """
    labels_of: LabelsOf


class VpcRules:
    """The rule sets of one Vpc. Report with `use` which ones the Pods' interfaces use, and add those whose
    policies have changed to `outdated`. Then run `settle`, which compiles them.
    """

    def __init__(self, name: str, context: NodeContext) -> None:
        self.name = name
        self._context = context
        self.sets: dict[int, RuleSet] = {}
        self.sets_in: dict[str, dict[int, RuleSet]] = {}
        """The rule sets, by namespace and then by id."""
        self.classes = ClassGrants(name, context.labels_of)
        self.outdated: set[RuleSet] = set()
        """The rule sets whose policies have changed."""
        self.is_reach_outdated = True
        self.needs_review = False
        """Whether the next update (`settle`) must drop the unused rule sets and peer selectors of all
        namespaces, and compile again the rule sets that are over quota.
        """
        self._unused: set[RuleSet] = set()
        self._kept: set[RuleSet] = set()
        """The unused rule sets that the last update did not drop, because it also moved Pods to other
        classes. An interface keeps its old rule set until the new one is written, so the old one needed
        grants for the new classes. The next update drops them.
        """
        self._address_entries: dict[str, int] = {}

    def use(self, found: RuleSet, change: int) -> None:
        """Add `change` to the number of interfaces that use a rule set."""
        if not found.users:
            self.sets[found.number] = found
            self.sets_in.setdefault(found.namespace, {})[found.number] = found
            self.outdated.add(found)
        found.users += change
        if found.users:
            self._unused.discard(found)
        else:
            self._unused.add(found)

    def parts(self) -> Iterator[PolicyPart]:
        for found in self.sets.values():
            yield from self._address_part(found)
        yield from self.classes.parts()

    def parts_of(self, number: int) -> Iterator[PolicyPart]:
        """Yield the parts of the BPF maps that the rule set with the id `number` needs for addresses and for
        the Vpc's own Pods. Those for Pods of other Vpcs are left out.
        """
        yield from self._address_part(self.sets[number])
        yield from self.classes.own_parts(number)

    def problem(self, found: RuleSet, *, remote: bool = False) -> str:
        """Return why a rule set fails closed, or "" if it does not. With `remote`, check the quotas for peers
        in other Vpcs instead of those for the Vpc's own Pods.
        """
        need = found.refusal or self.classes.refusal(found, remote=remote)
        if not need:
            return ""
        return f"the NetworkPolicies of namespace {found.namespace} need, on this node, {need}"

    def settle(self, changes: PolicyChanges) -> Steps[None]:
        review = self.needs_review
        self.needs_review = False
        namespaces = (
            set(self.sets_in) if review else {each.namespace for each in self.outdated | self._unused}
        )
        outdated = self.outdated
        self.outdated = set()
        yield from self._drop(self._unused if review else self._unused & (self._kept | outdated), changes)
        for namespace in namespaces:
            yield from self._compile(namespace, outdated, changes)
        yield from self._watch(changes)
        classes = self.classes
        forget = review or (bool(namespaces) and classes.is_over_quota)
        has_moved_pods = yield from classes.classify(retry=bool(namespaces), forget=forget)
        if not has_moved_pods:
            yield from self._drop(self._unused, changes)
        is_newly_over_quota = yield from classes.count(self._address_entries, namespaces)
        if is_newly_over_quota:  # the rule sets may fit without those that are unused
            yield from self._drop(self._unused, changes)
            yield from classes.classify(retry=False, forget=True)
            yield from classes.count(self._address_entries, ())
        yield from classes.grant(self.sets_in, changes)
        self._kept = set(self._unused)
        yield from self._watch(changes)
        yield from self._report(self.sets_in if self.classes.is_over_quota else namespaces, changes)

    def _watch(self, changes: PolicyChanges) -> Steps[None]:
        """Set which Pods are sorted into classes: those that the Vpc can reach, or none while no rule set has
        a peer selector. Add the BPF map entries for Pods that are no longer classified to `changes`.
        """
        if not self.classes.users_by_selector:
            self.is_reach_outdated = True
            yield from self.classes.watch({}, changes)
        elif self.is_reach_outdated:
            self.is_reach_outdated = False
            yield from self.classes.watch(self._context.reach(self.name), changes)

    def _address_part(self, found: RuleSet) -> Iterator[PolicyPart]:
        if found.grants.addresses.entries:
            yield PolicyPart(Layer.ADDRESSES, self.name, (found.number,))

    def _drop(self, sets: Collection[RuleSet], changes: PolicyChanges) -> Steps[None]:
        for found in list(sets):
            self._unused.remove(found)
            del self.sets[found.number]
            del self.sets_in[found.namespace][found.number]
            if not self.sets_in[found.namespace]:
                del self.sets_in[found.namespace]
            yield from self.classes.unlink(found)
            for part in self._address_part(found):
                changes.add(part)
            found.grants = Grants()

    def _compile(self, namespace: str, outdated: set[RuleSet], changes: PolicyChanges) -> Steps[None]:
        """Compile those rule sets of a namespace that are in use, and are in `outdated` or were over quota.
        The smallest come first, so that the largest are the ones that exceed the quota.
        """
        used = [each for each in self.sets_in.get(namespace, {}).values() if each.users]
        sizes = {each: 0 for each in used if each in outdated or each.refusal}

        # The rule sets that stay as they are keep their part of the namespace's two quotas.
        others = [each for each in used if each not in sizes]
        need = f"more than {NAMESPACE_WORK} list items and prefixes"
        work = Budget(NAMESPACE_WORK - sum(each.work for each in others), need)
        left = NAMESPACE_ENTRIES - sum(each.grants.addresses.entries for each in others)

        for found in sizes:
            found.policies = self._context.policies(found)
            for policy in found.policies:
                sizes[found] += 1
                if policy.body.problem:
                    changes.problems[policy] = policy.body.problem
                else:
                    sizes[found] += policy.body.size
                yield
            yield from self.classes.unlink(found)

        for found in sorted(sizes, key=lambda each: (sizes[each], each.number)):
            before = found.grants.addresses
            available = work.left
            try:
                work.spend(sizes[found])
                entries = Budget(left, TOO_MANY_ENTRIES)
                found.grants = yield from compile_grants(
                    found.policies, found.direction, found.pod, work, entries
                )
                yield from self.classes.link(found)
            except OverQuota as error:
                # Fail closed: its Pods stay isolated, and nothing is allowed.
                found.grants = Grants()
                found.work = 0
                found.refusal = str(error)
            else:
                found.work = available - work.left
                found.refusal = ""
                left = entries.left
            if found.grants.addresses.number != before.number:
                changes.add(PolicyPart(Layer.ADDRESSES, self.name, (found.number,)))

        self._address_entries[namespace] = NAMESPACE_ENTRIES - left
        if not used:
            del self._address_entries[namespace]

    def _report(self, namespaces: Collection[str], changes: PolicyChanges) -> Steps[None]:
        """Record a problem for the largest policy of each rule set that is in use and over quota."""
        for namespace in namespaces:
            for found in self.sets_in.get(namespace, {}).values():
                problem = found.users and (self.problem(found) or self.problem(found, remote=True))
                if problem:
                    largest = max(found.policies, key=lambda each: (each.body.size, each.name))
                    changes.problems.setdefault(largest, f"enforcement fails closed, because {problem}")
                yield
