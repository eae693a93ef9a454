"""Placement under strict tenancy with Kubernetes' scheduler and controllers. The Nodes have no kubelets."""

from __future__ import annotations

import json
import random
import re

import pytest

from juneau.control.api.resources import Node, PodSpec
from juneau.control.webhooks.daemon_set_nodes import includes
from tests.control.installed import DEPLOY, Installed
from tests.control.processes import Processes
from tests.manifests.manifest_text import namespace, subnet, vpc
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.api

J = "juneau.loutres.me/"
HOSTNAME = "kubernetes.io/hostname"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
CONTAINERS = {"containers": [{"name": "main", "image": "none"}], "terminationGracePeriodSeconds": 0}
HERE = "-n=placed"


@pytest.fixture
def running(installed: Installed):
    """A strict webhook and controller, and a scheduler."""
    processes = Processes(installed)
    plane = installed.plane
    url = f"url: 'https://127.0.0.1:{installed.webhook_port}/bindings'"
    service = "service: {namespace: juneau-system, name: juneau-webhook, path: /bindings}"
    policies = (DEPLOY / "chart/strict-tenancy.yaml").read_text().replace(service, url)
    policies = re.sub(r"timeoutSeconds: \d+", "timeoutSeconds: 30", policies)
    everyone = vpc("placed", "{allowedNamespaces: {}}")
    networks = "---\n".join((everyone, subnet("placed", "placed"), namespace("placed", "placed")))

    scheduler = plane.kubeconfig("system:kube-scheduler")
    plane.run("kube-scheduler", f"--kubeconfig={scheduler}", "--leader-elect=false", "--secure-port=0")
    try:
        processes.kubectl("apply", "-f=-", text=policies)
        processes.webhook("--strict-tenancy")
        processes.start("controller", f"--kubeconfig={installed.controller}", "--strict-tenancy")
        wait_until(lambda: plane.kubectl("apply", "-f=-", text=networks, check=False).returncode == 0)
        processes.kubectl("wait", "--for=create", HERE, "serviceaccount/default", "--timeout=2m")
        processes.kubectl("wait", "--for=condition=Ready", "subnet/placed", "--timeout=2m")
        yield processes
    finally:
        plane.kill("kube-scheduler")
        try:
            processes.kubectl("delete", "-f=-", text=policies)
            for name in ("placed", "default"):
                processes.kubectl("delete", "deployments,pods", "--all", f"-n={name}")
            processes.kubectl("delete", "nodes", "--all")
            processes.kubectl("delete", "namespace/placed", "--wait=false")
            for network in ("subnet/placed", "vpc/placed"):
                processes.kubectl("delete", network)
        finally:
            for process in list(processes.running):
                processes.end(process)


def create(processes, *items, check=True):
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    return processes.kubectl("create", "-f=-", text=text, check=check)


def add_node(processes, name, labels, taints=()):
    """It lacks the label kubernetes.io/os, so juneau's own Pods do not go there."""
    metadata = {"name": name, "labels": labels | {HOSTNAME: name}}
    create(
        processes,
        {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"capacity": {"pods": "99"}}},
    )
    # The API server has tainted it as not ready.
    processes.kubectl("patch", "node", name, "--type=merge", f"-p={json.dumps({'spec': {'taints': taints}})}")


def write_proof(processes, name, *options):
    proof = Node.model_validate(processes.get("node", name)).expected_proof
    patch = json.dumps({"metadata": {"annotations": {f"{J}proof": proof}}})
    return processes.kubectl("patch", "node", name, "--type=merge", f"-p={patch}", *options, check=False)


def as_daemon_of(processes, node):
    """Return the option of kubectl for a token that names this node."""
    bound = "--bound-object-kind=Node", f"--bound-object-name={node}"
    return f"--kubeconfig={processes.plane.service_account('juneau-node', *bound)}"


def workload(kind, name, place, pod_spec, **spec):
    template = {"metadata": {"labels": {"app": name}}, "spec": CONTAINERS | pod_spec}
    spec |= {"selector": {"matchLabels": {"app": name}}, "template": template}
    return {
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": name, "namespace": place},
        "spec": spec,
    }


def new_pod(name, place, subnet_name="", **spec):
    annotations = {f"{J}subnet": subnet_name} if subnet_name else {}
    metadata = {"name": name, "namespace": place, "annotations": annotations}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": CONTAINERS | spec}


def bind(processes, name, place, resource):
    binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}, "target": {"name": "new"}}
    path = f"/api/v1/namespaces/{place}/{resource}"
    return processes.kubectl("create", f"--raw={path}", "-f=-", text=json.dumps(binding), check=False)


