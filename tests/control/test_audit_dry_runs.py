"""`kubectl juneau audit` learns from a real API server which workloads' next Pods are refused."""

import asyncio
import json
import os
from contextlib import AsyncExitStack

import pytest

from juneau.cli.kubectl.cluster_client import Cluster
from juneau.cli.kubectl.workload_admission import workload_facts
from juneau.model.tenant_trust import Tenancy
from tests.cli.simulated_cluster import core
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.control.strict_tenancy import J, with_policy
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.api

HOME = "audited"
CONTAINER = {"name": "main", "image": "none"}
FIXED = {J + "address": "10.80.0.50"}


def workload(name, annotations=None, *, kind="Deployment", more=None, **pod):
    """Return a workload without replicas, so that the audit sees no Pod of it."""
    labels = {"app": name}
    metadata = {"labels": labels, "annotations": annotations or {}}
    template = {"metadata": metadata, "spec": {"containers": [CONTAINER]} | pod}
    spec = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template} | (more or {})
    return core(kind, f"{HOME}/{name}", spec=spec) | {"apiVersion": "apps/v1"}


CLAIM = {
    "metadata": {"name": "data"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
}
ADMITTED = (
    workload("plain"),
    workload("fixed", FIXED),
    core("Pod", f"{HOME}/holder", annotations=FIXED, spec={"containers": [CONTAINER]}),
    workload(
        "database",
        kind="StatefulSet",
        more={"volumeClaimTemplates": [CLAIM]},
        containers=[CONTAINER | {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
    ),
)
REFUSED = (
    workload("agent", hostNetwork=True),
    workload("files", volumes=[{"name": "data", "nfs": {"server": "198.51.100.9", "path": "/data"}}]),
    workload("ports", containers=[CONTAINER | {"ports": [{"containerPort": 80, "hostPort": 80}]}]),
)


def facts(kubeconfig):
    cluster = Cluster([f"--kubeconfig={kubeconfig}"])
    cluster.program[0] = f"{os.environ['KUBEBUILDER_ASSETS']}/kubectl"
    cluster.read_all()
    return list(workload_facts(cluster))


def check_audit(plane):
    def kubectl(*arguments, **options):
        return plane.kubectl(f"--namespace={HOME}", *arguments, **options).stdout

    items = {"apiVersion": "v1", "kind": "List", "items": [*ADMITTED, *REFUSED]}
    kubectl("create", "-f=-", text=json.dumps(items))
    # The test does the work of the quota's controller.
    kubectl("create", "quota", "full", "--hard=pods=1")
    full = json.dumps({"status": {"hard": {"pods": "1"}, "used": {"pods": "1"}}})
    kubectl("patch", "quota/full", "--subresource=status", "--type=merge", f"-p={full}")
    wait_until(lambda: "exceeded" in kubectl("run", "p", "--image=none", "--dry-run=server", check=False))

    agent, files, ports = facts(plane.admin)
    assert {agent[0], files[0], ports[0]} == {"warning"}
    assert agent[1].startswith(f"new Pods of Deployment {HOME}/agent are refused: ")
    assert f"Namespace {HOME} may not use Vpc default" in agent[1]
    assert files[1].startswith(f"new Pods of Deployment {HOME}/files are refused: ")
    assert files[1].endswith("may not name a server (use a PersistentVolumeClaim)")
    assert "hostPort 80 is not supported" in ports[1]
    assert kubectl("get", "pods", "-o=name").split() == ["pod/holder"]

    # A missing permission is no refusal of the Pod.
    kubectl("create", "clusterrole", HOME, "--verb=list", "--resource=*.*")
    kubectl("create", "clusterrolebinding", HOME, f"--clusterrole={HOME}", "--user=reader")
    reader = plane.kubeconfig("reader")
    wait_until(lambda: "yes" in kubectl("auth", "can-i", "list", "pods", kubeconfig=reader, check=False))
    [(label, text)] = facts(reader)
    assert label == "not checked"
    assert (
        f"and of 5 more are admitted: you lack the RBAC permission to create pods in namespace {HOME}" in text
    )


async def test_it_names_the_workloads_that_a_webhook_or_a_policy_refuses_and_no_other(installed):
    def remove():
        kinds = "deployments,statefulsets,resourcequotas"
        installed.plane.kubectl("delete", f"--namespace={HOME}", kinds, "--all")
        installed.plane.kubectl("delete", "clusterroles,clusterrolebindings", HOME, "--ignore-not-found")

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(KubernetesCluster(installed, tenancy=Tenancy(strict=True)))
        await cluster.start()
        stack.push_async_callback(cluster.stop)
        namespace = json.dumps(core("Namespace", HOME, labels={J + "subnet": "red"}))
        await cluster.apply(vpc("red"), subnet("red", "red"), namespace)
        await with_policy(installed, stack)
        stack.push_async_callback(asyncio.to_thread, remove)
        await asyncio.to_thread(check_audit, installed.plane)
