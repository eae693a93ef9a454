"""RBAC: the permissions of juneau's ServiceAccounts, and of the roles for users.

The audit log shows what the ServiceAccounts did in the tests before this one.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from juneau.control.api.resources import NetworkEndpoint, Node
from juneau.control.api.watch_selectors import EVERYTHING
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.informer import Informer
from juneau.control.store.interface import NotFound, StoreError
from juneau.node.cni.install import CONFIGURATION
from juneau.node.cni.settings import CniSettings
from juneau.node.cni.startup_taint import admit_pods
from juneau.node.process.run import check_permissions
from juneau.node.sync import name_barrier, view_builder, watch_scope
from tests.control.controller_manifests import NETWORK_ENDPOINT
from tests.control.installed import DEPLOY, Installed
from tests.timing.waiting import until, wait_until

pytestmark = pytest.mark.api

NODE_AND_POD = """
apiVersion: v1
kind: Node
metadata: {name: n1}
---
apiVersion: v1
kind: Pod
metadata: {name: node, namespace: juneau-system}
spec: {serviceAccountName: juneau-node, nodeName: n1, containers: [{name: node, image: none}]}
"""
TAINTED = "{name: n1}\nspec: {taints: [{key: juneau.loutres.me/not-ready, effect: NoSchedule}]}"
OTHER = "node.kubernetes.io/not-ready"
"""A taint that the API server itself adds."""


class Right(NamedTuple):
    group: str
    resource: str
    verb: str


def asked(installed: Installed, account: str, decision: str) -> set[Right]:
    """Return what this ServiceAccount did, or was not allowed to do."""
    found = set()
    for line in installed.plane.audit_log.read_text().splitlines():
        event: dict[str, Any] = json.loads(line)
        decided = event.get("annotations", {}).get("authorization.k8s.io/decision")
        if event["user"]["username"].endswith(f":{account}") and decided == decision:
            place = event.get("objectRef") or {"resource": event["requestURI"]}  # such as the heartbeat
            resource = "/".join(filter(None, (place["resource"], place.get("subresource"))))
            found.add(Right(place.get("apiGroup", ""), resource, event["verb"]))
    return found


@pytest.mark.parametrize("account", ["juneau-controller", "juneau-webhook"])
def test_nothing_that_juneau_does_is_forbidden(installed: Installed, account: str):
    """Except for a moment, while an API server that has restarted has not loaded the roles yet."""
    assert asked(installed, account, "forbid") <= asked(installed, account, "allow")


def test_nobody_may_read_secrets_or_do_everything():
    """Except for the webhooks' own Secret."""
    roles = yaml.safe_load_all((DEPLOY / "chart/templates/rbac.yaml").read_text())
    rules = [rule for role in roles for rule in role.get("rules", ())]
    for rule in rules:
        assert "*" not in rule["verbs"]
        assert set(rule["verbs"]) <= {"list", "watch"} or "*" not in rule["resources"]
    assert [rule["resourceNames"] for rule in rules if "secrets" in rule["resources"]] == [["juneau-webhook"]]


async def test_a_node_reads_what_it_needs(installed: Installed):
    async with ApiStore(ClusterConnection(installed.node), lean=True) as node:
        for kind in (*view_builder.KINDS, NetworkEndpoint):
            for selector in watch_scope.selectors("n1").get(kind, [EVERYTHING]):
                assert (await node.list(kind, selector)).resource_version
        for kind in name_barrier.DEPENDENTS:
            with pytest.raises(NotFound):  # and not Refused
                await node.get(kind, "absent", "default" if kind.namespaced else "")


def bound_to_pod(installed: Installed) -> tuple[str, ...]:
    """Return the options for a token of the Pod of NODE_AND_POD."""
    path = "-o=jsonpath={.metadata.uid}"
    uid = installed.plane.kubectl("get", "pod", "node", "-n", "juneau-system", path).stdout
    return "--bound-object-kind=Pod", "--bound-object-name=node", f"--bound-object-uid={uid}"


async def test_a_node_writes_only_its_own_endpoints(installed: Installed):
    """Its token belongs to a Pod, and so names the node."""
    plane = installed.plane
    plane.kubectl("apply", "-f", "-", text=NODE_AND_POD)
    bound = bound_to_pod(installed)
    for options, node, allowed in ((bound, "n1", True), (bound, "n2", False), ((), "n1", False)):
        kubeconfig = plane.service_account("juneau-node", *options)
        text = NETWORK_ENDPOINT.replace("nodeName: n1", f"nodeName: {node}")
        done = plane.kubectl("create", "-f", "-", text=text, kubeconfig=kubeconfig, check=False)
        assert (done.returncode == 0) == allowed, done.stdout
        assert allowed or "a node may only write its own NetworkEndpoints" in done.stdout
        with nullcontext() if allowed else pytest.raises(StoreError, match="only write its own"):
            async with ClusterConnection(kubeconfig) as connection:
                await check_permissions(connection, node)
    done = plane.kubectl("delete", "networkendpoint", "p.eth0", kubeconfig=kubeconfig, check=False)
    assert "a node may only change its own NetworkEndpoints" in done.stdout
    plane.kubectl("delete", "networkendpoint/p.eth0", "node/n1")
    plane.kubectl("delete", "pod", "node", "-n", "juneau-system", "--force")


