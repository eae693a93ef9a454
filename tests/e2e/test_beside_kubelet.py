"""What only a kubelet shows: its probes of ordinary Pods, and a Pod that is being shut down."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Network

import pytest

from e2e.cluster.client import Client
from tests.e2e.objects import ours, pod, service

pytestmark = pytest.mark.cluster

_VPC = "inside"
_UNTIL_END = "until [ -e /tmp/end ]; do sleep 0.2; done"


def test_a_subnet_inside_the_pod_range_and_a_last_backend_that_drains(juneau: Client, namespace: str) -> None:
    """Both in one test, because starting the Pods takes most of the time."""

    def kubectl(*arguments: str) -> str:
        return juneau.kubectl(f"-n={namespace}", *arguments)

    def wait_ready(name: str) -> None:
        kubectl("wait", "--for=condition=Ready", f"pod/{name}")

    node = juneau.nodes[0].name
    ordinary = pod("db", node, namespace)
    ordinary["metadata"]["labels"] = {}
    ordinary["spec"]["containers"][0] |= {
        "command": ["python3", "-m", "http.server", "27017", "--directory=/tmp"],
        "args": [],
        "readinessProbe": {"httpGet": {"port": 27017, "path": "/ready"}, "periodSeconds": 1},
    }
    juneau.apply(ordinary)
    kubectl("wait", "--for=jsonpath={.status.phase}=Running", "pod/db")
    address = kubectl("get", "pod/db", "-o=jsonpath={.status.podIP}")

    with _subnet_around(juneau, address, namespace):
        web = pod("web", node, namespace, subnet=_VPC, address=address, terminationGracePeriodSeconds=600)
        web["spec"]["containers"][0]["lifecycle"] = {
            "preStop": {"exec": {"command": ["sh", "-c", _UNTIL_END]}}
        }
        juneau.apply(web, service("web", namespace, vpc=_VPC))
        wait_ready("web")
        kubectl("exec", "db", "--", "touch", "/tmp/ready")
        wait_ready("db")

        kubectl("delete", "pod/web", "--wait=false")
        drains = "--for=jsonpath={.endpoints[0].conditions.terminating}=true"
        kubectl("wait", drains, "endpointslice", "-l=kubernetes.io/service-name=web")
        url = f"http://web.{namespace}/hostname"  # in its /etc/hosts, "web" is the Pod itself
        calls = f"for n in 1 2 3 4 5; do sleep 0.4; curl -sS --max-time 60 {url}; done"
        assert kubectl("exec", "web", "--", "sh", "-c", calls) == "web" * 5


@contextmanager
def _subnet_around(cluster: Client, address: str, namespace: str) -> Iterator[None]:
    """A Subnet keeps its first addresses for itself, so this one begins well before the node's Pod range."""
    cidr = IPv4Network((address, 22), strict=False)
    cluster.apply(
        ours("Vpc", _VPC, service={"consume": True}), ours("Subnet", _VPC, vpc=_VPC, cidr=str(cidr))
    )
    try:
        yield
    finally:
        cluster.kubectl("exec", f"-n={namespace}", "web", "--", "touch", "/tmp/end", check=False)
        cluster.kubectl("delete", f"-n={namespace}", "pod/web", "service/web", "--ignore-not-found")
        for kind in ("subnet", "vpc"):
            cluster.kubectl("delete", kind, _VPC)