def test_pods_go_only_to_nodes_whose_own_daemon_has_written_a_proof(running):
    """One test, because the sample for CI takes only the first of this file."""
    for name in ("one", "two", "new"):
        add_node(running, name, {f"{J}ready": "true"})
    for name in ("one", "two"):
        assert "patched" in write_proof(running, name, as_daemon_of(running, name))

    # Nobody else can vouch for the third node.
    kubelet = f"--kubeconfig={running.plane.kubeconfig('system:node:new', 'system:nodes')}"
    for options in ((), (kubelet,), ("--subresource=status",)):
        assert "only juneau's daemon on a node may write" in write_proof(running, "new", *options)
    assert "of its own Node" in write_proof(running, "new", as_daemon_of(running, "one"))
    wait_until(lambda: running.kubectl("get", "nodes", f"-l={J}absent", "-o=name") == "node/new\n")

    # It is no domain of a spread, even for Pods that tolerate everything.
    spread = {"topologyKey": HOSTNAME, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    spread["labelSelector"] = {"matchLabels": {"app": "web"}}
    fields = {"topologySpreadConstraints": [spread], "tolerations": [{"operator": "Exists"}]}
    create(running, workload("Deployment", "web", "placed", fields, replicas=4))
    nodes = "get", "pods", HERE, "-o=jsonpath={.items[*].spec.nodeName}"
    wait_until(lambda: sorted(running.kubectl(*nodes).split()) == ["one", "one", "two", "two"])

    # A scheduler that ignores the affinity is refused, also where only the Pod names the Subnet.
    for place in ("placed", "default"):
        create(running, new_pod("manual", place, "placed", schedulerName="other"))
        for resource in ("bindings", "pods/manual/binding"):
            assert "juneau has not started on node new" in bind(running, "manual", place, resource)
    create(running, new_pod("ordinary", "default", schedulerName="other"))
    assert "Success" in bind(running, "ordinary", "default", "bindings")

    # A queue may give a gated Pod its affinity later. The Pod then waits for the proof.
    create(running, new_pod("gated", "placed", schedulingGates=[{"name": "queue"}]))
    terms = [{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": ["new"]}]}]
    spec = {"schedulingGates": None, "affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}}
    running.kubectl("patch", "pod/gated", HERE, "--type=merge", f"-p={json.dumps({'spec': spec})}")
    wait_until(lambda: running.get("pod/gated", HERE)["status"]["conditions"][0]["reason"] == "Unschedulable")
    write_proof(running, "new", as_daemon_of(running, "new"))
    wait_until(lambda: running.get("pod/gated", HERE)["spec"].get("nodeName") == "new")

    # Without the webhook, only tenants' Pods wait.
    create(running, new_pod("later", "default", schedulerName="other"))
    running.end(running.running[0])
    try:
        assert "failed calling webhook" in bind(running, "manual", "placed", "bindings")
        assert "Success" in bind(running, "later", "default", "bindings")
    finally:
        running.webhook("--strict-tenancy")
        wait_until(lambda: "Success" in bind(running, "manual", "placed", "bindings"))


def test_the_policies_admit_the_pods_of_a_replica_from_before_strict_tenancy(running):
    add_node(running, "new", {})
    running.end(running.running[0])
    running.webhook("--address-check")

    tenants_pod = new_pod("manual", "placed", schedulerName="other")
    wait_until(lambda: "pod/manual created" in create(running, tenants_pod, check=False))

    assert running.get("pod/manual", HERE)["spec"]["initContainers"][0]["name"] == "juneau-address-check"
    assert "juneau has not started on node new" in bind(running, "manual", "placed", "bindings")


def draw_labels(draw, count):
    return {key: draw.choice("123") for key in draw.sample("abc", count)}


def draw_taint(draw):
    effect = draw.choice(["NoSchedule", "PreferNoSchedule", "NoExecute"])
    return {"key": draw.choice("ab"), "value": draw.choice(["", "1"]), "effect": effect}


def draw_term(draw):
    expressions = []
    for key in draw.sample("abc", draw.randrange(3)):
        operator = draw.choice(["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"])
        values = [] if "Exist" in operator else [draw.choice("123")]
        expressions.append({"key": key, "operator": operator, "values": values})
    name = {"key": "metadata.name", "operator": draw.choice(["In", "NotIn"]), "values": ["drawn-0"]}
    return {"matchExpressions": expressions, "matchFields": draw.choice([[], [], [name]])}


def draw_placement(draw):
    taint = draw_taint(draw)
    exists = {"operator": "Exists"}
    tolerations = [taint, exists, exists | {"key": taint["key"]}, exists | {"effect": taint["effect"]}]
    spec = {
        "nodeSelector": draw_labels(draw, draw.choice([0, 0, 1])),
        "tolerations": [draw.choice(tolerations)],
    }

    terms = [draw_term(draw) for _ in range(draw.randrange(3))]
    if terms:
        spec["affinity"] = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}
    return spec


def test_the_nodes_of_a_daemon_set_are_those_that_kubernetes_chooses(installed: Installed):
    draw = random.Random(1)
    user = Processes(installed)
    specs = {f"drawn-{number}": draw_placement(draw) for number in range(40)}

    def desired():
        daemon_sets = user.get("daemonsets")["items"]
        return {item["metadata"]["name"]: item["status"]["desiredNumberScheduled"] for item in daemon_sets}

    try:
        for number in range(8):
            add_node(user, f"drawn-{number}", draw_labels(draw, 2), draw.choice([[], [draw_taint(draw)]]))
        create(user, *(workload("DaemonSet", name, "default", spec) for name, spec in specs.items()))

        nodes = [Node.model_validate(item) for item in user.get("nodes")["items"]]
        predicted = {}
        for name, spec in specs.items():
            predicted[name] = sum(includes(PodSpec.model_validate(spec), node) for node in nodes)
        assert len(set(predicted.values())) > 4

        wait_until(
            lambda: all("observedGeneration" in item["status"] for item in user.get("daemonsets")["items"])
        )
        wait_until_gone(lambda: desired().items() ^ predicted.items())
    finally:
        user.kubectl("delete", "daemonsets,nodes,pods", "--all", "--wait=false")
