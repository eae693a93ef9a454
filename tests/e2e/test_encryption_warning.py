"""`kubectl juneau audit` warns of a node whose CNI plugin encrypts only the traffic of ordinary Pods."""

import pytest

from tests.e2e.faults import plugin
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster


def test_audit_names_the_node_with_a_wireguard_interface(juneau):
    """Only the interface's name counts, so a bridge will do."""
    node = juneau.nodes[1]
    node.run("ip", "link", "add", "cilium_wg0", "type", "bridge")
    try:
        selector = "--field-selector=reason=TunnelNotEncrypted"
        wait_until(lambda: juneau.kubectl("get", "events", "-n=default", selector, "-o=name"))
        assert f"on {node.name}, Cilium encrypts" in plugin(juneau, "audit", status=None)
    finally:
        node.run("ip", "link", "delete", "cilium_wg0")
        juneau.kubectl("delete", "events", "-n=default", selector)
