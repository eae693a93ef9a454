"""Admission refuses the creation and growth of NetworkPolicies above a limit, and nothing else."""

import pytest

from juneau.control.api.admission.network_policy_limits import check_policy_limits, validate_network_policy
from juneau.control.api.conversion.network_policy_size import NAMESPACE_POLICIES
from juneau.control.api.graph.object_index import Objects
from tests.manifests.large_policies import exceptions, nested_blocks, ports, resource, selectors


def refusals(new, old=None, others=()):
    objects = Objects()
    for each in (*others, *filter(None, [old])):
        objects.put(each)
    return "; ".join(map(str, check_policy_limits(objects, new, old)))


def values(count):
    term = {"key": "a", "operator": "In", "values": list(map(str, range(count)))}
    return {"podSelector": {"matchExpressions": [term]}}


def labels(count):
    selector = {"matchLabels": {f"k{number}": "v" for number in range(count)}}
    return {"ingress": [{"from": [{"namespaceSelector": selector}]}]}


@pytest.mark.parametrize(
    ("make", "most", "cause"),
    [
        (lambda count: exceptions(count, 1), 1_000, "1001 CIDRs in except (at most 1000"),
        (lambda count: selectors(count, 1), 512, "513 selectors (at most 512"),
        (lambda count: selectors(128, count), 128, "16512 pairs of peer and port (at most 16384"),
        (lambda count: {"ingress": [{"ports": ports(count)}]}, 4_999, "5001 list items"),
        (lambda count: {"ingress": [{}] * count}, 5_000, "5001 list items"),
        (values, 4_999, "5001 list items"),
        (labels, 4_998, "5001 list items"),
    ],
    ids=["except", "selectors", "pairs", "ports", "rules", "values", "labels"],
)
def test_only_creation_and_growth_above_a_limit_are_refused(make, most, cause):
    full, above, far_above = (resource(make(most + more)) for more in range(3))
    assert refusals(full) == ""
    assert cause in refusals(above)
    assert cause in refusals(above, full)
    assert refusals(above, above) == refusals(above, far_above) == ""


@pytest.mark.parametrize("make", [exceptions, nested_blocks, selectors])
def test_the_most_expensive_examples_are_admitted(make):
    assert (refusals(resource(make())), list(validate_network_policy(resource(make())))) == ("", [])


def test_a_namespace_has_a_quota_of_policies():
    others = [resource({}, f"p{number}") for number in range(NAMESPACE_POLICIES)]
    assert refusals(resource({}), others=others[1:]) == ""
    assert "has 2048 NetworkPolicies (at most 2048" in refusals(resource({}), others=others)
    assert refusals(resource({}, namespace="bank"), others=others) == ""
    assert refusals(resource(values(1)), resource({}), others) == ""


def test_a_namespace_has_a_quota_of_list_items():
    stored = resource(values(65_000), "stored")
    assert refusals(resource(values(534)), others=[stored]) == ""
    assert "too many list items (at most 65536" in refusals(resource(values(535)), others=[stored])
    assert refusals(resource(values(600)), resource(values(601)), [stored]) == ""
