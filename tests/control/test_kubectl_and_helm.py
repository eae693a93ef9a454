"""kubectl and Helm on a real API server: charts in their own order, and objects that are applied again."""

from __future__ import annotations

import asyncio
import json
import shlex
import subprocess

import pytest
import yaml

from juneau.control.api.mutation import probe_finder
from juneau.control.api.resources import Pod, RouteTable, Service, Subnet, Vpc
from juneau.control.store import paths
from juneau.control.store.api_requests import MERGE
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.interface import Refused
from juneau.model import probe_ports
from tests.control.installed import DEPLOY
from tests.control.kubernetes_cluster import KubernetesCluster
from tests.control.readmitted_pods import PROBE_PORTS, SERVICES
from tests.control.tenant_chart import CHART, keys
from tests.docs.doc_blocks import block
from tests.manifests.manifest_text import ROUTING, namespace, plain_service, pod, service, subnet, vpc

pytestmark = pytest.mark.api

SPEC = """{
  dnsPolicy: ClusterFirst,
  dnsConfig: {nameservers: [9.9.9.9], searches: [corp.test], options: [{name: edns0}]},
  initContainers: [{name: setup, image: none}],
  volumes: [{name: own, emptyDir: {}}],
  containers: [{
    name: web, image: none, env: [{name: A, value: b}], volumeMounts: [{name: own, mountPath: /data}],
    ports: [{name: http, containerPort: 8080}], readinessProbe: {httpGet: {port: http}}}]}"""


@pytest.fixture
async def cluster(installed):
    async with KubernetesCluster(installed, services=SERVICES) as cluster:
        await cluster.start()
        await cluster.settled()
        yield cluster
        await cluster.stop()


@pytest.fixture
def kubectl(installed):
    async def run(*arguments, **options):
        """In a thread, because the webhooks run in this one."""
        return (await asyncio.to_thread(installed.plane.kubectl, *arguments, **options)).stdout

    return run


@pytest.fixture
def helm(installed):
    async def run(*arguments):
        command = [DEPLOY.parent / "scripts/helm", "--kubeconfig", installed.plane.admin, *arguments]
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 200}
        done = await asyncio.to_thread(subprocess.run, command, **options)
        assert done.returncode == 0, done.stdout
        return done.stdout

    return run


