"""Turns NetworkPolicies into what a node's data path looks up: classes of peers, and rule sets. Pure.

A *rule set* is what the policies permit in one direction, for the Pods of this node that the same
`podSelector`s select. A *class* stands for the peers that the same selectors match. Only the selectors count
that one Vpc's Pods on this node need, so most peers have no class. The ids of both are hashes of their
content: a new daemon computes the same ones, and an id never gets another meaning.

The `set_` methods only record a change. `settle` does the work, in short steps, and returns the *parts* that
have changed. Each names BPF map entries that are written together. Write the parts in their order, and remove
the empty ones afterwards: then no packet is denied during the update that is allowed both before and after.
Results may be read between the steps, but nothing may be set.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import Final

from juneau.base.interruptible_work import Steps
from juneau.model.netpol.allow_rule_compiler import AddressGrants
from juneau.model.netpol.compiled_policy_parts import Layer, PolicyChanges, PolicyPart, RuleSet
from juneau.model.netpol.peer_classes import PeerGroup, PeerIndex
from juneau.model.netpol.per_vpc_rule_sets import NodeContext, VpcRules
from juneau.model.netpol.port_sets import PortSet, content_id
from juneau.model.netpol.semantics import NAME_LABEL, Direction, Policy, PolicyFlow, PolicyPod, Selector

_ASSUMED_LABELS: Final = {"kube-system": {NAME_LABEL: "kube-system"}}
"""The labels that are assumed for the namespace kube-system while it is not known. A lab (VPCs on one
machine) need not have that namespace, but policies treat a Subnet's DNS address as a CoreDNS Pod in it.
"""


class _PolicyGroup:
    """The policies of a namespace that have the same `podSelector`."""

    def __init__(self, selector: Selector) -> None:
        self.selector = selector
        self.text = repr(selector)
        self.policies: dict[Direction, dict[str, Policy]] = {direction: {} for direction in Direction}


@dataclass(slots=True)
class _LocalInterface:
    """A Pod's interface on this node, with the ids of the `podSelector`s that match the Pod, and its rule
    sets.
    """

    vpc: str
    pod: PolicyPod
    selectors: set[int] = field(default_factory=set)
    sets: dict[Direction, RuleSet] = field(default_factory=dict)


class RuleSets:
    def __init__(self, reach: Callable[[str], Collection[PeerGroup]]) -> None:
        """Create an empty compiler. `reach` takes a Vpc's name, and returns the groups of Pods that this Vpc
        can reach in other Vpcs. A group is all Pods of a Vpc, or only the backends of its Services that other
        Vpcs may connect to.

        Call `reach_changed` when the result of `reach` changes.
        """
        self._reach = reach
        self._context = NodeContext(self._policies_of, self._reachable_groups, self.labels_of)
        self.policies: dict[tuple[str, str], Policy] = {}
        self.namespaces: dict[str, Mapping[str, str]] = {}
        self.vpc_at: dict[int, str] = {}
        """The name of each peer Pod's Vpc, by peer key: an integer that packs the Pod's Subnet id and
        address.
        """
        self._policy_groups: dict[str, dict[int, _PolicyGroup]] = {}
        """The policies, grouped by namespace and then by the `Selector.id` of their `podSelector`."""
        self._peers: defaultdict[PeerGroup, PeerIndex] = defaultdict(PeerIndex)
        self._peer_keys: dict[tuple[str, IPv4Address], int] = {}
        self._backends: Counter[tuple[str, IPv4Address]] = Counter()
        self._interfaces: dict[int, _LocalInterface] = {}
        self._ifindexes_by_namespace: dict[str, set[int]] = {}
        self._vpcs: dict[str, VpcRules] = {}
        # The changes that `settle` has yet to apply.
        self._changed_selectors: defaultdict[str, dict[int, Selector]] = defaultdict(dict)
        self._interface_changes: dict[int, tuple[str, PolicyPod] | None] = {}
        self._old_labels: dict[str, Mapping[str, str] | None] = {}
        self._outdated_vpcs: set[str] = set()

    # Changes. In each of these methods, None removes the object.

    def set_policy(self, namespace: str, name: str, policy: Policy | None) -> None:
        """Add, replace or (with None) remove a NetworkPolicy. The next `settle` compiles the change."""
        old_policy = self.policies.get((namespace, name))
        if policy is old_policy:
            return
        # The policies of a namespace are grouped by their `podSelector`, and listed in the group for each
        # direction that they isolate. Empty groups are removed.
        groups = self._policy_groups.setdefault(namespace, {})

        if old_policy is not None:
            del self.policies[namespace, name]
            if old_policy.directions:  # a policy that isolates no direction is in no group
                policies_by_direction = groups[old_policy.selector.id].policies
                for direction in old_policy.directions:
                    del policies_by_direction[direction][name]
                if not any(policies_by_direction.values()):
                    del groups[old_policy.selector.id]

        if policy is not None:
            self.policies[namespace, name] = policy
            for direction in policy.directions:
                if policy.selector.id not in groups:
                    groups[policy.selector.id] = _PolicyGroup(policy.selector)
                groups[policy.selector.id].policies[direction][name] = policy
        if not groups:
            del self._policy_groups[namespace]

        # The Pods that either version selects may need other rules now.
        for version in (old_policy, policy):
            if version is not None:
                self._changed_selectors[namespace][version.selector.id] = version.selector

    def set_namespace(self, name: str, labels: Mapping[str, str] | None) -> None:
        """Set the labels of a namespace, or remove it with None. The next `settle` applies the change."""
        if labels != self.namespaces.get(name):
            # After several changes, `settle` must compare with the labels that it saw last.
            self._old_labels.setdefault(name, self.labels_of(name))
            self.namespaces.pop(name, None)
            if labels is not None:
                self.namespaces[name] = labels

    def set_peer(self, peer_key: int, vpc: str, pod: PolicyPod | None) -> None:
        """Record `pod`, of the Vpc `vpc` and on any node, as a possible peer. None removes the peer.
        `peer_key` packs its Subnet id and address, as `peer_key_of` does.
        """
        old_pod = self.peer(peer_key)
        old_vpc = self.vpc_at.get(peer_key, "")
        is_unchanged = pod == old_pod and (pod is None or vpc == old_vpc)
        if is_unchanged:
            return

        if old_pod is not None:
            del self.vpc_at[peer_key]
            # Another Pod may have taken over the address already.
            if self._peer_keys.get((old_vpc, old_pod.address)) == peer_key:
                del self._peer_keys[old_vpc, old_pod.address]
            self._put_peer(PeerGroup(old_vpc), peer_key, None)
            self._put_peer(PeerGroup(old_vpc, only_backends=True), peer_key, None)

        if pod is not None:
            self.vpc_at[peer_key] = vpc
            self._peer_keys[vpc, pod.address] = peer_key
            # Each Pod is in the group of its Vpc. A backend of a Service that other Vpcs may connect to is
            # also in a second group that has only such backends.
            self._put_peer(PeerGroup(vpc), peer_key, pod)
            if (vpc, pod.address) in self._backends:
                self._put_peer(PeerGroup(vpc, only_backends=True), peer_key, pod)

    def count_backend(self, vpc: str, address: IPv4Address, change: int) -> None:
        """Add `change` to the number of times that an address is a backend of a Service that other Vpcs may
        connect to. While that number is not 0, the policies of those Vpcs classify its Pod.
        """
        self._backends[vpc, address] += change
        count = self._backends[vpc, address]
        if not count:
            del self._backends[vpc, address]
        count_before = count - change
        if count_before and count:  # the address was a backend before, and still is one
            return
        # Add the Pod to the group of the Vpc's backends, or remove it. If no Pod has the address yet,
        # `set_peer` adds it when it arrives.
        peer_key = self._peer_keys.get((vpc, address))
        if peer_key is not None:
            backend = self.peer(peer_key) if count else None
            self._put_peer(PeerGroup(vpc, only_backends=True), peer_key, backend)

    def set_local_pod(self, ifindex: int, vpc: str, pod: PolicyPod | None) -> None:
        """Set the local Pod, of the Vpc `vpc`, that is behind the interface `ifindex`, so that its policies
        are enforced there. None removes the interface.
        """
        interface = self._interfaces.get(ifindex)
        applied = (interface.vpc, interface.pod) if interface else None
        requested = (vpc, pod) if pod else None
        if requested == applied:
            self._interface_changes.pop(ifindex, None)  # it undoes a change that is not applied yet
        else:
            self._interface_changes[ifindex] = requested

    def reach_changed(self, vpc: str) -> None:
        """Note that the Vpc can reach other Pods than before, so that the next `settle` reads them again."""
        if vpc in self._vpcs:
            self._vpcs[vpc].is_reach_outdated = True
            self._outdated_vpcs.add(vpc)

    def review(self) -> None:
        """Make the next `settle` drop unused selectors and rule sets, read again which Pods each Vpc can
        reach, and retry what is over quota.
        """
        for name, rules in self._vpcs.items():
            rules.needs_review = True
            self.reach_changed(name)

        # Forget the groups of Pods that are empty, and that no Vpc classifies (watches).
        unused_groups = [
            group for group, peers in self._peers.items() if not peers.members and not peers.watchers
        ]
        for group in unused_groups:
            del self._peers[group]

    def settle(self) -> Steps[PolicyChanges]:
        """Apply all recorded changes, in short steps. Return the map parts that must be written again."""
        changes = PolicyChanges()
        rule_set_id_cache: dict[object, int] = {}

        # Find out which rule sets each interface needs, and which Vpcs are affected.
        while self._changed_selectors:
            namespace, selectors = self._changed_selectors.popitem()
            yield from self._apply_selector_changes(namespace, selectors, rule_set_id_cache, changes)
        while self._interface_changes:
            ifindex, vpc_and_pod = self._interface_changes.popitem()
            yield from self._apply_interface_change(ifindex, vpc_and_pod, rule_set_id_cache, changes)
        while self._old_labels:
            namespace, old_labels = self._old_labels.popitem()
            new_labels = self.labels_of(namespace)
            for rules in self._vpcs.values():
                is_affected = yield from rules.classes.on_namespace_relabelled(
                    namespace, old_labels, new_labels
                )
                if is_affected:
                    self._outdated_vpcs.add(rules.name)

        # Compile each of those Vpcs once.
        while self._outdated_vpcs:
            rules = self._vpcs[self._outdated_vpcs.pop()]
            yield from rules.settle(changes)
            if not rules.sets:  # no policy isolates a Pod of this Vpc on this node any more
                del self._vpcs[rules.name]
        return changes

    # Results

    def parts(self) -> Iterator[PolicyPart]:
        """Yield all parts that are not empty. A part names map entries that are written together, such as
        what one rule set grants to one class.
        """
        for rules in self._vpcs.values():
            yield from rules.parts()
        for ifindex, interface in self._interfaces.items():
            if interface.sets:  # only an interface that policies isolate has rule sets to assign
                yield PolicyPart(Layer.GUARD, interface.vpc, (ifindex,))

    def parts_needed_by(self, ifindex: int) -> Iterator[PolicyPart]:
        """Yield the parts of the BPF maps that must be written before the interface `ifindex` is connected:
        the grants of its rule sets to addresses and to its Vpc's own Pods, and then the part that assigns
        those rule sets to it. Yield nothing if no policy isolates it.
        """
        interface = self._interfaces.get(ifindex)
        if interface and interface.sets:
            for rule_set in interface.sets.values():
                yield from self._vpcs[interface.vpc].parts_of(rule_set.id)
            yield PolicyPart(Layer.GUARD, interface.vpc, (ifindex,))

    def address_grants(self, part: PolicyPart) -> AddressGrants:
        """Return what the part's rule set grants to addresses. It is empty if the rule set was dropped."""
        rule_set_id = part.id[0]
        rule_set = self._vpcs[part.vpc].sets.get(rule_set_id) if part.vpc in self._vpcs else None
        return rule_set.grants.addresses if rule_set else AddressGrants()

    def granted_ports(self, part: PolicyPart) -> PortSet | None:
        """Return the ports that the part's rule set allows for the part's class, or None if it allows
        none.
        """
        return self._vpcs[part.vpc].classes.granted_ports(part) if part.vpc in self._vpcs else None

    def class_id_of(self, part: PolicyPart) -> int:
        """Return the id of the class that the policies of `part.vpc` give to a peer Pod, or 0 if it has none.
        `part.id[0]` identifies the Pod by its Subnet id and address.
        """
        return self._vpcs[part.vpc].classes.class_id_of(part) if part.vpc in self._vpcs else 0

    def rule_set_ids(self, ifindex: int, vpc: str | None = None) -> Mapping[Direction, int]:
        """Return the id of the rule set for each direction in which an interface is isolated. The result is
        empty if the interface is unknown, or if `vpc` is given and the interface is in another Vpc.
        """
        interface = self._interfaces.get(ifindex)
        if interface is None or vpc not in (None, interface.vpc):
            return {}
        return {direction: rule_set.id for direction, rule_set in interface.sets.items()}

    def problem(self, ifindex: int, direction: Direction, *, remote: bool = False) -> str:
        """Return a text that names the exceeded quota that makes an interface fail closed, or "".

        With `remote`, the quotas for Pods of other Vpcs count too.
        """
        interface = self._interfaces.get(ifindex)
        if interface is None or direction not in interface.sets:
            return ""
        rules = self._vpcs[interface.vpc]
        rule_set = interface.sets[direction]
        problem = rules.problem(rule_set)
        if not problem and remote:
            problem = rules.problem(rule_set, remote=True)
        return problem

    @property
    def has_rules(self) -> bool:
        """Whether any interface is isolated."""
        return bool(self._vpcs)

    @property
    def interfaces(self) -> Collection[int]:
        return self._interfaces.keys()

    def count_isolated(self, direction: Direction) -> int:
        """Return the number of interfaces that policies isolate in this direction."""
        return sum(direction in interface.sets for interface in self._interfaces.values())

    def peer(self, peer_key: int) -> PolicyPod | None:
        if peer_key not in self.vpc_at:
            return None
        return self._peers[PeerGroup(self.vpc_at[peer_key])].members[peer_key]

    def example_pod(self, ifindex: int, peer_class: int) -> PolicyPod | None:
        """Return one Pod of a peer class, as classified by the Vpc of the interface `ifindex`."""
        rules = self._vpcs.get(self._interfaces[ifindex].vpc) if ifindex in self._interfaces else None
        return rules.classes.example_pod(peer_class) if rules else None

    def local_pod(self, ifindex: int) -> PolicyPod | None:
        return self._interfaces[ifindex].pod if ifindex in self._interfaces else None

    def isolating_policies(self, pod: PolicyPod, direction: Direction) -> list[Policy]:
        """Return the policies that isolate a Pod of any node, sorted by name."""
        groups = self._policy_groups.get(pod.namespace, {}).values()
        matching_groups = (group for group in groups if group.selector.matches(pod.labels))
        return sorted(_policies_in(matching_groups, direction), key=lambda policy: policy.name)

    def allowing_policies(self, pod: PolicyPod, direction: Direction, flow: PolicyFlow) -> list[Policy]:
        """Return the policies that isolate a Pod and permit this flow."""
        peer_namespace_labels = self.labels_of(flow.peer.namespace) if flow.peer else None
        return [
            policy
            for policy in self.isolating_policies(pod, direction)
            if policy.allows(direction, pod, flow, peer_namespace_labels)
        ]

    def labels_of(self, namespace: str) -> Mapping[str, str] | None:
        """Return the labels of a namespace, or None if they are unknown."""
        return self.namespaces.get(namespace, _ASSUMED_LABELS.get(namespace))

    # Peers

    def _put_peer(self, group: PeerGroup, peer_key: int, pod: PolicyPod | None) -> None:
        """Add, replace or (with None) remove a Pod in a group. Each Vpc that classifies the group must then
        classify that Pod again.
        """
        peers = self._peers[group]
        changes_group = pod is not None or peer_key in peers.members
        if changes_group:
            peers.put(peer_key, pod)
            for vpc, classes in peers.watchers.items():
                classes.outdated.add(peer_key)
                self._outdated_vpcs.add(vpc)
        # `_peers` is a defaultdict, so remove a group that is empty and that no Vpc classifies (watches).
        if not peers.members and not peers.watchers:
            del self._peers[group]

    def _reachable_groups(self, vpc: str) -> dict[PeerGroup, PeerIndex]:
        """Return the groups of Pods that a Vpc can reach, including its own Pods."""
        return {group: self._peers[group] for group in (PeerGroup(vpc), *self._reach(vpc))}

    # Rule sets

    def _policies_of(self, rule_set: RuleSet) -> list[Policy]:
        groups = self._policy_groups[rule_set.namespace]
        return list(
            _policies_in((groups[selector_id] for selector_id in rule_set.selectors), rule_set.direction)
        )

    def _apply_selector_changes(
        self,
        namespace: str,
        selectors: Mapping[int, Selector],
        rule_set_id_cache: dict[object, int],
        changes: PolicyChanges,
    ) -> Steps[None]:
        """Update the rule sets of a namespace, after policies with these `podSelector`s were added, changed
        or deleted.
        """
        # The rule sets that contain such a policy must be compiled again.
        for rules in self._vpcs.values():
            for rule_set in rules.sets_by_namespace.get(namespace, {}).values():
                if not rule_set.selectors.isdisjoint(selectors):
                    rules.outdated.add(rule_set)
                    self._outdated_vpcs.add(rules.name)
                yield  # let other work run

        # A Pod that one of the selectors matches may need other rule sets.
        selector_ids_in_use = self._policy_groups.get(namespace, {}).keys()
        for ifindex in self._ifindexes_by_namespace.get(namespace, ()):
            interface = self._interfaces[ifindex]
            matching_ids = yield from _matching_selector_ids(selectors.values(), interface.pod)
            if matching_ids:
                # Of the changed selectors, the Pod keeps only those that some policy still has.
                unaffected_ids = interface.selectors - matching_ids
                interface.selectors = unaffected_ids | (matching_ids & selector_ids_in_use)
                # The interface keeps its Pod, so it is both the old and the new state.
                yield from self._assign_rule_sets(
                    ifindex,
                    old=interface,
                    new=interface,
                    rule_set_id_cache=rule_set_id_cache,
                    changes=changes,
                )

    def _apply_interface_change(
        self,
        ifindex: int,
        vpc_and_pod: tuple[str, PolicyPod] | None,
        rule_set_id_cache: dict[object, int],
        changes: PolicyChanges,
    ) -> Steps[None]:
        """Give an interface its new Pod, with that Pod's rule sets. If `vpc_and_pod` is None, remove it."""
        old = self._interfaces.get(ifindex)
        new = _LocalInterface(*vpc_and_pod) if vpc_and_pod else None
        if old is not None:
            self._ifindexes_by_namespace[old.pod.namespace].remove(ifindex)
            if not self._ifindexes_by_namespace[old.pod.namespace]:
                del self._ifindexes_by_namespace[old.pod.namespace]
        if new is None:
            self._replace_interface(ifindex, old, new=None, changes=changes)
            return

        selectors = (group.selector for group in self._policy_groups.get(new.pod.namespace, {}).values())
        new.selectors = yield from _matching_selector_ids(selectors, new.pod)
        self._ifindexes_by_namespace.setdefault(new.pod.namespace, set()).add(ifindex)
        yield from self._assign_rule_sets(ifindex, old, new, rule_set_id_cache, changes)

    def _assign_rule_sets(
        self,
        ifindex: int,
        old: _LocalInterface | None,
        new: _LocalInterface,
        rule_set_id_cache: dict[object, int],
        changes: PolicyChanges,
    ) -> Steps[None]:
        """Give the interface `ifindex` a rule set for each direction in which policies isolate its Pod.

        `new` has the Pod, its Vpc and the `podSelector`s that match it, and `old` is the interface's previous
        state. `rule_set_id_cache` caches the ids of the rule sets that this `settle` has computed.
        """
        pod = new.pod
        rule_sets = {}
        groups = self._policy_groups.get(pod.namespace, {})
        for direction in Direction:
            yield  # let other work run
            selectors = frozenset(
                selector_id for selector_id in new.selectors if groups[selector_id].policies[direction]
            )
            if not selectors:
                continue  # no policy isolates the Pod in this direction

            # Pods with the same key share a rule set. Only ingress rules refer to the Pod's own named ports.
            ports = pod.ports if direction is Direction.INGRESS else ()
            key = direction, pod.namespace, selectors, ports
            has_same_pod = old is new
            if has_same_pod and direction in new.sets and new.sets[direction].selectors == selectors:
                # The same selectors still match the Pod, so its rule set keeps its id, and needs no hashing.
                rule_set_id_cache[key] = new.sets[direction].id
            elif key not in rule_set_id_cache:
                # Sorted, so that the id is the same after a restart of the daemon.
                sorted_groups = sorted(
                    (groups[selector_id] for selector_id in selectors),
                    key=lambda group: group.selector.requirements,
                )
                selector_texts = ", ".join(group.text for group in sorted_groups)
                rule_set_id_cache[key] = content_id(
                    f"{direction} {pod.namespace} [{selector_texts}] {sorted(ports)}"
                )

            # Share the rule set if the Vpc already has one with this id.
            rule_set = None
            if new.vpc in self._vpcs:
                rule_set = self._vpcs[new.vpc].sets.get(rule_set_id_cache[key])
            if rule_set is None:
                rule_set = RuleSet(rule_set_id_cache[key], pod.namespace, direction, selectors, pod)
            rule_sets[direction] = rule_set
        self._replace_interface(
            ifindex, old, _LocalInterface(new.vpc, pod, new.selectors, rule_sets), changes
        )

    def _replace_interface(
        self, ifindex: int, old: _LocalInterface | None, new: _LocalInterface | None, changes: PolicyChanges
    ) -> None:
        """Replace the rule sets of an interface in one step, so that no reader sees it isolated but without
        them.
        """
        if new is None:
            self._interfaces.pop(ifindex, None)
        else:
            self._interfaces[ifindex] = new
        if old and new and old.sets == new.sets:
            return  # the interface keeps its rule sets, so nothing must be counted or written

        # Each rule set counts the interfaces that use it. Count the new state first, so that a rule set which
        # both states have is never unused in between.
        for interface, user_change in ((new, 1), (old, -1)):
            if interface is not None and interface.sets:
                if interface.vpc not in self._vpcs:
                    self._vpcs[interface.vpc] = VpcRules(interface.vpc, self._context)
                for rule_set in interface.sets.values():
                    self._vpcs[interface.vpc].add_users(rule_set, user_change)
                self._outdated_vpcs.add(interface.vpc)
                # The GUARD part is the map entry that assigns the rule sets to the interface.
                changes.add(PolicyPart(Layer.GUARD, interface.vpc, (ifindex,)))


def _policies_in(groups: Iterable[_PolicyGroup], direction: Direction) -> Iterator[Policy]:
    return (policy for group in groups for policy in group.policies[direction].values())


def _matching_selector_ids(selectors: Iterable[Selector], pod: PolicyPod) -> Steps[set[int]]:
    """Return the ids of those `selectors` that match the Pod's labels."""
    selector_ids = set()
    for selector in selectors:
        if selector.matches(pod.labels):
            selector_ids.add(selector.id)
        yield  # let other work run
    return selector_ids
