"""What the Jobs of `helm uninstall` decide. tests/e2e/test_uninstall.py runs them on a cluster."""

from contextlib import nullcontext

import pytest

from juneau.control import daemonset_wait
from juneau.control.api.resources.core import NODE_ABSENT, NODE_PROOF, NODE_READY
from juneau.control.store.interface import StoreError
from juneau.control.uninstall_hooks import post_delete, pre_delete


def item(node, ready=True, *, label=False, phase="Running", path="/etc/cni"):
    """A Node, or a Pod on it."""
    return {
        "metadata": {"name": node, "labels": {NODE_READY: "true"} if label else {}},
        "spec": {"nodeName": node, "volumes": [{"emptyDir": {}}, {"hostPath": {"path": path}}]},
        "status": {"phase": phase, "conditions": [{"type": "Ready", "status": str(ready)}]},
    }


class Server(nullcontext):
    """All is well on node `a`. The arguments describe node `b`."""

    def __init__(self, node, daemons, hooks):
        super().__init__()
        self.nodes = [item("a", label=True), node]
        self.pods = {"app=juneau-node": [item("a"), *daemons], "app=hook": [item("a"), *hooks]}
        self.patches = {}

    async def request(self, method, path, body=None, query=None, **_):
        name, hooks = path.rpartition("/")[2], self.pods["app=hook"]
        if method == "PATCH":
            return self.patches.setdefault(name, body)
        if name != "hook":
            return {"items": self.pods[query["labelSelector"]] if name == "pods" else self.nodes}
        counts = dict.fromkeys(("desiredNumberScheduled", "currentNumberScheduled"), len(hooks))
        ready = sum(map(daemonset_wait.is_ready, hooks))
        return {"status": counts | {"observedGeneration": 1, "numberReady": ready}}


@pytest.mark.parametrize(
    ("node", "daemons", "hooks", "error"),
    [
        pytest.param(item("b", label=True), [], [item("b")], "", id="no longer selected"),
        pytest.param(item("b"), [], [], "", id="never selected"),
        pytest.param(item("b"), [item("b", phase="Pending")], [item("b", False)], "", id="never started"),
        pytest.param(item("b", False, label=True), [item("b")], [item("b", False)], "", id="down"),
        pytest.param(item("b", label=True), [], [item("b", False)], "not ready on b", id="no image"),
        pytest.param(item("b", label=True), [], [], "keep the cleanup from b", id="tainted"),
        pytest.param(item("b"), [item("b")], [], "keep the cleanup from b", id="daemon of 0.2.0"),
        pytest.param(item("b"), [item("b")], [item("b", path="/typo")], "on b .* /typo", id="directory"),
    ],
)
async def test_uninstall_stops_if_a_healthy_node_would_stay_dirty(node, daemons, hooks, error):
    stops = pytest.raises(StoreError, match=f"{error}.*nothing was removed .try: helm rollback")
    server = Server(node, daemons, hooks)
    with stops if error else nullcontext():
        await pre_delete(server, "juneau-system", "hook", -1)
    assert not server.patches


@pytest.mark.parametrize("is_up", [True, False])
async def test_a_node_that_was_not_cleaned_is_named_and_keeps_its_label(is_up, caplog):
    server = Server(item("b", is_up, label=True), [], [item("b", False)])
    with pytest.raises(StoreError, match="not ready on b") if is_up else nullcontext():
        await post_delete(server, "juneau-system", "hook", -1)
    assert server.patches == {"a": {"metadata": {"labels": {NODE_READY: None}}}}
    assert "uninstall: b not cleaned (when ready, install and uninstall again)" in caplog.text


async def test_no_node_keeps_its_proof_or_the_label_of_nodes_without_juneau():
    server = Server(item("b"), [], [])
    server.nodes[0]["metadata"]["annotations"] = {NODE_PROOF: "uid/boot"}
    server.nodes[1]["metadata"]["labels"] = {NODE_ABSENT: "true"}

    await post_delete(server, "juneau-system", "hook", -1)

    assert server.patches == {
        "a": {"metadata": {"labels": {NODE_READY: None}, "annotations": {NODE_PROOF: None}}},
        "b": {"metadata": {"labels": {NODE_ABSENT: None}}},
    }
