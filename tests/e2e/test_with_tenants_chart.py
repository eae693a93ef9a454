"""The chart in deploy/tenant: one name is installed and uninstalled again and again."""

import json
import subprocess

import pytest

from juneau.control.api.conversion.storage_keys import key_of
from juneau.control.api.resources import Vpc
from tests.docs.doc_blocks import ROOT
from tests.e2e.doc_commands import helm_command
from tests.e2e.objects import ours, pod, service
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = [pytest.mark.cluster, pytest.mark.usefixtures("strict_tenancy")]
PHASE = Phase.STRICT_TENANCY

NAME = "preview"
HERE = f"-n={NAME}"
ALL_VALUES = "--set=egress.enabled=true,apiServer=true,routed.cidr=100.80.7.0/24,routed.ports={8080}"


def helm(cluster, *arguments):
    command = [*helm_command(cluster), *arguments]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        raise RuntimeError(done.stdout)
    return done.stdout


def install(cluster, *options):
    helm(cluster, "install", NAME, ROOT / "deploy/tenant", "--set=users={dev}", "--wait", *options)
    cluster.kubectl("wait", "--for=create", HERE, "serviceaccount/default")


def uninstall(cluster):
    output = helm(cluster, "uninstall", NAME, "--wait", "--ignore-not-found")
    cluster.kubectl("wait", "--for=delete", f"namespace/{NAME}")  # Helm 4.2.0 sometimes returns before that
    return output


def leftovers(cluster):
    items = json.loads(cluster.kubectl("get", "juneau,namespaces,secrets", "-A", "-o=json"))["items"]
    return [f"{each['kind']} {each['metadata']['name']}" for each in items if NAME in json.dumps(each)]


@pytest.fixture
def routed(juneau):
    def route(cidrs):
        juneau.kubectl(
            "patch", "vpc/default", "--type=merge", "-p", json.dumps({"spec": {"routedCIDRs": cidrs}})
        )

    route(["100.80.0.0/16"])
    yield juneau
    uninstall(juneau)
    route(None)


def start_workload(cluster, server_name):
    """As the tenant, start a server behind the Service `web`, and a client on the other node."""
    server = pod(server_name, cluster.nodes[0].name, NAME)
    client = pod("client", cluster.nodes[1].name, NAME)
    client["metadata"]["labels"] = {}
    items = [server, client, service("web", NAME)]
    manifest = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    cluster.kubectl("--as=dev", "create", "-f=-", text=manifest)
    cluster.kubectl("wait", "--for=condition=Ready", HERE, "pods", "--all")


def wait_for_answer(cluster, namespace, server_name):
    curl = "curl", "-s", "-m", "2", f"http://web.{NAME}.svc.cluster.local/hostname"
    command = "exec", "--quiet", f"-n={namespace}", "client", "--", *curl
    wait_until(lambda: cluster.kubectl(*command, check=False).strip() == server_name)


def test_each_of_five_lives_has_a_new_storage_key_and_leaves_nothing(routed, namespace):
    routed.apply(pod("client", routed.nodes[1].name, namespace))
    keys = set()
    for life, options in enumerate([[], [ALL_VALUES], [ALL_VALUES], [], []]):
        install(routed, *options)
        start_workload(routed, f"life{life}")
        wait_for_answer(routed, NAME, f"life{life}")
        if options:  # an ordinary Pod dials the ClusterIP
            wait_for_answer(routed, namespace, f"life{life}")

        keys.add(key_of(Vpc.model_validate_json(routed.kubectl("get", "vpc", NAME, "-o=json"))))
        assert "of this name" not in uninstall(routed)

    assert len(keys) == 5
    wait_until_gone(lambda: leftovers(routed))


def test_only_an_operator_is_told_of_a_partners_grant(routed):
    install(routed, "--set=role=cluster-admin")  # in a RoleBinding, it may delete that namespace
    routed.apply(
        ours("Vpc", "partner", endpointPool={"cidrs": ["10.80.255.0/28"]}),
        ours("VpcEndpoint", "partner", vpc="partner", service={"namespace": NAME, "name": "web"}),
    )
    try:
        trial = "delete", "namespace", NAME, "--dry-run=server"
        wait_until(lambda: "VpcEndpoint partner" in routed.kubectl(*trial))
        assert "partner" not in routed.kubectl("--as=dev", *trial)
        assert "VpcEndpoint partner still leads to its Service web" in uninstall(routed)
    finally:
        routed.kubectl("delete", "vpcendpoint/partner", "vpc/partner")


def test_an_installation_is_refused_while_the_earlier_one_is_being_deleted(routed):
    install(routed)
    held = {"name": "held", "namespace": NAME, "finalizers": ["example.test/hold"]}
    routed.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": held})
    try:
        helm(routed, "uninstall", NAME)
        with pytest.raises(RuntimeError, match=f"Namespace {NAME} is still being deleted"):
            install(routed)
    finally:
        routed.kubectl(
            "patch", HERE, "configmap/held", "--type=merge", '-p={"metadata": {"finalizers": null}}'
        )
    wait_until_gone(lambda: leftovers(routed))
