"""Computes what the rule sets of one Vpc grant to classes of Pods, within quotas. It does no I/O.

A *rule set* is what NetworkPolicies permit in one direction to the Pods that the same `podSelector`s select.
A *class* stands for the peer Pods that the same selectors match. A *group* (`PeerGroup`) is a set of Pods
that are classified together: the Vpc's own, or those that it can reach in one other Vpc.

A rule set needs BPF map entries for each class that one of its selectors matches, and tenants control the
numbers of both. So `ClassGrants` works in three phases. `classify` sorts the Pods into classes.
`check_quotas` computes an upper bound of the entries and compares it with the quotas. Only then does `grant`
make the entries, and none for a namespace that is over quota, whose selectors then allow nothing.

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
from juneau.model.netpol.port_sets import PortSet, UnionCache, make_port_set, pack_port_range
from juneau.model.netpol.semantics import PeerSelector, PolicyPod

_Account: TypeAlias = tuple[PeerGroup, str]
"""A PeerGroup and the name of a namespace. The map entries that the namespace's rule sets need for the
classes of that group are counted together, and are granted or denied together.
"""
TOO_MANY_ENTRIES: Final = f"more than {NAMESPACE_ENTRIES} map entries"


class _GroupGrants:
    """The classes of one PeerGroup, and what the Vpc's rule sets grant to them."""

    def __init__(self, group: PeerGroup, classes: PeerClasses, *, is_own: bool) -> None:
        self.group = group
        self.classes = classes
        self.remote = None if is_own else group
        self.granted: dict[int, dict[int, PortSet]] = {}
        """The granted ports, by the id of the rule set and then by the id of the class."""
        self.entry_counts: dict[RuleSet, int] = {}
        """An upper bound of the number of entries that each rule set needs."""
        self.outdated: set[RuleSet] = set()
        """The rule sets with a selector that matches an added or removed class. The next `grant` updates
        their grants to those classes.
        """


