"""Whatever NetworkPolicies an API server stores, their work and their entries on a node are bounded."""

import sys
from collections import Counter
from ipaddress import IPv4Address

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from juneau.base.interruptible_work import finish
from juneau.control.api.admission.network_policy_limits import validate_network_policy
from juneau.control.api.conversion.network_policies import policy_of
from juneau.control.api.conversion.network_policy_size import size_of
from juneau.model.ids import Protocol
from juneau.model.netpol import peer_class_allow_rules, per_vpc_rule_sets
from juneau.model.netpol.compiled_policy_parts import Layer
from juneau.model.netpol.peer_classes import peer_key_of
from juneau.model.netpol.rule_set_compiler import RuleSets
from juneau.model.netpol.semantics import NAME_LABEL, Direction, PolicyPod, PortName
from juneau.packetplane.maps.policy import entries_of
from tests.manifests.large_policies import exceptions, nested_blocks, ports, resource, selectors

PODS, LOCAL = 64, 4
ENTRIES, WORK, COMPARISONS = 2_048, 8_192, 16_384
"""A sixteenth of the real quotas, which keeps the tests fast."""


@pytest.fixture(autouse=True)
def small_quotas(monkeypatch):
    for module in (peer_class_allow_rules, per_vpc_rule_sets):
        monkeypatch.setattr(module, "NAMESPACE_ENTRIES", ENTRIES)
    monkeypatch.setattr(per_vpc_rule_sets, "NAMESPACE_WORK", WORK)
    monkeypatch.setattr(peer_class_allow_rules, "COMPARISONS", COMPARISONS)


def cluster(pods=PODS, local=LOCAL):
    """No two Pods have the same labels, or the same number for their port `p0`."""
    model = RuleSets(lambda _: ())
    model.set_namespace("shop", {NAME_LABEL: "shop"})
    for number in range(pods):
        labels = {f"l{bit}": "x" for bit in range(16) if number >> bit & 1} | {"app": f"a{number}"}
        named = ((PortName(Protocol.TCP, "p0"), 1_000 + 2 * number),)
        pod = PolicyPod("shop", IPv4Address(0x0A00_0000 + number), labels, named, f"pod{number}")
        model.set_peer(peer_key_of(7, pod.address), "shop", pod)
        if number < local:
            model.set_local_pod(number, "shop", pod)
    finish(model.settle())
    return model


def measured(steps):
    """Return the result, all function calls, and the most calls between two pauses."""
    calls = longest = paused_at = 0

    def count(_frame, event, _arg):
        nonlocal calls
        calls += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        while True:
            try:
                next(steps)
            finally:
                longest, paused_at = max(longest, calls - paused_at), calls
    except StopIteration as end:
        return end.value, calls, longest
    finally:
        sys.setprofile(None)


def applied(model, *policies):
    def steps():
        for each in policies:
            model.set_policy(each.namespace, each.name, policy_of(each))
        return (yield from model.settle())

    return measured(steps())


def entries(model):
    return Counter(part.layer for part in model.parts() for _ in entries_of(model, part))


COUNTS = st.sampled_from([1, 3, 30, 300, 1_500])


def some(make, counts=COUNTS):
    return counts.map(lambda count: [make(number) for number in range(count)])


def host(number):
    return f"{IPv4Address(0x0A00_0000 + 4_099 * number)}/32"


def term(operator, key, count=0):
    return {"key": key, "operator": operator, "values": [f"a{number}" for number in range(count)]}


def pod_peer(*terms):
    return {"namespaceSelector": {}, "podSelector": {"matchExpressions": list(terms)}}


FEW = st.sampled_from([1, 8, 120, 512])
PEERS = st.one_of(
    st.just([]),
    some(lambda n: {"ipBlock": {"cidr": host(n)}}),
    some(lambda n: {"ipBlock": {"cidr": f"10.0.0.0/{n % 33}"}}),
    some(host).map(lambda gaps: [{"ipBlock": {"cidr": "10.0.0.0/8", "except": gaps}}]),
    some(lambda n: {"ipBlock": {"cidr": "10.0.0.0/8", "except": [host(n)]}}),
    some(lambda n: pod_peer(term("DoesNotExist", f"l{n}")), FEW),
    some(lambda n: {"podSelector": {"matchLabels": {"app": f"a{n}"}}}, FEW),
    COUNTS.map(lambda count: [pod_peer(term("NotIn", "app", count))]),
    some(lambda n: term("DoesNotExist", f"k{n}")).map(lambda terms: [pod_peer(*terms)]),
)
PORTS = st.one_of(
    st.just([]),
    COUNTS.map(ports),
    some(lambda n: {"port": 1 + 40 * n, "endPort": 38 + 40 * n}),
    some(lambda n: {"port": f"p{n}"}),
)


