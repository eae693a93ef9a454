"""An unchanged package from `juneau new-service` is installed on a cluster whose tenants already run Pods."""

import json
import subprocess
import sys

import pytest

from tests.docs.doc_blocks import ROOT
from tests.e2e import faults
from tests.e2e.doc_commands import helm_command
from tests.e2e.objects import ours, pod
from tests.e2e.packages import pip_install
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]
PHASE = Phase.STRICT_TENANCY

TENANTS = "amber", "teal"
OLD_PODS = [f"old{number}" for number in range(10)]


def helm(cluster, *arguments):
    command = [*helm_command(cluster), *arguments, "--namespace=first-tenants", "--wait"]
    return subprocess.run(
        command, check=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ).stdout


def start_pod(cluster, tenant, name, number=0):
    """Return what kubectl prints."""
    manifest = pod(name, cluster.nodes[number % 2].name, tenant)
    manifest["spec"]["containers"] = [
        {"name": "main", "image": "localhost/tools:1", "command": ["sleep", "3600"]}
    ]
    return cluster.kubectl("apply", "-f", "-", text=json.dumps(manifest))


def wait_ready(cluster, tenant):
    cluster.kubectl("wait", "--for=condition=Ready", "pod", "--all", f"-n={tenant}")


def run(cluster, tenant, name, script):
    return cluster.kubectl("exec", "-q", f"-n={tenant}", name, "--", "sh", "-c", script, check=False).strip()


def count(cluster, tenant, name, where):
    """Send the Pod's name to the service, and return its answer."""
    script = f'printf "{name}\\n\\n" | curl -s --max-time 10 telnet://{where}'
    return wait_until(lambda: (answer := run(cluster, tenant, name, script)).startswith(name) and answer)


def report(cluster, services):
    kubectl = *cluster.enter, cluster.programs / "kubectl", f"--kubeconfig={cluster.kubeconfig}"
    command = [ROOT / "e2e/kind/report-services", services, *kubectl]
    return subprocess.check_output(command, text=True).splitlines()


@pytest.fixture(scope="module")
def installs(juneau):
    """Create the tenants with their Pods. Yield what Helm has printed."""
    chart = ROOT / "deploy/tenant"
    printed = [
        helm(juneau, "install", name, chart, "--create-namespace", "--set=egress.enabled=true")
        for name in TENANTS
    ]
    for tenant in TENANTS:
        juneau.kubectl("wait", "--for=create", "serviceaccount/default", f"-n={tenant}")
        juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{tenant}")
        for number, name in enumerate(OLD_PODS):
            start_pod(juneau, tenant, name, number)
    for tenant in TENANTS:
        wait_ready(juneau, tenant)
    yield printed

    helm(juneau, "uninstall", *TENANTS)
    juneau.kubectl("wait", "--for=delete", *(f"namespace/{tenant}" for tenant in TENANTS))
    juneau.kubectl("delete", "namespace", "first-tenants")  # Helm keeps one that it has created


@pytest.fixture(scope="module")
def holder(juneau, packages, installs, tmp_path_factory):
    """Install `counter` as it is generated, and `fixed`, whose offset is the address of a Pod of each tenant.

    Yield the name of that Pod of amber.
    """
    work = tmp_path_factory.mktemp("first")
    address = juneau.kubectl("get", "pod/old3", "-n=amber", "-o=jsonpath={.status.podIP}")
    for name in ("counter", "fixed"):
        subprocess.run([sys.executable, "-m", "juneau", "new-service", name], cwd=work, check=True)
    source = work / "fixed/fixed.py"
    offset = address.rpartition(".")[2]
    source.write_text(
        source.read_text().replace("    tcp_ports =", f"    offset = {offset}\n    tcp_ports =")
    )

    for name in ("counter", "fixed"):
        packages.deploy(
            name, packages.build(f"{name}:1", lambda site, name=name: pip_install(site, work / name))
        )
    yield "old3"
    for name in ("counter", "fixed"):
        packages.remove(name)


