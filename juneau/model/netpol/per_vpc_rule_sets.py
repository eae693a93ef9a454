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
    """The rule sets of one Vpc. Report with `add_users` which ones the Pods' interfaces use, and add those
    whose policies have changed to `outdated`. Then run `settle`, which compiles them.
    """

    def __init__(self, name: str, context: NodeContext) -> None:
        self.name = name
        self._context = context
        self.sets: dict[int, RuleSet] = {}
        self.sets_by_namespace: dict[str, dict[int, RuleSet]] = {}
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
        self._kept_unused: set[RuleSet] = set()
        """The unused rule sets that the last update did not drop, because it also moved Pods to other
        classes. An interface keeps its old rule set until the new one is written, so the old one needed
        grants for the new classes. The next update drops them.
        """
        self._address_entries: dict[str, int] = {}

    def add_users(self, rule_set: RuleSet, change: int) -> None:
        """Add `change` to the number of interfaces that use a rule set."""
        if not rule_set.users:  # it is new, or may have missed changes while it was unused
            self.sets[rule_set.id] = rule_set
            self.sets_by_namespace.setdefault(rule_set.namespace, {})[rule_set.id] = rule_set
            self.outdated.add(rule_set)
        rule_set.users += change
        if rule_set.users:
            self._unused.discard(rule_set)
        else:
            self._unused.add(rule_set)  # `settle` drops it once no interface can still need it

    def parts(self) -> Iterator[PolicyPart]:
        for rule_set in self.sets.values():
            yield from self._address_parts(rule_set)
        yield from self.classes.parts()

    def parts_of(self, rule_set_id: int) -> Iterator[PolicyPart]:
        """Yield the parts of the BPF maps that the rule set with the id `rule_set_id` needs for addresses and
        for the Vpc's own Pods. Those for Pods of other Vpcs are left out.
        """
        yield from self._address_parts(self.sets[rule_set_id])
        yield from self.classes.own_parts(rule_set_id)

    def problem(self, rule_set: RuleSet, *, remote: bool = False) -> str:
        """Return why a rule set fails closed, or "" if it does not. With `remote`, check the quotas for peers
        in other Vpcs instead of those for the Vpc's own Pods.
        """
        exceeded_quota = rule_set.refusal or self.classes.exceeded_quota(rule_set, remote=remote)
        if not exceeded_quota:
            return ""
        return f"the NetworkPolicies of namespace {rule_set.namespace} need, on this node, {exceeded_quota}"

    def settle(self, changes: PolicyChanges) -> Steps[None]:
        """Compile the outdated rule sets, classify the Pods, and add the changed map parts to `changes`.

        A rule set is what policies permit to some Pods in one direction, and a class stands for the peer Pods
        that the same selectors match. A review covers all namespaces, and not only those that have changed.
        """
        is_review = self.needs_review
        self.needs_review = False
        outdated = self.outdated
        self.outdated = set()

        # Drop the unused rule sets that no interface can still need, and compile those that have changed.
        if is_review:
            namespaces = set(self.sets_by_namespace)
            droppable = self._unused
        else:
            namespaces = {rule_set.namespace for rule_set in outdated | self._unused}
            # An unused rule set must go now if the last update has already kept it, or if its policies have
            # changed. The others may be needed for one more update, as explained below.
            droppable = self._unused & (self._kept_unused | outdated)
        yield from self._drop_sets(droppable, changes)
        for namespace in namespaces:
            yield from self._compile_namespace(namespace, outdated, changes)

        # Sort the Pods into classes. After a change of rule sets, what was over quota may fit.
        yield from self._update_groups(changes)
        classes = self.classes
        has_changed_sets = bool(namespaces)
        drop_unused = is_review or (has_changed_sets and classes.is_over_quota)
        has_moved_pods = yield from classes.classify(
            retry_over_quota=has_changed_sets, drop_unused=drop_unused
        )
        # An interface keeps its old rule set until the new one is written. So if Pods have moved to other
        # classes, the unused rule sets stay for this update, and get grants for the new classes too.
        if not has_moved_pods:
            yield from self._drop_sets(self._unused, changes)

        is_newly_over_quota = yield from classes.check_quotas(self._address_entries, namespaces)
        if is_newly_over_quota:  # the rule sets may fit without those that are unused
            yield from self._drop_sets(self._unused, changes)
            yield from classes.classify(retry_over_quota=False, drop_unused=True)
            yield from classes.check_quotas(self._address_entries, namespaces=())

        yield from classes.grant(self.sets_by_namespace, changes)
        self._kept_unused = set(self._unused)
        yield from self._update_groups(changes)  # the last peer selector may have been dropped

        # A quota of the whole Vpc can also affect namespaces that have not changed.
        affected_namespaces = self.sets_by_namespace if classes.is_over_quota else namespaces
        yield from self._report_problems(affected_namespaces, changes)

    def _update_groups(self, changes: PolicyChanges) -> Steps[None]:
        """Set which Pods are sorted into classes: those that the Vpc can reach, or none while no rule set has
        a peer selector. Add the BPF map entries for Pods that are no longer classified to `changes`.
        """
        if not self.classes.users_by_selector:
            self.is_reach_outdated = True  # so the groups are read again when a peer selector appears
            yield from self.classes.set_groups({}, changes)
        elif self.is_reach_outdated:
            self.is_reach_outdated = False
            yield from self.classes.set_groups(self._context.reach(self.name), changes)

    def _address_parts(self, rule_set: RuleSet) -> Iterator[PolicyPart]:
        """Yield the map part with the rule set's grants to addresses, if it has such grants."""
        if rule_set.grants.addresses.entries:
            yield PolicyPart(Layer.ADDRESSES, self.name, (rule_set.id,))

    def _drop_sets(self, unused_sets: Collection[RuleSet], changes: PolicyChanges) -> Steps[None]:
        """Forget these rule sets, and add their grants to addresses to `changes`, so that those are
        removed.
        """
        for rule_set in list(unused_sets):
            self._unused.remove(rule_set)
            del self.sets[rule_set.id]
            del self.sets_by_namespace[rule_set.namespace][rule_set.id]
            if not self.sets_by_namespace[rule_set.namespace]:
                del self.sets_by_namespace[rule_set.namespace]
            yield from self.classes.unregister(rule_set)
            for part in self._address_parts(rule_set):
                changes.add(part)
            rule_set.grants = Grants()

    def _compile_namespace(
        self, namespace: str, outdated: set[RuleSet], changes: PolicyChanges
    ) -> Steps[None]:
        """Compile those rule sets of a namespace that are in use, and are in `outdated` or were over quota.
        The smallest come first, so that the largest are the ones that exceed the quota.
        """
        used = [rule_set for rule_set in self.sets_by_namespace.get(namespace, {}).values() if rule_set.users]
        sizes = {rule_set: 0 for rule_set in used if rule_set in outdated or rule_set.refusal}

        # The rule sets that stay as they are keep their part of the namespace's two quotas.
        unchanged = [rule_set for rule_set in used if rule_set not in sizes]
        work_quota_text = f"more than {NAMESPACE_WORK} list items and prefixes"
        work = Budget(NAMESPACE_WORK - sum(rule_set.work for rule_set in unchanged), work_quota_text)
        entries_left = NAMESPACE_ENTRIES - sum(rule_set.grants.addresses.entries for rule_set in unchanged)

        # Measure the rule sets that must be compiled.
        for rule_set in sizes:
            rule_set.policies = self._context.policies(rule_set)
            for policy in rule_set.policies:
                sizes[rule_set] += 1
                if policy.body.problem:  # such a policy allows nothing, so its rules cost nothing
                    changes.problems[policy] = policy.body.problem
                else:
                    sizes[rule_set] += policy.body.size
                yield  # let other work run
            yield from self.classes.unregister(rule_set)

        for rule_set in sorted(sizes, key=lambda rule_set: (sizes[rule_set], rule_set.id)):
            old_addresses = rule_set.grants.addresses
            work_before = work.left
            try:
                work.spend(sizes[rule_set])
                entries = Budget(entries_left, TOO_MANY_ENTRIES)
                rule_set.grants = yield from compile_grants(
                    rule_set.policies, rule_set.direction, rule_set.pod, work, entries
                )
                yield from self.classes.register(rule_set)
            except OverQuota as error:
                # Fail closed: its Pods stay isolated, and nothing is allowed.
                rule_set.grants = Grants()
                rule_set.work = 0
                rule_set.refusal = str(error)
            else:
                rule_set.work = work_before - work.left
                rule_set.refusal = ""
                entries_left = entries.left
            # The id is a hash of the content, so the maps are written only if the grants differ.
            if rule_set.grants.addresses.id != old_addresses.id:
                changes.add(PolicyPart(Layer.ADDRESSES, self.name, (rule_set.id,)))

        # Record how many entries the namespace uses for ipBlocks, because its grants to Pods share that
        # quota. A namespace without a rule set in use is forgotten.
        self._address_entries[namespace] = NAMESPACE_ENTRIES - entries_left
        if not used:
            del self._address_entries[namespace]

    def _report_problems(self, namespaces: Collection[str], changes: PolicyChanges) -> Steps[None]:
        """Record a problem for the largest policy of each rule set that is in use and over quota."""
        for namespace in namespaces:
            for rule_set in self.sets_by_namespace.get(namespace, {}).values():
                problem = ""
                if rule_set.users:
                    # Check the quotas for the Vpc's own Pods first, and then those for Pods of other Vpcs.
                    problem = self.problem(rule_set) or self.problem(rule_set, remote=True)
                if problem:
                    largest = max(rule_set.policies, key=lambda policy: (policy.body.size, policy.name))
                    changes.problems.setdefault(largest, f"enforcement fails closed, because {problem}")
                yield  # let other work run