def chart(folder, files):
    (folder / "templates").mkdir()
    (folder / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    for name, text in files.items():
        (folder / name).write_text(text)
    return folder


async def test_helm_installs_a_whole_network_and_leaves_nothing(cluster, helm, tmp_path):
    before = keys(cluster)
    documents = [each.to_json() for each in CHART]
    for each in documents:
        each["metadata"]["annotations"] = {
            k: v for k, v in each["metadata"]["annotations"].items() if "helm" not in k
        }
    await helm("install", "shop", chart(tmp_path, {"templates/all.yaml": yaml.safe_dump_all(documents)}))
    await cluster.apply(pod("p", "a"))
    assert (cluster.state(Subnet, "a").status, cluster.get(Service, "web").problem) == ("True", None)
    await helm("uninstall", "shop")
    await cluster.delete(Pod, "p")
    assert keys(cluster) == before


@pytest.mark.parametrize("side", ["false", "true"], ids=["client", "server"])
async def test_helm_adds_a_route_to_an_existing_vpc_and_removes_it(cluster, helm, tmp_path, side):
    before = keys(cluster)
    folder = chart(tmp_path, {"templates/all.yaml": block("docs/operate/networks.md", "chart", "gotemplate")})
    for egress in (False, True, False, True):
        await helm("upgrade", "--install", "blue", folder, f"--server-side={side}", f"--set=egress={egress}")
        await cluster.settled()
        table = cluster.get(RouteTable, cluster.get(Subnet, "blue").spec.route_table or "blue")
        routes = {str(route.dst): route.state for route in table.status.routes}
        assert routes == {"10.80.0.0/24": "Active"} | ({"0.0.0.0/0": "Active"} if egress else {})
        assert (cluster.objects.get(RouteTable, "blue-routes") is not None) == egress
        assert (cluster.state(Vpc, "blue").status, cluster.state(Subnet, "blue").status) == ("True", "True")
    await helm("uninstall", "blue")
    await cluster.settled()
    assert keys(cluster) == before


async def test_kubectl_create_adds_the_manuals_gateway_to_an_existing_vpc(cluster, kubectl):
    await cluster.apply(vpc("blue"), subnet("blue", "blue"))
    await kubectl("create", "-f", "-", text=block("docs/operate/egress.md", "gateway", "yaml"))
    await kubectl(*shlex.split(block("docs/operate/egress.md", "associate", "sh"))[1:])
    await cluster.settled()
    route = cluster.get(RouteTable, cluster.get(Subnet, "blue").spec.route_table).status.routes[-1]
    assert (route.via.nat_gateway, route.state) == ("blue", "Active")


@pytest.mark.parametrize(
    ("values", "warns"),
    [
        ("serviceCIDR=10.96.0.0/12", False),
        ("serviceCIDR=10.43.0.0/16", True),
        ("serviceCIDR=10.43.0.0/16,extraServiceCIDRs={10.96.0.0/12}", False),
    ],
)
async def test_helm_warns_of_a_cidr_that_is_not_the_clusters(helm, tmp_path, values, warns):
    """Only the notes of juneau's chart: its objects exist already."""
    names = ("values.yaml", "templates/NOTES.txt", "templates/_addresses.tpl", "templates/_helpers.tpl")
    folder = chart(tmp_path, {name: (DEPLOY / "chart" / name).read_text() for name in names})
    said = await helm("install", "notes", folder, "--dry-run=server", "--set", values)
    assert ("WARNING: the cluster has ClusterIPs at 10.96.0.1, outside serviceCIDR 10.43" in said) == warns
    assert "kubectl juneau audit" in said


@pytest.mark.parametrize("side", [(), ("--server-side",)], ids=["client", "server"])
async def test_a_pod_can_be_applied_again(cluster, kubectl, side):
    await cluster.apply(vpc("blue"), subnet("a", "blue"), namespace("again", "a"))
    text = pod("p", spec=SPEC).replace("name: p,", "name: p, namespace: again,")

    async def apply(text, **options):
        return await kubectl("apply", *side, "-f", "-", "-o", "json", text=text, **options)

    first = json.loads(await apply(text))["spec"]
    assert first["dnsConfig"]["searches"][::3] == ["again.svc.cluster.local", "corp.test"]
    assert json.loads(await apply(text))["spec"] == first
    changed = json.loads(await apply(text.replace("web, image: none", "web, image: other")))["spec"]
    assert changed == first | {"containers": [first["containers"][0] | {"image": "other"}]}
    assert "pod updates may not change fields" in await apply(
        text.replace("corp.test", "x.test"), check=False
    )


@pytest.mark.parametrize(
    ("spec", "warning"),
    [
        (SPEC, "10.80.0.2 answers only in another Subnet"),
        (
            "{dnsPolicy: Default, containers: [{name: web, image: none, livenessProbe: {grpc: {port: 80}}}]}",
            "juneau chose for another Pod",
        ),
    ],
    ids=["DNS", "probe"],
)
async def test_a_copy_without_annotations_gets_a_warning(cluster, kubectl, spec, warning):
    off = "{virtualServices: {ntp: {enabled: false}, proxy: {enabled: false}}}"
    await cluster.apply(vpc("blue", off), subnet("a", "blue"))
    assert "Warning" not in await kubectl("create", "-f", "-", text=pod("p", "a", spec=spec))
    copy = json.loads(await kubectl("get", "pod/p", "-o", "json")) | {"metadata": {"name": "copy"}}
    assert warning in await kubectl("create", "-f", "-", text=json.dumps(copy))


@pytest.mark.parametrize(
    ("flags", "ports"),
    [
        ((), [8083, 8084]),
        (("--keep-readiness",), [8080, 8083, 8084]),
        (("--keep-liveness", "--keep-startup", "--keep-init-containers=false"), [8081, 8082, 8083]),
        (("--keep-readiness", "--set-image=*=other"), [8080, 8083, 8084]),
        (("--keep-readiness", "--keep-annotations"), [8080, 8083, 8084]),
    ],
    ids=["hook and sidecar", "readiness", "no init containers", "other image", "annotations"],
)
async def test_a_copy_by_kubectl_debug_probes_the_applications_ports(cluster, kubectl, flags, ports):
    spec = """{
      initContainers: [{name: mesh, image: none, restartPolicy: Always, startupProbe: {grpc: {port: 8084}}}],
      containers: [{
        name: web, image: none, readinessProbe: {httpGet: {port: 8080}}, livenessProbe: {grpc: {port: 8081}},
        startupProbe: {tcpSocket: {port: 8082}}, lifecycle: {postStart: {httpGet: {port: 8083}}}}]}"""
    await cluster.apply(vpc("blue"), subnet("a", "blue"), namespace("debug", "a"))
    await kubectl("create", "-f", "-", text=pod("p", spec=spec).replace("p,", "p, namespace: debug,", 1))
    await cluster.settled()
    said = await kubectl("debug", "-n=debug", "p", "--profile=general", "--image=none", "--copy-to=q", *flags)
    assert "Warning" not in said
    original, copy = json.loads(await kubectl("get", "-n=debug", "pod/p", "pod/q", "-o=json"))["items"]
    mapped = probe_ports.read(copy["metadata"]["annotations"][PROBE_PORTS])
    assert sorted(mapped[port] for _, port in probe_finder.calls(copy["spec"])) == ports
    assert copy["spec"]["initContainers"][0] == original["spec"]["initContainers"][0], "it writes the files"
    for container in copy["spec"]["containers"]:
        assert [each["name"] for each in container["env"]] == ["http_proxy", "no_proxy"]
        assert [each["mountPath"] for each in container["volumeMounts"]].count("/etc/chrony") == 1


async def test_our_key_as_a_label_is_refused(cluster, kubectl):
    said = await kubectl("run", "p", "--image=none", "--labels=juneau.loutres.me/subnet=a", check=False)
    assert "denied the request: Pod default/p: label juneau.loutres.me/subnet has no effect" in said


async def test_a_copy_of_a_service_outside_its_vpc_goes_back_to_kube_proxy(cluster, kubectl):
    await cluster.apply(vpc("blue", ROUTING), service("web", vpc="blue"), namespace("copies", ""))
    labels = json.dumps(cluster.get(Service, "web").metadata.labels)
    made = json.loads(await kubectl("create", "-f", "-", "-o", "json", text=plain_service("copies", labels)))
    assert not made["metadata"].get("labels")


async def test_a_dead_service_gets_a_warning_and_a_condition(cluster, kubectl):
    await cluster.apply(vpc("blue"))
    assert "Vpc blue has no Service routing" in await kubectl(
        "create", "-f", "-", text=service("web", vpc="blue")
    )
    await cluster.settled()
    assert cluster.get(Service, "web").problem.reason == "ServiceRoutingDisabled"


@pytest.mark.parametrize(
    ("part", "change"),
    [
        ("", {"metadata": {"annotations": {"juneau.loutres.me/vpc": "blue"}}}),
        ("", {"spec": {"selector": {"app": "mine"}}}),
        ("/status", {"metadata": {"labels": {"a": "b"}}}),
    ],
    ids=["Vpc", "selector", "label"],
)
async def test_a_controller_cannot_take_over_a_service(cluster, installed, part, change):
    await cluster.apply(service("web"))
    path = paths.item(Service, "web", "default") + part
    async with ClusterConnection(installed.controller) as connection:
        with pytest.raises(Refused, match="a controller may only write conditions"):
            await connection.request("PATCH", path, change, content_type=MERGE)
