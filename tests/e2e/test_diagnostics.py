"""juneau's commands on a node."""

from __future__ import annotations

import pytest

from e2e.cluster.client import Client
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, NAMESPACE, ONLY_GREEN, address, juneau, run
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.SHARED_VPCS


def test_the_commands_of_a_lab_work_in_the_pod_of_the_node_daemon(vpcs: Client) -> None:
    client = f"{BLUE}1"
    trace = ("trace", "--from", f"{NAMESPACE}/{client}", "--to")
    assert "not traced: the overlay to" in juneau(vpcs, 0, *trace, f"{address(2)}:8080")
    assert "dropped" in juneau(vpcs, 0, *trace, f"{ONLY_GREEN}:8080")
    wait_until(
        lambda: run(vpcs, client, "dig", f"{BLUE}2", check=False) and ":53 " in juneau(vpcs, 0, "flows")
    )
    assert ":53 " in juneau(vpcs, 0, "conns", "--listening")
    path = "-o=jsonpath={.status.addresses[0].address}"
    address_of_node = vpcs.kubectl("get", "node", vpcs.nodes[0].name, path)
    metrics = vpcs.nodes[1].run("curl", "-sS", "--max-time", "60", f"http://{address_of_node}:9477/metrics")
    assert "juneau_stack_events_total" in metrics.stdout
    assert "COUNT" in juneau(vpcs, 0, "drops")
    assert "0 packets" in juneau(vpcs, 0, "capture", "--write=/dev/null", "--duration=0.1", f"--vpc={BLUE}")
