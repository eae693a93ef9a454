"""examples/broker on a cluster: the caller's identity, its Secret and its link-local address."""

from __future__ import annotations

import json
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from e2e.cluster.client import Client
from tests.docs.doc_blocks import ROOT
from tests.e2e import external_server
from tests.e2e.objects import ours, pod
from tests.e2e.packages import Packages
from tests.stand_ins.installed_package import distribution
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

VPC = "brokered"
BROKER_ADDRESS = "169.254.200.1"


@pytest.fixture(scope="module")
def broker(juneau: Client, packages: Packages) -> Iterator[None]:
    files = distribution("broker", "1.0", broker="broker:Broker")
    files["broker.py"] = (ROOT / "examples/broker/broker.py").read_text()
    image = packages.build("broker:1", files, "aiohttp")
    packages.deploy("broker", image, f"--address=broker={BROKER_ADDRESS}")
    yield
    packages.remove("broker")


@pytest.fixture
def brokered(juneau: Client, broker: None, namespace: str, tmp_path: Path) -> Iterator[Client]:
    services = {"broker": {"enabled": True}, "proxy": {"enabled": True, "allow": ["api.example"]}}
    juneau.apply(
        ours("Vpc", VPC, virtualServices=services), ours("Subnet", VPC, vpc=VPC, cidr="10.80.0.0/24")
    )
    juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{VPC}")
    juneau.kubectl("create", "serviceaccount", "payer", f"-n={namespace}")
    with external_server.server(juneau, tmp_path):
        yield juneau
    juneau.kubectl("delete", "pod", "--all", f"-n={namespace}")
    for kind in ("subnet", "vpc"):
        juneau.kubectl("delete", kind, VPC)


def test_a_pod_in_the_manifest_of_its_subnet_gets_the_variables(brokered: Client, namespace: str) -> None:
    name = f"{VPC}-new"
    subnet = ours("Subnet", name, vpc=VPC, cidr="10.80.1.0/24")
    try:
        brokered.apply(subnet, pod("first", brokered.nodes[0].name, namespace, subnet=name))
        path = "-o=jsonpath={.spec.containers[0].env}"
        found = json.loads(brokered.kubectl("get", "pod/first", f"-n={namespace}", path))
        env = {each["name"]: each.get("value") for each in found}
        path = '-o=jsonpath={.status.services[?(@.name=="broker")].address}'
        assert env["BROKER_URL"] == "http://broker.juneau.cluster.local"
        assert brokered.kubectl("get", f"subnet/{name}", path).strip() in env["no_proxy"].split(",")
    finally:
        brokered.kubectl("delete", "pod/first", f"-n={namespace}", "--ignore-not-found")
        brokered.kubectl("delete", "subnet", name, "--ignore-not-found")


def test_pods_call_an_api_with_a_key_that_they_never_have(
    brokered: Client, packages: Packages, namespace: str
) -> None:
    def call(name: str, host: str = BROKER_ADDRESS) -> str:
        command = "curl", "-sS", "--max-time", "60", f"http://{host}/key-digest"
        return brokered.kubectl("exec", f"-n={namespace}", name, "-c=main", "--", *command, check=False)

    def after_kubelet_sync() -> str:
        packages.refresh_secret("broker")
        return call("payer")

    node = brokered.nodes[0].name
    first = {
        "name": "first",
        "image": "localhost/tools:1",
        "command": ["curl", "-sS", "--noproxy", "*", BROKER_ADDRESS],
    }
    brokered.apply(pod("other", node, namespace, subnet=VPC, initContainers=[first]))
    brokered.kubectl("wait", "--for=condition=Ready", "pod/other", f"-n={namespace}")
    refusal = f"no key for {namespace}/default\n"
    assert brokered.kubectl("logs", f"-n={namespace}", "other", "-c=first") == refusal

    brokered.apply(pod("payer", node, namespace, subnet=VPC, serviceAccountName="payer"))
    brokered.kubectl("wait", "--for=condition=Ready", "pod/payer", f"-n={namespace}")
    for key in ("invented-1", "invented-2"):
        data = {"upstream": f"http://{external_server.ADDRESS}", f"{namespace}.payer": key}
        packages.set_secret("broker", **data)
        digest = sha256(f"Bearer {key}".encode()).hexdigest()
        wait_until(lambda digest=digest: after_kubelet_sync() == digest)  # `no_proxy` has the address
    assert call("payer", "broker.juneau.cluster.local") == digest
    assert call("other", "broker.juneau.cluster.local") == refusal
    logged = f"{namespace}/payer (payer) calls GET '/key-digest'"
    wait_until(lambda: logged in packages.log("broker"))