async def test_a_node_removes_only_our_taint_and_only_its_own(installed: Installed, tmp_path: Path):
    """A new node has it until the CNI plugin is installed."""
    plane = installed.plane
    for node in ("n2", "n1"):
        text = NODE_AND_POD.replace("{name: n1}", TAINTED.replace("n1", node))
        plane.kubectl("apply", "-f", "-", text=text)
    kubeconfig = plane.service_account("juneau-node", *bound_to_pod(installed))

    def taints() -> str:
        return plane.kubectl("get", "node", "n1", "-o", "jsonpath={.spec.taints[*].key}").stdout

    def is_open() -> bool:
        node = Node.model_validate_json(plane.kubectl("get", "node", "n1", "-o=json").stdout)
        return taints() == OTHER and node.has_proof and "juneau.loutres.me/absent" not in node.metadata.labels

    settings = CniSettings(tmp_path, tmp_path)
    async with ClusterConnection(kubeconfig) as connection:
        informer = Informer(ApiStore(connection, lean=True), [Node], lambda old, new: None)
        work = informer.run(), admit_pods(connection, "n1", settings, informer.objects)
        tasks = [asyncio.create_task(each) for each in work]
        await asyncio.sleep(2)
        assert taints() == f"juneau.loutres.me/not-ready {OTHER}"
        (tmp_path / CONFIGURATION).touch()
        await until(is_open)
        for change in (
            "taint node n1 juneau.loutres.me/not-ready:NoSchedule",
            "label node n1 juneau.loutres.me/ready-",
            "label node n1 juneau.loutres.me/ready=false --overwrite",
            "label node n1 juneau.loutres.me/absent=true",
            "annotate node n1 juneau.loutres.me/proof-",
        ):
            plane.kubectl(*change.split())
            await until(is_open)

        # The container runtime would use this configuration, so the proof must go.
        earlier = tmp_path / "00-a.conflist"
        earlier.write_text(json.dumps({"cniVersion": "1.0.0", "name": "a", "plugins": [{"type": "bridge"}]}))
        await until(lambda: not is_open())
        earlier.unlink()
        await until(is_open)

        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for change in (
        "taint node n2 juneau.loutres.me/not-ready-",
        f"taint node n1 {OTHER}-",
        "label node n1 a=b",
        "annotate node n1 a=b",
        "cordon n1",
    ):
        done = plane.kubectl(*change.split(), kubeconfig=kubeconfig, check=False)
        assert "a node may only remove the taint juneau.loutres.me/not-ready of its own Node" in done.stdout
    plane.kubectl("delete", "node/n1", "node/n2")
    plane.kubectl("delete", "pod", "node", "-n", "juneau-system", "--force")


@pytest.mark.parametrize(
    ("role", "allowed", "refused"),
    [
        ("view", ["get vpcs", "list vpcendpoints"], ["create vpcendpoints", "update routetables"]),
        ("edit", ["get vpcs", "create services"], ["create vpcendpoints", "create vpcs"]),
        ("admin", ["get vpcs"], ["create vpcendpoints", "create vpcpeerings"]),
        ("juneau-endpoints", ["create vpcendpoints"], ["create vpcs"]),
        (
            "juneau-networks",
            ["create vpcs", "delete subnets"],
            ["create vpcendpoints", "create allocationpools"],
        ),
    ],
)
def test_roles_of_users(installed: Installed, role: str, allowed: list[str], refused: list[str]):
    """A VpcEndpoint opens a Service to another network, so `edit` does not include it."""
    plane = installed.plane
    plane.kubectl("create", "clusterrolebinding", f"test-{role}", f"--clusterrole={role}", f"--user={role}")

    def may(what: str) -> bool:
        return plane.kubectl("auth", "can-i", *what.split(), f"--as={role}", check=False).returncode == 0

    wait_until(lambda: all(map(may, allowed)))  # the API server applies a new binding a moment later
    assert [what for what in refused if may(what)] == []
    plane.kubectl("delete", "clusterrolebinding", f"test-{role}")
