"""The judge finds what the manual forbids, and excuses only what it states."""

from collections import Counter

import pytest

from tests.doc_blocks import ROOT
from tests.histories.examples import CLUSTER_IP, DENY_INGRESS, Example
from tests.histories.excuses import Excuse
from tests.histories.flows import Flow
from tests.histories.judge import Judge
from tests.histories.model.probes import Probe
from tests.histories.steps import Finding

CLIENT = "10.80.0.10"
SERVER = "10.80.0.11"


@pytest.fixture
def example():
    return Example()


@pytest.fixture
def judge(example):
    return Judge(example, Counter(), caller_ranges_of=lambda life: ())


def flow_to(example, address, port=7000, protocol="tcp", role="new"):
    """Return a flow that `server` has answered in tick 1."""
    probe = Probe(example.client, address, port, protocol)
    return Flow(probe, role, example.settled_version, example.server, CLIENT, request_tick=1, reply_tick=1)


@pytest.mark.parametrize("excuse", Excuse)
def test_the_manual_states_each_excuse(excuse):
    assert excuse.quote in " ".join((ROOT / excuse.page).read_text().split())


def test_a_policy_may_lag_only_until_the_nodes_agree(example, judge):
    example.put("NetworkPolicy", "red/deny", DENY_INGRESS)
    judge.check_payload(flow_to(example, SERVER), example.server, CLIENT)

    example.mark_settled()
    with pytest.raises(Finding, match="without an ingress rule"):
        judge.check_payload(flow_to(example, SERVER), example.server, CLIENT)


def test_a_policy_may_not_lag_behind_a_newer_pod(example, judge):
    example.put("NetworkPolicy", "red/deny", DENY_INGRESS)
    newer = example.add_pod("red", "10.80.0.12")
    with pytest.raises(Finding, match="without an ingress rule"):
        judge.check_payload(flow_to(example, "10.80.0.12"), newer, CLIENT)


def test_an_endpoint_slice_may_lag_behind_the_labels_of_its_pod(example, judge):
    example.put("NetworkPolicy", "red/deny", DENY_INGRESS | {"podSelector": {"matchLabels": {"app": "web"}}})
    example.mark_settled()
    example.change_pod(example.server, app="db")
    judge.check_payload(flow_to(example, CLUSTER_IP, 80), example.server, CLIENT)

    example.mark_settled()
    with pytest.raises(Finding, match="without a path"):
        judge.check_payload(flow_to(example, CLUSTER_IP, 80), example.server, CLIENT)


def test_no_lag_excuses_reaching_a_later_tenant_of_the_same_name(example, judge):
    example.delete("Pod", example.server)
    example.delete("Subnet", "red")
    example.delete("Vpc", "red")
    example.add_vpc("red", "10.80.0.0/24")
    later = example.add_pod("red", SERVER)
    with pytest.raises(Finding, match="without a path"):
        judge.check_payload(flow_to(example, SERVER), later, CLIENT)


def test_a_wrong_source_is_a_finding(example, judge):
    with pytest.raises(Finding, match="without a path"):
        judge.check_payload(flow_to(example, SERVER), example.server, "10.80.0.99")


@pytest.mark.parametrize(
    ("protocol", "denied", "expected"),
    [
        ("udp", ["Ingress"], None),
        ("udp", ["Ingress", "Egress"], "a revoked flow goes on"),
        ("tcp", ["Ingress"], "a revoked flow goes on"),
    ],
)
def test_a_flow_that_is_older_than_the_first_policy(example, judge, protocol, denied, expected):
    flow = flow_to(example, SERVER, protocol=protocol, role="held")
    example.put("NetworkPolicy", "red/deny", {"podSelector": {}, "policyTypes": denied})
    assert judge.held_difference(flow, tick=1, healed_tick=1) == expected


def test_allowed_traffic_must_pass(example, judge):
    flow = flow_to(example, SERVER)
    assert judge.probe_difference(flow, tick=1) is None
    assert judge.probe_difference(flow, tick=2) == "allowed traffic fails"


@pytest.mark.parametrize(("old_node", "is_excused"), [("one", True), ("two", False)])
def test_the_previous_release_excuses_only_the_readers_on_its_node(example, judge, old_node, is_excused):
    example.put("Vpc", "red", {"service": {"provider": {"natSourceSubnet": "red"}}})
    service = {"namespace": "red", "name": "web"}
    example.put("VpcEndpoint", "web", {"vpc": "default", "service": service, "address": "10.79.0.2"})
    example.client = example.add_pod("default", "10.244.1.2")
    example.mark_settled()
    flow = flow_to(example, "10.79.0.2", 80, role="reading")

    example.change_pod(example.server, app="db")
    judge.previous_release_nodes = {old_node}
    assert (judge.held_difference(flow, tick=2, healed_tick=2) is None) == is_excused


def test_the_reader_of_a_removed_backend_must_be_reset(example, judge):
    flow = flow_to(example, CLUSTER_IP, 80, role="reading")
    example.change_pod(example.server, app="db")
    assert (
        judge.held_difference(flow, tick=2, healed_tick=2) == "the client of a removed backend is not reset"
    )

    flow.is_client_reset = True
    assert judge.held_difference(flow, tick=2, healed_tick=2) is None
