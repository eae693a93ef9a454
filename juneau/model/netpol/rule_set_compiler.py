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

_SYSTEM: Final = {"kube-system": {NAME_LABEL: "kube-system"}}
"""The labels that are assumed for the namespace kube-system while it is not known. A lab (VPCs on one
machine) need not have that namespace, but policies treat a Subnet's DNS address as a CoreDNS Pod in it.
"""


class _Selecting:
    """The policies of a namespace that have the same `podSelector`."""

    def __init__(self, selector: Selector) -> None:
        self.selector = selector
        self.text = repr(selector)
        self.policies: dict[Direction, dict[str, Policy]] = {direction: {} for direction in Direction}


@dataclass(slots=True)
class _Guarded:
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
        self._context = NodeContext(self._policies_of, self._reachable, self.labels_of)
        self.policies: dict[tuple[str, str], Policy] = {}
        self.namespaces: dict[str, Mapping[str, str]] = {}
        self.vpc_at: dict[int, str] = {}
        """The name of each peer Pod's Vpc, by peer key: an integer that packs the Pod's Subnet id and
        address.
        """
        self._selecting: dict[str, dict[int, _Selecting]] = {}
        """The policies, grouped by namespace and then by the `Selector.number` of their `podSelector`."""
        self._peers: defaultdict[PeerGroup, PeerIndex] = defaultdict(PeerIndex)
        self._peer_keys: dict[tuple[str, IPv4Address], int] = {}
        self._backends: Counter[tuple[str, IPv4Address]] = Counter()
        self._guarded: dict[int, _Guarded] = {}
        self._guarded_in: dict[str, set[int]] = {}
        self._vpcs: dict[str, VpcRules] = {}
        # The changes that `settle` has yet to apply.
        self._new_selectors: defaultdict[str, dict[int, Selector]] = defaultdict(dict)
        self._new_guarded: dict[int, tuple[str, PolicyPod] | None] = {}
        self._old_labels: dict[str, Mapping[str, str] | None] = {}
        self._unsettled: set[str] = set()

    # Changes. In each of these methods, None removes the object.

    def set_policy(self, namespace: str, name: str, policy: Policy | None) -> None:
        old = self.policies.get((namespace, name))
        if policy is old:
            return
        selecting = self._selecting.setdefault(namespace, {})
        if old is not None:
            del self.policies[namespace, name]
            by_direction = selecting[old.selector.number].policies if old.directions else {}
            for direction in old.directions:
                del by_direction[direction][name]
            if old.directions and not any(by_direction.values()):
                del selecting[old.selector.number]
        if policy is not None:
            self.policies[namespace, name] = policy
            for direction in policy.directions:
                if policy.selector.number not in selecting:
                    selecting[policy.selector.number] = _Selecting(policy.selector)
                selecting[policy.selector.number].policies[direction][name] = policy
        if not selecting:
            del self._selecting[namespace]
        self._new_selectors[namespace] |= {p.selector.number: p.selector for p in (old, policy) if p}

    def set_namespace(self, name: str, labels: Mapping[str, str] | None) -> None:
        if labels != self.namespaces.get(name):
            self._old_labels.setdefault(name, self.labels_of(name))
            self.namespaces.pop(name, None)
            if labels is not None:
                self.namespaces[name] = labels

    def set_peer(self, peer_key: int, vpc: str, pod: PolicyPod | None) -> None:
        """Record `pod`, of the Vpc `vpc` and on any node, as a possible peer. None removes the peer.
        `peer_key` packs its Subnet id and address, as `peer_key_of` does.
        """
        old = self.peer(peer_key)
        old_vpc = self.vpc_at.get(peer_key, "")
        if pod == old and (pod is None or vpc == old_vpc):
            return
        if old is not None:
            del self.vpc_at[peer_key]
            if self._peer_keys.get((old_vpc, old.address)) == peer_key:
                del self._peer_keys[old_vpc, old.address]
            self._put(PeerGroup(old_vpc), peer_key, None)
            self._put(PeerGroup(old_vpc, only_backends=True), peer_key, None)
        if pod is not None:
            self.vpc_at[peer_key] = vpc
            self._peer_keys[vpc, pod.address] = peer_key
            self._put(PeerGroup(vpc), peer_key, pod)
            if (vpc, pod.address) in self._backends:
                self._put(PeerGroup(vpc, only_backends=True), peer_key, pod)

    def count_backend(self, vpc: str, address: IPv4Address, change: int) -> None:
        """Add `change` to the number of times that an address is a backend of a Service that other Vpcs may
        connect to. While that number is not 0, the policies of those Vpcs classify its Pod.
        """
        self._backends[vpc, address] += change
        count = self._backends[vpc, address]
        if not count:
            del self._backends[vpc, address]
        if count not in (0, change):  # the address was a backend before, and still is one
            return
        peer_key = self._peer_keys.get((vpc, address))
        if peer_key is not None:
            self._put(PeerGroup(vpc, only_backends=True), peer_key, self.peer(peer_key) if count else None)

    def set_guarded(self, ifindex: int, vpc: str, pod: PolicyPod | None) -> None:
        """Set the local Pod, of the Vpc `vpc`, that is behind the interface `ifindex`, so that its policies
        are enforced there. None removes the interface.
        """
        old = self._guarded.get(ifindex)
        current = (old.vpc, old.pod) if old else None
        wanted = (vpc, pod) if pod else None
        if wanted == current:
            self._new_guarded.pop(ifindex, None)
        else:
            self._new_guarded[ifindex] = wanted

    def reach_changed(self, vpc: str) -> None:
        if vpc in self._vpcs:
            self._vpcs[vpc].is_reach_outdated = True
            self._unsettled.add(vpc)

    def review(self) -> None:
        """Make the next `settle` drop unused selectors and rule sets, read again which Pods each Vpc can
        reach, and retry what is over quota.
        """
        for name, rules in self._vpcs.items():
            rules.needs_review = True
            self.reach_changed(name)
        for group in [group for group, each in self._peers.items() if not each.members and not each.watchers]:
            del self._peers[group]

    def settle(self) -> Steps[PolicyChanges]:
        changes = PolicyChanges()
        known: dict[object, int] = {}
        while self._new_selectors:
            yield from self._apply_selectors(*self._new_selectors.popitem(), known, changes)
        while self._new_guarded:
            yield from self._apply_guarded(*self._new_guarded.popitem(), known, changes)
        while self._old_labels:
            name, old = self._old_labels.popitem()
            for rules in self._vpcs.values():
                if (yield from rules.classes.relabel(name, old, self.labels_of(name))):
                    self._unsettled.add(rules.name)
        while self._unsettled:
            rules = self._vpcs[self._unsettled.pop()]
            yield from rules.settle(changes)
            if not rules.sets:
                del self._vpcs[rules.name]
        return changes

    # Results

    def parts(self) -> Iterator[PolicyPart]:
        """Yield all parts that are not empty. A part names map entries that are written together, such as
        what one rule set grants to one class.
        """
        for rules in self._vpcs.values():
            yield from rules.parts()
        yield from (PolicyPart(Layer.GUARD, each.vpc, (n,)) for n, each in self._guarded.items() if each.sets)

    def needed_by(self, ifindex: int) -> Iterator[PolicyPart]:
        """Yield the parts of the BPF maps that must be written before the interface `ifindex` is connected:
        the grants of its rule sets to addresses and to its Vpc's own Pods, and then the part that assigns
        those rule sets to it. Yield nothing if no policy isolates it.
        """
        guarded = self._guarded.get(ifindex)
        if guarded and guarded.sets:
            for each in guarded.sets.values():
                yield from self._vpcs[guarded.vpc].parts_of(each.number)
            yield PolicyPart(Layer.GUARD, guarded.vpc, (ifindex,))

    def addresses(self, part: PolicyPart) -> AddressGrants:
        found = self._vpcs[part.vpc].sets.get(part.id[0]) if part.vpc in self._vpcs else None
        return found.grants.addresses if found else AddressGrants()

    def granted(self, part: PolicyPart) -> PortSet | None:
        return self._vpcs[part.vpc].classes.granted(part) if part.vpc in self._vpcs else None

    def class_at(self, part: PolicyPart) -> int:
        """Return the id of the class that the policies of `part.vpc` give to a peer Pod, or 0 if it has none.
        `part.id[0]` identifies the Pod by its Subnet id and address.
        """
        return self._vpcs[part.vpc].classes.class_at(part) if part.vpc in self._vpcs else 0

    def guard(self, ifindex: int, vpc: str | None = None) -> Mapping[Direction, int]:
        """Return the id of the rule set for each direction in which an interface is isolated. The result is
        empty if the interface is unknown, or if `vpc` is given and the interface is in another Vpc.
        """
        guarded = self._guarded.get(ifindex)
        if guarded is None or vpc not in (None, guarded.vpc):
            return {}
        return {direction: each.number for direction, each in guarded.sets.items()}

    def problem(self, ifindex: int, direction: Direction, *, remote: bool = False) -> str:
        """Return a text that names the exceeded quota that makes an interface fail closed, or "".

        With `remote`, the quotas for Pods of other Vpcs count too.
        """
        guarded = self._guarded.get(ifindex)
        if guarded is None or direction not in guarded.sets:
            return ""
        rules = self._vpcs[guarded.vpc]
        found = guarded.sets[direction]
        return rules.problem(found) or (rules.problem(found, remote=True) if remote else "")

    @property
    def has_rules(self) -> bool:
        """Whether any interface is isolated."""
        return bool(self._vpcs)

    @property
    def interfaces(self) -> Collection[int]:
        return self._guarded.keys()

    def count_isolated(self, direction: Direction) -> int:
        return sum(direction in each.sets for each in self._guarded.values())

    def peer(self, peer_key: int) -> PolicyPod | None:
        if peer_key not in self.vpc_at:
            return None
        return self._peers[PeerGroup(self.vpc_at[peer_key])].members[peer_key]

    def example(self, ifindex: int, peer_class: int) -> PolicyPod | None:
        """Return one Pod of a peer class, as classified by the Vpc of the interface `ifindex`."""
        rules = self._vpcs.get(self._guarded[ifindex].vpc) if ifindex in self._guarded else None
        return rules.classes.example(peer_class) if rules else None

    def guarded(self, ifindex: int) -> PolicyPod | None:
        return self._guarded[ifindex].pod if ifindex in self._guarded else None

    def isolating(self, pod: PolicyPod, direction: Direction) -> list[Policy]:
        """Return the policies that isolate a Pod of any node, sorted by name."""
        selecting = self._selecting.get(pod.namespace, {}).values()
        matching = (each for each in selecting if each.selector.matches(pod.labels))
        return sorted(_policies(matching, direction), key=lambda policy: policy.name)

    def allowing(self, pod: PolicyPod, direction: Direction, call: PolicyFlow) -> list[Policy]:
        """Return the policies that isolate a Pod and permit this flow."""
        labels = self.labels_of(call.peer.namespace) if call.peer else None
        return [each for each in self.isolating(pod, direction) if each.allows(direction, pod, call, labels)]

    def labels_of(self, namespace: str) -> Mapping[str, str] | None:
        return self.namespaces.get(namespace, _SYSTEM.get(namespace))

    # Peers

    def _put(self, group: PeerGroup, peer_key: int, pod: PolicyPod | None) -> None:
        peers = self._peers[group]
        if pod is not None or peer_key in peers.members:
            peers.put(peer_key, pod)
            for vpc, classes in peers.watchers.items():
                classes.outdated.add(peer_key)
                self._unsettled.add(vpc)
        if not peers.members and not peers.watchers:
            del self._peers[group]

    def _reachable(self, vpc: str) -> dict[PeerGroup, PeerIndex]:
        return {group: self._peers[group] for group in (PeerGroup(vpc), *self._reach(vpc))}

    # Rule sets

    def _policies_of(self, found: RuleSet) -> list[Policy]:
        selecting = self._selecting[found.namespace]
        return list(_policies((selecting[each] for each in found.selectors), found.direction))

    def _apply_selectors(
        self,
        namespace: str,
        selectors: Mapping[int, Selector],
        known: dict[object, int],
        changes: PolicyChanges,
    ) -> Steps[None]:
        """Update the rule sets of a namespace, after policies with these `podSelector`s were added, changed
        or deleted.
        """
        selecting = self._selecting.get(namespace, {})
        for rules in self._vpcs.values():
            for found in rules.sets_in[namespace].values() if namespace in rules.sets_in else ():
                if not found.selectors.isdisjoint(selectors):
                    rules.outdated.add(found)
                    self._unsettled.add(rules.name)
                yield
        for ifindex in self._guarded_in.get(namespace, ()):
            guarded = self._guarded[ifindex]
            matching = yield from _matching(selectors.values(), guarded.pod)
            if matching:
                guarded.selectors = (guarded.selectors - matching) | (matching & selecting.keys())
                yield from self._guard(ifindex, guarded, guarded, known, changes)

    def _apply_guarded(
        self,
        ifindex: int,
        wanted: tuple[str, PolicyPod] | None,
        known: dict[object, int],
        changes: PolicyChanges,
    ) -> Steps[None]:
        old = self._guarded.get(ifindex)
        new = _Guarded(*wanted) if wanted else None
        if old is not None:
            self._guarded_in[old.pod.namespace].remove(ifindex)
            if not self._guarded_in[old.pod.namespace]:
                del self._guarded_in[old.pod.namespace]
        if new is None:
            self._switch(ifindex, old, None, changes)
            return
        selectors = (each.selector for each in self._selecting.get(new.pod.namespace, {}).values())
        new.selectors = yield from _matching(selectors, new.pod)
        self._guarded_in.setdefault(new.pod.namespace, set()).add(ifindex)
        yield from self._guard(ifindex, old, new, known, changes)

    def _guard(
        self,
        ifindex: int,
        old: _Guarded | None,
        new: _Guarded,
        known: dict[object, int],
        changes: PolicyChanges,
    ) -> Steps[None]:
        """Give the interface `ifindex` a rule set for each direction in which policies isolate its Pod.

        `new` has the Pod, its Vpc and the `podSelector`s that match it, and `old` is the interface's previous
        state. `known` caches the ids of the rule sets that this `settle` has computed.
        """
        pod = new.pod
        sets = {}
        selecting = self._selecting.get(pod.namespace, {})
        for direction in Direction:
            yield
            selectors = frozenset(each for each in new.selectors if selecting[each].policies[direction])
            if not selectors:
                continue  # no policy isolates the Pod in this direction

            # Pods with the same key share a rule set. Only ingress rules refer to the Pod's own named ports.
            ports = pod.ports if direction is Direction.INGRESS else ()
            key = direction, pod.namespace, selectors, ports
            if old is new and direction in new.sets and new.sets[direction].selectors == selectors:
                known[key] = new.sets[direction].number
            elif key not in known:
                # Sorted, so that the id is the same after a restart of the daemon.
                ordered = sorted(
                    (selecting[each] for each in selectors), key=lambda s: s.selector.requirements
                )
                texts = ", ".join(each.text for each in ordered)
                known[key] = content_id(f"{direction} {pod.namespace} [{texts}] {sorted(ports)}")

            found = None
            if new.vpc in self._vpcs:
                found = self._vpcs[new.vpc].sets.get(known[key])
            if found is None:
                found = RuleSet(known[key], pod.namespace, direction, selectors, pod)
            sets[direction] = found
        self._switch(ifindex, old, _Guarded(new.vpc, pod, new.selectors, sets), changes)

    def _switch(
        self, ifindex: int, old: _Guarded | None, new: _Guarded | None, changes: PolicyChanges
    ) -> None:
        """Replace the rule sets of an interface in one step, so that no reader sees it isolated but without
        them.
        """
        if new is None:
            self._guarded.pop(ifindex, None)
        else:
            self._guarded[ifindex] = new
        if old and new and old.sets == new.sets:
            return
        for guarded, change in ((new, 1), (old, -1)):
            if guarded is not None and guarded.sets:
                if guarded.vpc not in self._vpcs:
                    self._vpcs[guarded.vpc] = VpcRules(guarded.vpc, self._context)
                for found in guarded.sets.values():
                    self._vpcs[guarded.vpc].use(found, change)
                self._unsettled.add(guarded.vpc)
                changes.add(PolicyPart(Layer.GUARD, guarded.vpc, (ifindex,)))


def _policies(selecting: Iterable[_Selecting], direction: Direction) -> Iterator[Policy]:
    return (policy for each in selecting for policy in each.policies[direction].values())


def _matching(selectors: Iterable[Selector], pod: PolicyPod) -> Steps[set[int]]:
    found = set()
    for selector in selectors:
        if selector.matches(pod.labels):
            found.add(selector.number)
        yield
    return found
