"""juneau's commands on a node."""

from __future__ import annotations

import pytest

from e2e.cluster.client import Client
from tests.e2e.faults import plugin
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


def test_the_plugin_shows_where_a_service_waits_on_each_node(vpcs: Client) -> None:
    def shown() -> str:
        printed = plugin(vpcs, f"tasks greeting --vpc={BLUE}")
        return printed if printed.count(f"of greeting in VPC {BLUE}") >= len(vpcs.nodes) else ""

    printed = wait_until(shown)
    assert "in Greeting.serve" in printed
    assert all(node.name in printed for node in vpcs.nodes)
    assert "in VPC green" not in printed