class ClassGrants:
    """The ports that one Vpc's rule sets allow for each class of Pods. After registering or unregistering
    rule sets with `register` and `unregister`, run `classify`, `check_quotas` and `grant`.
    """

    def __init__(self, vpc: str, labels_of: LabelsOf) -> None:
        self._vpc = vpc
        self._own_group = PeerGroup(vpc)
        self._labels_of = labels_of
        self.users_by_selector: dict[int, set[RuleSet]] = {}
        """The rule sets that use each selector, by `PeerSelector.id`."""
        self._selectors = PeerSelectorIndex()
        """The selectors that define the classes. One that no rule set uses any more stays until `classify`
        drops it, so that fewer classes change.
        """
        self._new_selectors: list[PeerSelector] = []
        self._changed_sets: set[RuleSet] = set()
        self._groups: dict[PeerGroup, _GroupGrants] = {}
        self._needed_entries: Counter[_Account] = Counter()
        self._outdated_accounts: set[_Account] = set()
        self._own_entries: dict[_Account, int] = {}
        self._remote_entries: dict[_Account, int] = {}
        self._too_large: set[_Account] = set()
        """The pairs of a group and a namespace for which that namespace's rule sets need more map entries
        than the quota of a namespace, NAMESPACE_ENTRIES. They grant nothing to the classes of that group.
        """
        self._denied: set[_Account] = set()
        self._toggled_accounts: set[_Account] = set()
        """The accounts that have gone over quota, or back within it, since the last `grant`."""

    # Results

    def granted_ports(self, part: PolicyPart) -> PortSet | None:
        """Return the ports that the part's rule set allows for the part's class, or None if it allows
        none.
        """
        # `part.remote` names a group of Pods in another Vpc, and is None for the Vpc's own Pods.
        group_grants = self._groups.get(part.remote or self._own_group)
        if group_grants is None:
            return None
        rule_set_id, class_id = part.id
        return group_grants.granted.get(rule_set_id, {}).get(class_id)

    def class_id_of(self, part: PolicyPart) -> int:
        """Return the id of the class of the peer Pod that `part` names, or 0 if that Pod has no class."""
        # `part.remote` names a group of Pods in another Vpc, and is None for the Vpc's own Pods.
        group_grants = self._groups.get(part.remote or self._own_group)
        if group_grants is None:
            return 0
        peer_key = part.id[0]
        return group_grants.classes.class_ids.get(peer_key, 0)

    def example_pod(self, class_id: int) -> PolicyPod | None:
        """Return any Pod of the class, from any group, or None if there is no such class."""
        for group_grants in self._groups.values():
            pod = group_grants.classes.example_pod(class_id)
            if pod is not None:
                return pod
        return None

    def parts(self) -> Iterator[PolicyPart]:
        for group_grants in self._groups.values():
            yield from self._parts_of_group(group_grants)

    def own_parts(self, rule_set_id: int) -> Iterator[PolicyPart]:
        """Yield a PolicyPart, which names a group of map entries, for each class of the Vpc's own Pods to
        which the rule set with the id `rule_set_id` grants ports.
        """
        own_grants = self._groups.get(self._own_group)
        if own_grants is None:
            return
        for class_id in own_grants.granted.get(rule_set_id, ()):
            yield PolicyPart(Layer.GRANTS, self._vpc, (rule_set_id, class_id))

    def exceeded_quota(self, rule_set: RuleSet, *, remote: bool) -> str:
        """Return a text that names the quota that a rule set exceeds, or "" if it exceeds none.

        `remote` selects the quotas for Pods of other Vpcs, instead of those for the Vpc's own. The text names
        no other Vpc.
        """
        if not rule_set.grants.pods:
            return ""  # without peer selectors, it needs no classes

        peers = "Pods of other Vpcs" if remote else "Pods"
        vpc_quota_prefix = f"with the other policies in Vpc {self._vpc}, more than"
        for group_grants in self._groups.values():
            is_of_other_vpc = group_grants.remote is not None
            if is_of_other_vpc != remote:
                continue
            account = group_grants.group, rule_set.namespace
            if group_grants.classes.is_over_quota:
                return f"{vpc_quota_prefix} {COMPARISONS} comparisons of selectors with {peers}"
            # The namespace alone needs more entries for this group than its own quota allows.
            if account in self._too_large:
                return f"{TOO_MANY_ENTRIES} for {peers}" if remote else TOO_MANY_ENTRIES
            # The namespace is within its own quota, but is one of the largest in a Vpc that is over quota.
            if account in self._denied:
                max_entries = REMOTE_ENTRIES if remote else VPC_ENTRIES
                return f"{vpc_quota_prefix} {max_entries} map entries for {peers}"
        return ""

    @property
    def is_over_quota(self) -> bool:
        return bool(self._denied) or any(grants.classes.is_over_quota for grants in self._groups.values())

    # Changes

    def register(self, rule_set: RuleSet) -> Steps[None]:
        """Register the selectors that a compiled rule set uses. Raise OverQuota if the Vpc would have too
        many.
        """
        grants_by_selector = rule_set.grants.pods
        new_selector_ids = grants_by_selector.keys() - self.users_by_selector.keys()
        if len(self.users_by_selector) + len(new_selector_ids) > VPC_SELECTORS:
            raise OverQuota(
                f"with the other policies in Vpc {self._vpc}, more than {VPC_SELECTORS} selectors"
            )

        self._changed_sets.add(rule_set)
        for selector_id, (selector, _) in grants_by_selector.items():
            self.users_by_selector.setdefault(selector_id, set()).add(rule_set)
            # A selector stays in the index for a while after its last user has left. Only one that is not
            # there must be matched against all Pods.
            if selector_id not in self._selectors.by_id:
                self._selectors.add(selector)
                self._new_selectors.append(selector)
            yield  # let other work run

    def unregister(self, rule_set: RuleSet) -> Steps[None]:
        """Unregister the selectors that a rule set uses. The caller must then empty or replace its grants."""
        self._changed_sets.add(rule_set)
        for selector_id in rule_set.grants.pods:
            self.users_by_selector[selector_id].remove(rule_set)
            if not self.users_by_selector[selector_id]:
                del self.users_by_selector[selector_id]  # `classify` drops it from the index later
            yield  # let other work run

    def on_namespace_relabelled(
        self, namespace: str, old_labels: Mapping[str, str] | None, new_labels: Mapping[str, str] | None
    ) -> Steps[bool]:
        """Note that the labels of a namespace have changed, where None means unknown. Return whether its Pods
        must be classified again, because a selector matches only the old labels or only the new ones.
        """
        all_classes = (group_grants.classes for group_grants in self._groups.values())
        affected_classes = [classes for classes in all_classes if namespace in classes.peers.namespaces]
        if not affected_classes:
            return False  # no group has a Pod in that namespace

        # Only the selectors that choose namespaces by their labels are affected. Their index key is "".
        for selector in self._selectors.by_namespace.get("", ()):
            matched_before = selector.covers_namespace(namespace, old_labels)
            matches_now = selector.covers_namespace(namespace, new_labels)
            if matched_before != matches_now:
                for classes in affected_classes:
                    classes.outdated |= classes.peers.namespaces[namespace]
                return True
            yield  # let other work run
        return False

    def set_groups(self, groups: Mapping[PeerGroup, PeerIndex], changes: PolicyChanges) -> Steps[None]:
        """Set the groups whose Pods are classified from now on. Drop the classes and grants of all other
        groups, and add their map parts to `changes`.
        """
        for removed_group in self._groups.keys() - groups.keys():
            group_grants = self._groups.pop(removed_group)
            del group_grants.classes.peers.watchers[self._vpc]  # stop hearing of its Pods' changes
            for part in self._parts_of_group(group_grants):
                changes.add(part)
                yield  # let other work run
            for rule_set in list(group_grants.entry_counts):
                self._set_entry_count(group_grants, rule_set, 0)  # frees its part of the quotas

        for new_group in groups.keys() - self._groups.keys():
            # A watcher is told which Pods of the group have changed, so that it classifies them again.
            classes = PeerClasses(groups[new_group], self._labels_of)
            groups[new_group].watchers[self._vpc] = classes
            self._groups[new_group] = _GroupGrants(new_group, classes, is_own=new_group == self._own_group)

    def classify(self, *, retry_over_quota: bool, drop_unused: bool) -> Steps[bool]:
        """Sort the peer Pods into classes, by the selectors that match them. Return whether a Pod has changed
        its class since the last `grant`.

        With `retry_over_quota`, groups that were over quota are classified again. With `drop_unused`, the
        selectors that no rule set uses are dropped first.
        """
        # Unused selectors usually stay, because dropping one makes us classify every Pod again. They are
        # dropped anyway if they exceed the quota of selectors, or if no selector is in use.
        unused_count = len(self._selectors.by_id) - len(self.users_by_selector)
        has_too_many_unused = unused_count > VPC_SELECTORS or not self.users_by_selector
        if unused_count and (drop_unused or has_too_many_unused):
            yield from self._drop_unused_selectors()

        if retry_over_quota:
            for group_grants in self._groups.values():
                if group_grants.classes.is_over_quota:
                    group_grants.classes.needs_full_update = True

        is_within_quota = yield from self._update_classes()
        has_unused_selectors = len(self._selectors.by_id) > len(self.users_by_selector)
        if not is_within_quota and has_unused_selectors:  # it may fit without them
            yield from self._drop_unused_selectors()
            yield from self._update_classes()
        return any(group_grants.classes.changes.peer_keys for group_grants in self._groups.values())

    def check_quotas(self, address_entries: Mapping[str, int], namespaces: Collection[str]) -> Steps[bool]:
        """Check the quotas before any entry is made. Return whether some namespace newly exceeds them, with
        the entries that it needs for the Vpc's own Pods or for those of one other Vpc.

        `address_entries` has the number of entries that each namespace uses for ipBlocks. It may have changed
        for `namespaces`.
        """
        for group_grants in self._groups.values():
            # A class that has appeared or disappeared changes what the users of its selectors need.
            for selector_id in group_grants.classes.changes.selectors:
                group_grants.outdated.update(self.users_by_selector.get(selector_id, ()))
                yield  # let other work run
            # Count again for those users, and for the rule sets that have changed themselves.
            for rule_set in group_grants.outdated | self._changed_sets:
                entry_count = yield from _count_entries(rule_set, group_grants.classes)
                self._set_entry_count(group_grants, rule_set, entry_count)
                yield

        # Entries for ipBlocks share a quota with those for the Vpc's own Pods, so check that quota again.
        self._outdated_accounts.update((self._own_group, namespace) for namespace in namespaces)
        return (yield from self._update_denied_accounts(address_entries))

    def grant(
        self, sets_by_namespace: Mapping[str, Mapping[int, RuleSet]], changes: PolicyChanges
    ) -> Steps[None]:
        """Bring the grants up to date, and add the map parts that must be written again to `changes`."""
        # A namespace that has gone over quota loses all its grants, and one that fits again gets them back.
        toggled_sets: defaultdict[PeerGroup, set[RuleSet]] = defaultdict(set)
        for group, namespace in self._toggled_accounts:
            toggled_sets[group].update(sets_by_namespace.get(namespace, {}).values())

        for group, group_grants in self._groups.items():
            class_changes = group_grants.classes.changes
            group_grants.classes.changes = ClassChanges()

            # If a rule set itself is unchanged, only its grants to new and removed classes can differ.
            changed_sets = self._changed_sets | toggled_sets[group]
            unions = UnionCache()
            for rule_set in changed_sets | group_grants.outdated:
                only_classes = None if rule_set in changed_sets else class_changes.classes
                yield from self._update_grants(group_grants, rule_set, only_classes, unions, changes)
            group_grants.outdated = set()

            # The map entry that gives a Pod its class must be written for each Pod whose class has changed.
            for peer_key in class_changes.peer_keys:
                changes.add(PolicyPart(Layer.CLASS, self._vpc, (peer_key,), group_grants.remote))
                yield  # let other work run

        self._changed_sets = set()
        self._toggled_accounts = set()

    def _parts_of_group(self, group_grants: _GroupGrants) -> Iterator[PolicyPart]:
        """Yield the map parts of one group: each grant of a rule set to a class, and the class of each
        Pod.
        """
        for rule_set_id, ports_by_class in group_grants.granted.items():
            for class_id in ports_by_class:
                yield PolicyPart(Layer.GRANTS, self._vpc, (rule_set_id, class_id), group_grants.remote)
        for peer_key in group_grants.classes.class_ids:
            yield PolicyPart(Layer.CLASS, self._vpc, (peer_key,), group_grants.remote)

    def _drop_unused_selectors(self) -> Steps[None]:
        """Rebuild the index of selectors with only those that some rule set still uses."""
        old_selectors = self._selectors.by_id
        self._selectors = PeerSelectorIndex()
        self._new_selectors = []
        for selector_id in self.users_by_selector:
            self._selectors.add(old_selectors[selector_id])
            yield  # let other work run

        # The selectors define the classes, so every Pod must be classified again.
        for group_grants in self._groups.values():
            group_grants.classes.needs_full_update = True

    def _update_classes(self) -> Steps[bool]:
        """Update the classes of every group, and return whether all groups have stayed within the quota for
        comparisons of selectors with Pods.

        The groups of other Vpcs share one quota. Above it, those with the most matches fail closed: their
        Pods get no class.
        """
        new_selectors = self._new_selectors
        self._new_selectors = []
        own_budget = Budget(COMPARISONS, "")
        remote_budget = Budget(COMPARISONS, "")

        # The smallest groups come first, so that a large one cannot use up their share of the budget.
        over_quota: set[PeerGroup] = set()
        smallest_first = sorted(self._groups.values(), key=lambda grants: len(grants.classes.peers.members))
        for group_grants in smallest_first:
            budget = remote_budget if group_grants.remote else own_budget
            try:
                yield from group_grants.classes.update(self._selectors, new_selectors, budget)
            except OverQuota:
                over_quota.add(group_grants.group)

        # The quota also limits the matches that have added up over all updates.
        match_counts = {
            group: grants.classes.match_count
            for group, grants in self._groups.items()
            if group not in over_quota
        }
        # The Vpc's own Pods have a quota to themselves. The groups that remain after `pop` share the other,
        # and the largest of them are over quota until the rest fit.
        if match_counts.pop(self._own_group, 0) > COMPARISONS:
            over_quota.add(self._own_group)
        over_quota |= largest_beyond(match_counts, COMPARISONS)

        for group in over_quota:
            yield from self._groups[group].classes.fail_closed()
        return not over_quota

    def _set_entry_count(self, group_grants: _GroupGrants, rule_set: RuleSet, entry_count: int) -> None:
        """Record how many map entries a rule set needs for one group, and update its namespace's total."""
        difference = entry_count - group_grants.entry_counts.pop(rule_set, 0)
        if difference:
            # Quotas are checked for each pair of a group and a namespace, which is called an account.
            account = group_grants.group, rule_set.namespace
            self._needed_entries[account] += difference
            self._outdated_accounts.add(account)
        if entry_count:  # a count of 0 is not stored, so that a dropped rule set leaves nothing behind
            group_grants.entry_counts[rule_set] = entry_count

    def _update_denied_accounts(self, address_entries: Mapping[str, int]) -> Steps[bool]:
        """Decide which accounts (pairs of a group and a namespace) get no map entries, because they exceed a
        quota. Return whether one is newly denied.

        `address_entries` has the number of entries that each namespace uses for ipBlocks.
        """
        if not self._outdated_accounts:
            return False

        # Check each namespace's own quota. For the Vpc's own Pods, its ipBlocks count too.
        while self._outdated_accounts:
            account = self._outdated_accounts.pop()
            group, namespace = account
            is_own = group == self._own_group
            entries_by_account = self._own_entries if is_own else self._remote_entries
            ip_block_entries = address_entries.get(namespace, 0) if is_own else 0

            # Forget the earlier result. An account then needs nothing, or is too large by itself, or counts
            # towards the quota of the Vpc.
            entries_by_account.pop(account, None)
            self._too_large.discard(account)
            if not self._needed_entries[account]:
                del self._needed_entries[account]
            elif self._needed_entries[account] + ip_block_entries > NAMESPACE_ENTRIES:
                self._too_large.add(account)
            else:
                entries_by_account[account] = self._needed_entries[account]
            yield  # let other work run

        # If the other accounts together exceed a quota of the Vpc, the largest are denied.
        denied_before = self._denied
        self._denied = self._too_large | largest_beyond(self._own_entries, VPC_ENTRIES)
        self._denied |= largest_beyond(self._remote_entries, REMOTE_ENTRIES)
        newly_denied_or_allowed = denied_before ^ self._denied
        self._toggled_accounts |= newly_denied_or_allowed
        return bool(self._denied - denied_before)

    def _update_grants(
        self,
        group_grants: _GroupGrants,
        rule_set: RuleSet,
        only_classes: set[int] | None,
        unions: UnionCache,
        changes: PolicyChanges,
    ) -> Steps[None]:
        """Update the ports that a rule set allows for the classes in `only_classes`, or for all classes if
        that is None. A class stands for the Pods that the same selectors match. Add each grant that has
        changed to `changes`. `unions` caches the unions of port sets.
        """
        grants_by_selector = rule_set.grants.pods
        classes_by_selector = group_grants.classes.by_selector
        if (group_grants.group, rule_set.namespace) in self._denied:
            selector_ids = set()  # over its quota of map entries, the namespace fails closed
        else:
            selector_ids = grants_by_selector.keys() & classes_by_selector.keys()

        port_sets_by_class: defaultdict[int, set[PortSet]] = defaultdict(set)
        for selector_id in selector_ids:
            selector, ports = grants_by_selector[selector_id]
            classes = classes_by_selector[selector_id]
            for class_id in classes if only_classes is None else classes.keys() & only_classes:
                port_name = selector.port
                if port_name:
                    # A named port of an egress rule: take the numbers that it has in this class.
                    ports = yield from make_port_set(
                        pack_port_range(port_name.protocol, number, number) for number in classes[class_id]
                    )
                port_sets_by_class[class_id].add(ports)
                yield  # let other work run
            yield

        # Revoke what is no longer allowed. Classes that were not recomputed keep their grants.
        granted = group_grants.granted.setdefault(rule_set.id, {})
        recomputed = granted.keys() if only_classes is None else granted.keys() & only_classes
        for class_id in recomputed - port_sets_by_class.keys():
            del granted[class_id]
            changes.add(PolicyPart(Layer.GRANTS, self._vpc, (rule_set.id, class_id), group_grants.remote))
            yield

        # Policies are additive, so a class gets the ports of all selectors that match it.
        for class_id, port_sets in port_sets_by_class.items():
            ports = yield from unions.union(port_sets)
            if granted.get(class_id) != ports:
                granted[class_id] = ports
                changes.add(PolicyPart(Layer.GRANTS, self._vpc, (rule_set.id, class_id), group_grants.remote))
            yield
        if not granted:
            del group_grants.granted[rule_set.id]
        yield


def _count_entries(rule_set: RuleSet, classes: PeerClasses) -> Steps[int]:
    """Return an upper bound of the map entries that a rule set needs for its grants to these classes."""
    entry_count = 0
    grants_by_selector = rule_set.grants.pods
    for selector_id in grants_by_selector.keys() & classes.by_selector.keys():
        selector, ports = grants_by_selector[selector_id]
        if selector.port:
            # A named port needs one entry for each number that the name has in each class.
            entry_count += classes.named_port_counts[selector_id]
        else:
            # Each class that the selector matches needs one entry for each prefix of the ports.
            entry_count += len(classes.by_selector[selector_id]) * ports.entries
        yield  # let other work run
    return entry_count
