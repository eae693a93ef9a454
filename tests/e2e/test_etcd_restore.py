"""After etcd is restored from a snapshot, nodes, controllers and webhooks follow the restored objects."""

import pytest

from e2e.cluster.cluster import Cluster
from tests.e2e.faults import plugin
from tests.e2e.objects import ours, pod, service
from tests.e2e.tenants import BLUE, NAMESPACE, address, try_call, wait_reached, wait_ready
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

HERE = f"-n={NAMESPACE}"


def policy(*ingress):
    spec = {"podSelector": {"matchLabels": {"name": "blue2"}}, "ingress": ingress}
    metadata = {"name": "closed", "namespace": NAMESPACE}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec}


def front(backend):
    return service("front", NAMESPACE, vpc=BLUE, selector={"name": backend})


def test_policies_services_and_subnets_go_back_to_the_snapshot(vpcs):
    if not isinstance(vpcs, Cluster):
        pytest.skip("the etcd of kind is not restored")
    later = ours("Subnet", "later", vpc=BLUE, cidr="10.80.1.0/24")
    for name in ("blue1", "blue2"):
        vpcs.kubectl("label", "pod", HERE, name, f"name={name}")
    vpcs.apply(policy(), front("blue1"))
    wait_reached(vpcs, "blue1", "front", "blue1", port=80)
    wait_until(lambda: "timed out" in try_call(vpcs, "blue1", address(2)))
    vpcs.plane.save_snapshot()
    vpcs.apply(policy({}), front("blue2"), later)
    wait_reached(vpcs, "blue1", "front", "blue2", port=80)
    vpcs.kubectl("wait", "--for=condition=Ready", "subnet/later")

    vpcs.plane.restore_snapshot(bump=True)
    wait_reached(vpcs, "blue1", "front", "blue1", port=80)
    wait_until(lambda: "timed out" in try_call(vpcs, "blue1", address(2)))
    shown = wait_until(lambda: "no problem found" in (text := plugin(vpcs, "audit", None)) and text)
    assert "what 2 of 2 nodes have applied" in shown

    def is_admitted():  # the webhooks must have forgotten the Subnet with this CIDR
        try:
            vpcs.apply(ours("Subnet", "again", **later["spec"]))
        except RuntimeError:
            return False
        return True

    wait_until(is_admitted)
    vpcs.apply(pod("new", vpcs.nodes[0].name, NAMESPACE, subnet="again"))
    wait_ready(vpcs, "new")
    wait_reached(vpcs, "new", address(1), "blue1")
    vpcs.kubectl("delete", "pod", HERE, "new")
    vpcs.kubectl("delete", "subnet", "again")


def test_audit_names_a_node_that_changes_do_not_reach(vpcs):
    node = vpcs.nodes[1]
    cut = "add table ip cut; add chain ip cut in { type filter hook input priority 0; };"
    # Only the daemon's watches: it calls the API server at its ClusterIP, and the kubelet does not.
    node.run("nft", f"{cut} add rule ip cut in ct original ip daddr 10.96.0.1 drop")
    try:
        vpcs.apply(service("unseen", NAMESPACE, vpc=BLUE))
        shown = plugin(vpcs, "audit", 1)
        assert f"node {node.name} differs from the API server" in shown
        assert f"node {vpcs.nodes[0].name} differs" not in shown
    finally:
        node.run("nft", "delete table ip cut")
    wait_until(lambda: "differs" not in plugin(vpcs, f"audit --node {node.name}", None))


def test_a_taint_that_is_added_later_is_removed(juneau):
    node = "node", juneau.nodes[1].name
    juneau.kubectl("taint", *node, "juneau.loutres.me/not-ready:NoSchedule")
    wait_until(lambda: "juneau" not in juneau.kubectl("get", *node, "-o=jsonpath={.spec.taints}"))
