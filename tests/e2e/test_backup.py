"""A whole cluster is backed up, purged, installed again and restored, as docs/operate/upgrade.md says."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from e2e.cluster.client import Client
from tests.e2e import faults, greeting_service
from tests.e2e.doc_commands import follow
from tests.e2e.objects import ours, pod, service
from tests.e2e.packages import Packages
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

NAMESPACE = "restored"
HERE = f"-n={NAMESPACE}"
APPS = ("orders", "billing")
PODS = [f"pod/{name}-0" for name in APPS]
NETWORKS = [
    ours("Vpc", NAMESPACE, service={"consume": True}, endpointPool={"cidrs": ["10.80.255.0/28"]}),
    ours("Subnet", NAMESPACE, vpc=NAMESPACE, cidr="10.80.0.0/24"),
    ours("DNSZone", NAMESPACE, vpc=NAMESPACE, domain="shop.internal"),
    ours("DNSRecord", NAMESPACE, zone=NAMESPACE, name="pay", sources=[{"vpcEndpoint": {"name": "billing"}}]),
    ours(
        "RouteTable", NAMESPACE, vpc=NAMESPACE, routes=[{"dst": "192.0.2.0/24", "via": {"type": "blackhole"}}]
    ),
]


def endpoint(name: str, to: str):
    target = {"namespace": NAMESPACE, "name": to}
    return ours("VpcEndpoint", name, vpc=NAMESPACE, service=target, dnsNames=[f"{name}.example"])


def start(cluster: Client, *names: str) -> None:
    """Start the StatefulSets one after the other, so that this order decides who is first in IPAM."""
    for name in names:
        labels = {"app": name}
        spec = pod(name, "", NAMESPACE)["spec"]
        template = {"metadata": {"labels": labels, "annotations": {"juneau.loutres.me/subnet": NAMESPACE}}}
        members = {"selector": {"matchLabels": labels}, "template": template | {"spec": spec}}
        members["serviceName"] = name  # Kubernetes 1.31 requires it
        metadata = {"name": name, "namespace": NAMESPACE}
        stateful_set = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": members}
        cluster.apply(stateful_set, service(name, NAMESPACE, vpc=NAMESPACE, selector=labels))
        for condition in ("create", "condition=Ready"):
            cluster.kubectl("wait", HERE, f"--for={condition}", f"pod/{name}-0")


def addresses(cluster: Client) -> list[str]:
    found = cluster.kubectl("get", HERE, *PODS, "-o=jsonpath={.items[*].status.podIP}").split()
    return (
        found + cluster.kubectl("get", "vpcendpoint", *APPS, "-o=jsonpath={.items[*].status.address}").split()
    )


def greeting(cluster: Client) -> str:
    subnet = json.loads(cluster.kubectl("get", f"subnet/{NAMESPACE}", "-o=json"))
    return next(each["address"] for each in subnet["status"]["services"] if each["name"] == "greeting")


def answers(cluster: Client, targets: list[str]) -> list[str]:
    script = "; ".join(f"curl -s --max-time 5 {each}; echo" for each in targets)
    return cluster.kubectl("exec", HERE, PODS[0], "--", "sh", "-c", script, check=False).splitlines()


@pytest.mark.timeout(900)
def test_every_name_and_address_leads_where_it_did(
    juneau: Client, packages: Packages, tmp_path: Path
) -> None:
    juneau.make_namespace(NAMESPACE)
    juneau.apply(*NETWORKS, endpoint("old", "orders"))
    juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{NAMESPACE}")
    juneau.apply(pod("old", juneau.nodes[0].name, NAMESPACE, subnet=NAMESPACE))
    start(juneau, *APPS)
    for name in APPS:
        juneau.apply(endpoint(name, name))
        juneau.kubectl("wait", "--for=condition=Ready", f"vpcendpoint/{name}")
    juneau.kubectl("delete", HERE, "pod/old", "vpcendpoint/old")  # now the lowest addresses are free
    before = addresses(juneau)
    hosts = [
        *(f"{each}:8080" for each in before[:2]),
        *before[2:],
        *APPS,
        *(f"{each}.example" for each in APPS),
    ]
    targets = [f"{host}/hostname" for host in (*hosts, "pay.shop.internal")]
    targets.append(f"telnet://{greeting(juneau)}:{greeting_service.PORT}")
    expected = [*["orders-0", "billing-0"] * 4, "billing-0", f"hello {before[0]} of {NAMESPACE}"]
    wait_until(lambda: answers(juneau, targets) == expected)

    follow(juneau, "back up", folder=tmp_path)
    juneau.kubectl("delete", "namespace", NAMESPACE)
    for step in ("remove", "purge", "install"):
        follow(juneau, step, folder=tmp_path)
    packages.apply_again("greeting")
    follow(juneau, "restore", folder=tmp_path)
    juneau.make_namespace(NAMESPACE)
    juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{NAMESPACE}")
    juneau.apply(pod("new", juneau.nodes[0].name, NAMESPACE, subnet=NAMESPACE))
    start(juneau, *reversed(APPS))

    assert addresses(juneau) == before
    wait_until(lambda: answers(juneau, targets) == expected)
    assert "192.0.2.0/24" in juneau.kubectl("get", f"routetable/{NAMESPACE}", "-o=jsonpath={.spec.routes}")
    wait_until(lambda: "no problem found" in faults.plugin(juneau, "audit", None))
    wait_until(lambda: "greeting: version 1.0 runs on" in faults.plugin(juneau, "audit"))
    juneau.delete_namespace(NAMESPACE)
    juneau.kubectl("delete", "vpcendpoint", *APPS)
    for kind in ("dnsrecord", "dnszone", "subnet", "vpc"):
        juneau.kubectl("delete", kind, NAMESPACE)