def rules(word):
    one = st.fixed_dictionaries({word: PEERS, "ports": PORTS})
    nested = FEW.map(
        lambda count: [{word: r["to"], "ports": r["ports"]} for r in nested_blocks(count, 300)["egress"]]
    )
    return st.lists(one, max_size=2) | nested


SPECS = st.fixed_dictionaries({"podSelector": st.just({}), "ingress": rules("from"), "egress": rules("to")})


@settings(
    max_examples=25,
    deadline=None,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(st.lists(SPECS, min_size=1, max_size=2))
@example([exceptions(40, 1_000)])
@example([exceptions(1_500, 1_500)])
@example([nested_blocks(500, 1_000)])
@example([selectors()])
def test_work_and_entries_of_any_valid_policies_are_bounded(specs):
    policies = [resource(spec, f"p{number}") for number, spec in enumerate(specs)]
    assert not any(refusal for each in policies for refusal in validate_network_policy(each))
    model, size = cluster(), sum(size_of(each).items for each in policies)
    changes, calls, longest = applied(model, *policies)
    assert calls < 40 * size + 25 * (WORK + COMPARISONS + ENTRIES)
    assert longest < 2_000 + 6 * size  # to count a policy's items, or to read one selector
    found = entries(model)
    assert found[Layer.ADDRESSES] + found[Layer.GRANTS] <= ENTRIES
    assert found[Layer.CLASS] <= PODS
    assert found[Layer.GUARD] == LOCAL  # over quota or not, the Pods are isolated
    is_over = any(model.problem(number, each) for number in range(LOCAL) for each in Direction)
    assert bool(changes.problems) >= is_over


def test_the_cost_of_exceptions_and_ports_is_their_sum():
    costs = []
    for factor in (1, 4):
        model = cluster(local=1)
        changes, calls, longest = applied(model, resource(exceptions(5 * factor, 250 * factor)))
        assert not changes.problems
        assert longest < 1_000
        costs.append(calls)
    assert costs[1] < 4.2 * costs[0]


def test_a_policy_that_selects_no_pod_of_the_node_is_not_read():
    nobody = {"podSelector": {"matchLabels": {"app": "nobody"}}}
    costs = [applied(cluster(), resource(exceptions(count, count) | nobody))[1] for count in (1, 1, 4_000)]
    assert costs[1] == costs[2]


def test_selectors_with_a_label_are_compared_only_with_the_pods_that_have_it():
    peers = [{"podSelector": {"matchLabels": {"app": f"a{number}"}}} for number in range(512)]
    model = cluster(pods=600, local=1)
    changes, _, _ = applied(model, resource({"ingress": [{"from": peers}]}))
    assert (changes.problems, entries(model)[Layer.CLASS]) == ({}, 512)


def test_a_label_of_a_namespace_that_no_selector_reads_costs_nothing_per_pod():
    costs = []
    for pods in (8, 200):
        model = cluster(pods)
        applied(model, resource(selectors(8, 1)))
        model.set_namespace("shop", {NAME_LABEL: "shop", "revision": "2"})
        costs.append(measured(model.settle())[1])
    assert costs[0] == costs[1]


@pytest.mark.parametrize(
    ("spec", "need"),
    [
        (exceptions(100, 1), "map entries"),
        (exceptions(1_000, 1), "list items and prefixes"),
        (selectors(6, 32), "map entries"),
        (selectors(512, 1), "comparisons of selectors with Pods"),
    ],
)
def test_over_a_quota_enforcement_fails_closed_until_the_policy_shrinks(spec, need):
    model = cluster(local=1)
    changes, _, _ = applied(model, resource(spec))
    assert [(policy.name, need in text) for policy, text in changes.problems.items()] == [("large", True)]
    assert entries(model).keys() <= {Layer.GUARD, Layer.CLASS}
    changes, _, _ = applied(model, resource(selectors(1, 1)))
    assert (changes.problems, model.problem(0, Direction.EGRESS), entries(model)[Layer.GRANTS]) == ({}, "", 1)


def test_the_rule_sets_of_a_namespace_share_its_quota():
    model = cluster(local=3)
    for number in range(3):
        chosen = {"podSelector": {"matchLabels": {"app": f"a{number}"}}}
        applied(model, resource({"egress": [{"ports": ports(1_000)}]} | chosen, f"p{number}"))
    assert [bool(model.problem(number, Direction.EGRESS)) for number in range(3)] == [False, False, True]
    model.set_local_pod(0, "", None)
    finish(model.settle())
    assert (model.problem(2, Direction.EGRESS), entries(model)[Layer.ADDRESSES]) == ("", 2_002)
