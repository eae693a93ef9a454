"""Rollouts of the node daemon that go back, go wrong, or find a full node."""

from __future__ import annotations

import json

import pytest

from tests.e2e import traffic
from tests.e2e.doc_commands import follow
from tests.e2e.objects import pod
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

_SET = ("-n=juneau-system", "daemonset/juneau-node")


@pytest.fixture(scope="module")
def busy(juneau):
    traffic.create(juneau)
    yield juneau
    traffic.delete(juneau)


def _daemons(cluster):
    listed = cluster.kubectl("get", "pod", "-n=juneau-system", "-l=app=juneau-node", "-o=json")
    return {each["metadata"]["name"]: each["status"] for each in json.loads(listed)["items"]}


def _patch(cluster, path, value):
    cluster.kubectl(
        "patch", *_SET, "--type=json", "--patch", json.dumps([{"op": "add", "path": path, "value": value}])
    )


@pytest.mark.measures
def test_helm_rollback_loses_no_query_and_preempts_on_a_full_node(busy, say):
    """The way there has the strategy Recreate, which needs no room."""
    node = busy.nodes[1].name
    described = busy.kubectl("describe", "node", node).partition("Allocated resources")[2]
    requested = int(described.partition("memory")[2].split()[0].removesuffix("Mi")) << 10
    allocatable = busy.kubectl("get", "node", node, "-o=jsonpath={.status.allocatable.memory}")
    filler = pod("filler", node, traffic.NAMESPACE)
    free = int(allocatable.removesuffix("Ki")) - requested
    filler["spec"]["containers"][0]["resources"] = {"requests": {"memory": f"{free - 200_000}Ki"}}
    busy.apply(filler)
    its = f"-n={traffic.NAMESPACE}", "pod/filler"
    busy.kubectl("wait", "--for=condition=Ready", *its)
    # With another image, controllers and webhooks would be replaced, and might leave room on this node.
    image = busy.kubectl("get", *_SET, "-o=jsonpath={.spec.template.spec.containers[0].image}")
    follow(busy, "upgrade", node={"updateStrategy": "Recreate"}, image={"digest": image.partition("@")[2]})
    traffic.wait_for_daemons(busy)
    assert busy.kubectl("get", *its, "-o=jsonpath={.status.phase}") == "Running"
    before = _daemons(busy)
    with traffic.no_query_lost(busy, say):
        follow(busy, "rollback")
        traffic.wait_for_daemons(busy)
    assert before.keys().isdisjoint(_daemons(busy))
    assert "Preempted" in busy.kubectl("events", its[0], f"--for={its[1]}")


@pytest.mark.measures
def test_a_broken_version_stops_at_the_first_node(busy, say):
    before = _daemons(busy).keys()
    working = json.loads(busy.kubectl("get", *_SET, "--show-managed-fields", "-o=json"))

    def restarts():
        new = (status for name, status in _daemons(busy).items() if name not in before)
        return [each["restartCount"] for status in new for each in status.get("containerStatuses", ())]

    with traffic.no_query_lost(busy, say):
        _patch(busy, "/spec/template/spec/containers/0/args/-", "--service=missing:X")
        try:
            wait_until(lambda: max(restarts(), default=0) >= 2)
            assert len(restarts()) == 1
        finally:
            _patch(busy, "/spec/template", working["spec"]["template"])
            _patch(busy, "/metadata/managedFields", working["metadata"]["managedFields"])  # Helm's again
            traffic.wait_for_daemons(busy)
    assert _daemons(busy).keys() == before


@pytest.mark.measures
def test_deleting_the_daemons_loses_no_query(busy, say):
    before = _daemons(busy).keys()
    with traffic.no_query_lost(busy, say):
        for name in before:
            busy.kubectl("delete", "pod", "-n=juneau-system", name)
            traffic.wait_for_daemons(busy)
    assert before.isdisjoint(_daemons(busy))
