"""NetworkPolicy on a cluster. Of Kubernetes' own tests, `make e2e` runs four and `make e2e-policy` all."""

import os
import re

import pytest

from tests.e2e import kubernetes_suite
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, GREEN, NAMESPACE, address, try_call, wait_reached
from tests.e2e.tenants import juneau as on_node
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.SHARED_VPCS

ALL = os.environ.get("JUNEAU_ALL_POLICY_TESTS") == "1"
COUNT = 48
"""In Kubernetes 1.37, without the three that need SCTP."""
SAMPLE = (
    "should support a 'default-deny-all' policy",
    "should allow egress access on one named port",
    "should allow ingress access from updated pod",
    "should enforce except clause while egress access to server in CIDR block",
)


@pytest.mark.conformance
@pytest.mark.timeout(2700 if ALL else 1500)
def test_network_policy_in_a_vpc(juneau, tmp_path):
    focus = r"\[sig-network\] Netpol " + ("" if ALL else f".*({'|'.join(map(re.escape, SAMPLE))})")
    with kubernetes_suite.in_a_vpc(juneau, "policies", "10.82.0.0/16"):
        states = kubernetes_suite.run(
            juneau, tmp_path, focus, ["SCTPConnectivity"], minutes=40 if ALL else 20
        )
    assert {name: state for name, state in states.items() if state != "passed"} == {}, f"see {tmp_path}"
    assert len(states) == (COUNT if ALL else len(SAMPLE))


def test_only_the_labelled_pod_of_the_own_vpc_reaches_another_node(vpcs):
    """The callers have one address."""
    trusted = {"from": [{"podSelector": {"matchLabels": {"trusted": "yes"}}}]}
    metadata = {"name": "trusted", "namespace": NAMESPACE}
    spec = {"podSelector": {}, "ingress": [trusted]}
    vpcs.apply(
        {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec}
    )
    vpcs.kubectl("label", f"-n={NAMESPACE}", "pod", f"{BLUE}1", "trusted=yes")

    def trace(vpc):
        return on_node(vpcs, 0, "trace", "--from", f"{NAMESPACE}/{vpc}1", "--to", f"{address(2)}:8080")

    def is_denied():
        return "timed out" in try_call(vpcs, f"{GREEN}1", address(2)) and f"{GREEN}2" in on_node(
            vpcs, 1, "denials"
        )

    wait_until(is_denied)
    wait_reached(vpcs, f"{BLUE}1", address(2), f"{BLUE}2")
    wait_until(lambda: "allowed by NetworkPolicy trusted" in trace(BLUE))
    assert f"Pod {NAMESPACE}/{GREEN}2 is isolated for ingress by NetworkPolicy trusted" in trace(GREEN)
    events = "get", "events", f"-n={NAMESPACE}", f"--field-selector=involvedObject.name={GREEN}2"
    wait_until(lambda: f"8080/tcp from {address(1)} (Pod {GREEN}1)" in vpcs.kubectl(*events))
    assert "8080/tcp" not in on_node(vpcs, 0, "denials"), "the kubelet's probes are not judged"
