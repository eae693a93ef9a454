"""The manifests for clusters apply under strict tenancy, the chart's default."""

import pytest

from juneau.control.api.resources import NetworkInterface, Pod, VpcEndpoint
from juneau.control.store.interface import Refused
from juneau.model.tenant_trust import Tenancy
from tests.control.cluster import Cluster
from tests.control.vpc_endpoint_example import DOCUMENT
from tests.docs.doc_blocks import ROOT, block
from tests.manifests.manifest_text import pod, service


@pytest.fixture
async def cluster():
    cluster = Cluster(tenancy=Tenancy(strict=True))
    await cluster.start()
    yield cluster
    await cluster.stop()


async def test_a_vpc_with_an_endpoint_needs_no_namespace(cluster):
    await cluster.apply(service("nginx", spec="{clusterIP: 10.96.0.20, ports: [{port: 80}]}"), DOCUMENT)
    await cluster.settled()

    status = cluster.get(VpcEndpoint, "nginx").to_json()["status"]
    conditions = {each["type"]: each["status"] for each in status["conditions"]}
    assert (status["address"], conditions["ServiceAccepted"]) == ("10.80.255.2", "True"), status


async def test_one_line_lets_a_pod_of_the_services_namespace_call_the_endpoint(cluster):
    await cluster.apply(service("nginx", spec="{clusterIP: 10.96.0.20, ports: [{port: 80}]}"), DOCUMENT)
    with pytest.raises(Refused, match=r"set spec\.allowedNamespaces of") as refused:
        await cluster.apply(pod("curl", "guest-subnet"))
    assert "label" not in str(refused.value)  # it would take the Service out of the cluster network

    await cluster.apply(block("docs/operate/endpoints.md", "same namespace", "yaml"))
    assert cluster.state(NetworkInterface, "curl.eth0").status == "True"
    assert cluster.get(Pod, "curl").subnet == "guest-subnet"
    assert cluster.state(VpcEndpoint, "nginx", "ServiceAccepted").status == "True"


@pytest.mark.parametrize(
    ("text", "subnets"),
    [
        ((ROOT / "examples/vpc-endpoint.yaml").read_text(), {"nginx": "default", "curl": "guest-subnet"}),
        (block("docs/operate/networks.md", "networks", "yaml"), {"web": "shop-web"}),
    ],
    ids=["endpoint", "networks"],
)
async def test_the_label_of_the_namespace_puts_the_pod_into_its_subnet(cluster, text, subnets):
    await cluster.apply(text)
    assert {pod.name: pod.subnet for pod in cluster.objects.all(Pod)} == subnets