def test_the_first_install_of_a_tenant_prints_no_warning(installs):
    assert [line for text in installs for line in text.splitlines() if "warning" in line.lower()] == []


@pytest.mark.parametrize("tenant", TENANTS)
def test_old_pods_reach_the_service_by_its_name(juneau, holder, tenant):
    answers = [count(juneau, tenant, name, "counter.juneau:7000") for name in OLD_PODS]
    assert answers == [f"{name} 1" for name in OLD_PODS]


@pytest.mark.parametrize("tenant", TENANTS)
def test_a_new_pod_reaches_it_by_its_variable_and_gets_none_that_leads_to_a_pod(juneau, holder, tenant):
    printed = start_pod(juneau, tenant, "new")
    wait_ready(juneau, tenant)
    assert count(juneau, tenant, "new", "$COUNTER") == "new 1"

    assert f"service fixed has no address in Subnet {tenant}, because Pod {tenant}/old" in printed
    assert (
        run(juneau, tenant, "new", 'echo "variable=$FIXED name=$(dig +short +search fixed.juneau)"')
        == "variable= name="
    )


def test_a_pod_that_is_created_together_with_its_subnet_gets_both_variables(juneau, holder, namespace):
    manifest = pod("early", juneau.nodes[0].name, namespace, subnet="together")
    selector = {"matchLabels": {"kubernetes.io/metadata.name": namespace}}
    juneau.apply(
        ours("Vpc", "together", allowedNamespaces=selector),
        ours("Subnet", "together", vpc="together", cidr="10.80.0.0/24"),
        manifest,
    )
    try:
        wait_ready(juneau, namespace)
        assert [count(juneau, namespace, "early", each) for each in ("$COUNTER", "$FIXED")] == ["early 1"] * 2
    finally:
        juneau.delete_namespace(namespace)
        juneau.kubectl("delete", "subnet/together", "vpc/together")


def test_the_report_of_kind_up_and_the_audit_name_the_pod(juneau, holder):
    cause = f"service fixed has no address, because Pod amber/{holder} had"
    lines = report(juneau, "counter fixed")
    [of_amber] = [line for line in lines if line.startswith("  It does not answer in Subnet amber: ")]
    assert cause in of_amber
    assert of_amber.endswith(f": delete Pod amber/{holder}")
    assert lines[1].startswith("fixed has an address in "), "counter has no problem"

    audit = " ".join(faults.plugin(juneau, "audit", None).split())
    assert f"Subnet amber: {cause}" in audit
    assert "has failed" not in audit


def test_a_pod_gets_its_network_back_after_its_interface_was_deleted(juneau, holder):
    path = "-o=jsonpath={.status.podIP}"
    address = juneau.kubectl("get", f"pod/{holder}", "-n=amber", path)
    juneau.kubectl("delete", f"networkinterface/{holder}.eth0", "-n=amber", "--wait=false")
    juneau.kubectl("wait", "--for=create", f"networkinterface/{holder}.eth0", "-n=amber")
    juneau.kubectl(
        "wait", f"--for=jsonpath={{.status.address}}={address}", f"networkinterface/{holder}.eth0", "-n=amber"
    )

    run(juneau, "amber", holder, "python3 -m http.server 8080 </dev/null >/dev/null 2>&1 &")
    get = f"curl -s --max-time 5 -o /dev/null -w %{{http_code}} {address}:8080"
    for client in ("old0", "old1"):  # one on each node
        wait_until(lambda client=client: run(juneau, "amber", client, get) == "200")


def test_the_advice_gives_the_service_its_address(juneau, holder):
    juneau.kubectl("delete", f"pod/{holder}", "-n=amber")
    assert count(juneau, "amber", "old0", "fixed.juneau:7000") == "old0 1"

    assert "Warning" not in start_pod(juneau, "amber", "later")
    wait_ready(juneau, "amber")
    assert count(juneau, "amber", "later", "$FIXED") == "later 1"
