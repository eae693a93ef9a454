"""CloudNativePG, unchanged and in the cluster network, manages two tenants' databases: `make e2e-operator`.

The tests follow docs/operate/operators.md, and build on each other.
"""

import json
import sys
from pathlib import Path

import pytest
import yaml

from e2e.cluster.client import made_by
from tests.docs.doc_blocks import block
from tests.e2e.doc_commands import follow
from tests.e2e.objects import pod, service
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.STRICT_TENANCY

GUIDE = "docs/operate/operators.md"
TENANTS = ("north", "south")
OPERATOR_IMAGE = "localhost/cloudnative-pg:1"
HEALTHY = "Cluster in healthy state"


@pytest.fixture(scope="module")
def operated(cluster, image):
    """The cluster with the operator, the tenants, a client in each network, and nothing routed."""
    folder = made_by("e2e/cloudnative-pg")
    cluster.load(folder / "operator.tar")
    cluster.load(folder / "postgresql.tar")
    install_operator(cluster, folder / "manifest.yaml")
    follow(cluster, "install")
    cluster.kubectl("rollout", "status", "-n=cnpg-system", "deployment")

    follow(cluster, "tenants", GUIDE)
    for tenant in TENANTS:
        for number, node in enumerate(cluster.nodes, 1):
            add_volume(cluster, node, f"{tenant}-db", f"db-{number}")
    for namespace in ("default", *TENANTS):
        cluster.kubectl("wait", "--for=create", f"-n={namespace}", "serviceaccount/default")
        client = {"name": "main", "image": "localhost/tools:1"}
        cluster.apply(pod("client", cluster.nodes[0].name, namespace, containers=[client]))
    return cluster


def install_operator(cluster, manifest):
    """Change only the image, and lift its resource limits, because it is built without optimisation."""
    objects = list(yaml.load_all(manifest.read_text(), yaml.CSafeLoader))
    [deployment] = (each for each in objects if each["kind"] == "Deployment")
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    [own_image] = (each for each in container["env"] if each["name"] == "OPERATOR_IMAGE_NAME")

    own_image["value"] = OPERATOR_IMAGE
    container.update(image=OPERATOR_IMAGE, imagePullPolicy="Never", resources={})
    cluster.apply(*objects)


def add_volume(cluster, node, namespace, claim):
    """The cluster has no provisioner. The volume also decides on which node the instance runs."""
    name = f"{namespace}-{claim}"
    node.run("mkdir", f"/{name}")
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}
    spec = {
        "capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"],
        "claimRef": {"namespace": namespace, "name": claim},
        "local": {"path": f"/{name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
    }
    cluster.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})


def read(cluster, tenant, name):
    return json.loads(cluster.kubectl("get", name, f"-n={tenant}-db", "-o=json"))


def status_of(cluster, tenant):
    return read(cluster, tenant, "cluster/db").get("status", {})


def is_healthy(cluster, tenant):
    status = status_of(cluster, tenant)
    return (status.get("phase"), status.get("readyInstances")) == (HEALTHY, 2)


def sql(cluster, tenant, instance, statement):
    psql = "psql", "-Atc", statement
    return cluster.kubectl(
        "exec", f"-n={tenant}-db", instance, "-c=postgres", "--", *psql, check=False
    ).strip()


def connects(cluster, namespace, host, port):
    script = f"nc -z -w 3 {host} {port} 2>/dev/null && echo open || echo closed"
    return (
        cluster.kubectl("exec", "-q", f"-n={namespace}", "client", "--", "sh", "-c", script).strip() == "open"
    )


def test_without_cluster_ports_the_operator_stops_after_the_first_instance(operated):
    for tenant in TENANTS:
        database = yaml.safe_load(block(GUIDE, "database", "yaml"))
        database["metadata"]["namespace"] = f"{tenant}-db"
        database["spec"]["imageName"] = "localhost/postgresql:15"
        operated.apply(database)

    wait_until(lambda: "Instance Status Extraction Error" in status_of(operated, "north").get("phase", ""))
    assert status_of(operated, "north")["instanceNames"] == ["db-1"]


def test_with_them_it_brings_up_both_databases(operated):
    follow(operated, "open", GUIDE)
    wait_until(lambda: all(is_healthy(operated, tenant) for tenant in TENANTS))

    for tenant in TENANTS:
        assert sql(operated, tenant, "db-1", f"create table owner as select '{tenant}'") == "SELECT 1"
    wait_until(lambda: all(sql(operated, tenant, "db-2", "table owner") == tenant for tenant in TENANTS))


def test_it_fails_over_and_replaces_a_deleted_primary(operated):
    deleted = read(operated, "north", "pod/db-1")["metadata"]["uid"]
    operated.kubectl("delete", "pod/db-1", "-n=north-db", "--grace-period=5")

    wait_until(lambda: status_of(operated, "north")["currentPrimary"] == "db-2")
    wait_until(lambda: is_healthy(operated, "north"))
    assert read(operated, "north", "pod/db-1")["metadata"]["uid"] != deleted
    assert sql(operated, "north", "db-1", "table owner") == "north"


def test_only_the_cluster_network_reaches_only_the_listed_ports(operated):
    address = read(operated, "north", "pod/db-2")["status"]["podIP"]
    assert connects(operated, "default", address, 9187)
    assert connects(operated, "north", "db-rw.north-db", 5432)

    assert not connects(operated, "default", address, 5432)
    assert not connects(operated, "south", address, 9187)


def test_a_headless_name_of_the_cluster_dns_leads_to_the_pods(operated):
    operated.apply(service("all", "north-db", clusterIP="None", selector={"cnpg.io/cluster": "db"}))
    wait_until(lambda: connects(operated, "default", "all.north-db", 9187))


def test_a_cluster_ip_is_served_beside_kube_proxy(operated):
    assert not connects(operated, "default", "db-rw.north-db", 5432)

    follow(operated, "cluster-ip", GUIDE)
    wait_until(lambda: connects(operated, "default", "db-rw.north-db", 5432))

    cluster_ip = read(operated, "north", "service/db-rw")["spec"]["clusterIP"]
    operated.nodes[0].run("timeout", "30", "bash", "-c", f": </dev/tcp/{cluster_ip}/5432")
    assert not connects(operated, "south", cluster_ip, 5432)
    assert not connects(operated, "default", "db-rw.south-db", 5432)


def test_the_plugin_explains_the_path(operated, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    printed = follow(operated, "trace", GUIDE)
    assert "clusterPorts of Subnet north-db" in printed
    assert "8000, 9187" in printed
