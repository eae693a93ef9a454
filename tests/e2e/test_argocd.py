"""The real Argo CD manages a tenant, and juneau itself as docs/operate/install.md says."""

import shutil

import pytest
import yaml

from e2e.cluster.cluster import Cluster
from tests.docs.doc_blocks import ROOT
from tests.e2e import argocd, node_state
from tests.e2e.doc_commands import follow
from tests.e2e.objects import ours, pod, service
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1500)]

NAME = "from-git"
_LEADER = ("get", "lease/juneau-controller", "-n=juneau-system", "-o=jsonpath={.spec.holderIdentity}")


@pytest.fixture(scope="module")
def argo(juneau, tmp_path_factory):
    if not isinstance(juneau, Cluster):
        pytest.skip("Argo CD would listen on this machine's own addresses")
    with argocd.running(juneau, tmp_path_factory.mktemp("argocd")) as running:
        yield running


def network():
    route = {"dst": "0.0.0.0/0", "via": {"type": "natGateway", "natGateway": NAME}}
    table = ours("RouteTable", f"{NAME}-routes", vpc=NAME, routes=[route])
    table["metadata"]["annotations"] = {"argocd.argoproj.io/sync-options": "PruneLast=true"}  # earlier advice
    return [
        ours("Vpc", NAME, service={"internal": True}),
        ours("Subnet", NAME, vpc=NAME, cidr="10.80.0.0/24", routeTable=f"{NAME}-routes"),
        ours("NATGateway", NAME, vpc=NAME),
        table,
    ]


def workload():
    template = pod("web", "", NAME)
    del template["spec"]["nodeName"]
    labels = template["metadata"]["labels"]
    spec = {
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": template["spec"]},
    }
    home = {"name": NAME, "labels": {"juneau.loutres.me/subnet": NAME}}
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": home},
        {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "web", "namespace": NAME},
            "spec": spec,
        },
        service("web", NAME),
    ]


def push(argo, name, *objects):
    """Argo CD does not prune an Application that would be empty."""
    other = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}}
    (argo.repository / name).mkdir(exist_ok=True)
    (argo.repository / name / "all.yaml").write_text(yaml.safe_dump_all([other, *objects]))
    argo.commit()
    argo.apply(name, "default")


def wait_answered(cluster):
    call = (
        "exec",
        f"-n={NAME}",
        "deployment/web",
        "--",
        "curl",
        "-s",
        "--max-time",
        "5",
        "http://web/hostname",
    )
    wait_until(lambda: cluster.kubectl(*call, check=False).startswith("web"))


def left(cluster):
    listed = cluster.kubectl("get", "vpc,subnet,natgateway,routetable,allocationclaim,namespace", "-o=name")
    return [name for name in listed.split() if NAME in name]


def test_a_tenant_is_pruned_and_deleted_with_its_application(juneau, argo):
    for remove in (lambda: push(argo, "tenant"), lambda: argo.delete("tenant")):
        push(argo, "tenant", *network(), *workload())
        argo.wait_synced("tenant")
        wait_answered(juneau)
        remove()
        wait_until_gone(lambda: left(juneau))


def test_a_pruned_network_works_until_its_workload_is_gone(juneau, argo):
    push(argo, "network", *network())
    argo.wait_synced("network")
    push(argo, "workload", *workload())
    argo.wait_synced("workload")
    vni = "get", "subnet", NAME, "-o=jsonpath={.status.vni}"
    before = juneau.kubectl(*vni)
    push(argo, "network")
    reason = 'jsonpath={.status.conditions[?(@.type=="Ready")].reason}=Deleting'
    juneau.kubectl("wait", f"--for={reason}", f"vpc/{NAME}", f"subnet/{NAME}")
    juneau.kubectl("set", "env", f"-n={NAME}", "deployment/web", "RESTART=1")
    juneau.kubectl("rollout", "status", f"-n={NAME}", "deployment/web")
    wait_answered(juneau)
    assert juneau.kubectl(*vni) == before
    argo.delete("workload")
    wait_until_gone(lambda: left(juneau))
    argo.delete("network")


def test_it_installs_changes_and_removes_juneau(juneau, argo, untouched):
    def install(**values):
        argo.apply(
            "juneau",
            "juneau-system",
            "ServerSideApply=true",
            helm={"valuesObject": {"renderHooks": True, "initImage": "localhost/tools:1"} | values},
        )
        argo.wait_synced("juneau")

    follow(juneau, "remove")
    try:
        shutil.copytree(ROOT / "deploy/chart", argo.repository / "juneau")
        argo.commit()
        install()
        install()  # the webhooks have written their certificate by now
        install(webhook={"replicas": 1})
        replicas = "get", "deployment/juneau-webhook", "-n=juneau-system", "-o=jsonpath={.spec.replicas}"
        assert juneau.kubectl(*replicas) == "1"
        argo.delete("juneau")
        wait_until_gone(lambda: node_state.read(juneau) ^ untouched)
        wait_until(lambda: "juneau.loutres.me" not in juneau.kubectl("get", "nodes", "--show-labels"))
        juneau.kubectl("get", "vpc/default")  # the CRDs stay
    finally:
        hook = (
            "daemonset,job,serviceaccount,role,rolebinding,clusterrole,clusterrolebinding",
            "juneau-uninstall",
        )
        juneau.kubectl(
            "delete", "-n=juneau-system", "--ignore-not-found", *hook
        )  # see docs/operate/upgrade.md
        leader = juneau.kubectl(*_LEADER)
        follow(juneau, "install")
        wait_until(lambda: juneau.kubectl(*_LEADER) not in (leader, ""))
