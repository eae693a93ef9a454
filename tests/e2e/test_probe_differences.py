"""The same probes outside a Subnet and in one: the table of docs/reference/cluster.md."""

from __future__ import annotations

import json
from typing import Final

import pytest

from e2e.cluster.client import Client
from tests.e2e.faults import plugin
from tests.e2e.objects import Object, pod
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, CIDR, NAMESPACE
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.SHARED_VPCS

_SERVER: Final = """
from http.server import *
class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        host = self.headers["Host"]
        to = {"/path": "/", "/host": f"http://{host}/", "/port": f"http://{host.partition(':')[0]}:8080/"}
        self.send_response(301 if self.path in to else 200)
        self.send_header("Location", to.get(self.path, ""))
        self.end_headers()
    def log_message(self, *_):
        print(self.client_address[0], self.headers["Host"], self.server.server_port, flush=True)
ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""
_PROBES: Final = {
    "path": {"path": "/path"},
    "host": {"path": "/host"},
    "header": {"path": "/port", "httpHeaders": [{"name": "Host", "value": "localhost"}]},
    "port": {"path": "/port"},
}
"""By the name of their container, whose readiness shows the result. Only the last one fails in a Subnet."""


def test_redirects_and_what_the_pod_sees(vpcs: Client) -> None:
    node, here = vpcs.nodes[0].name, f"-n={NAMESPACE}"
    vpcs.apply(_probed("outside", node, ""), _probed("inside", node, BLUE))
    vpcs.kubectl("wait", here, "pod/outside", "--for=condition=Ready")
    for name in list(_PROBES)[:-1]:
        is_ready = f'--for=jsonpath={{.status.containerStatuses[?(@.name=="{name}")].ready}}=true'
        vpcs.kubectl("wait", here, "pod/inside", is_ready)
    inside = json.loads(vpcs.kubectl("get", here, "pod/inside", "-o=json"))
    address, port = (
        inside["status"]["podIP"],
        inside["spec"]["containers"][0]["readinessProbe"]["httpGet"]["port"],
    )
    seen = set(vpcs.kubectl("logs", here, "inside", "-c=server").splitlines())
    assert seen == {f"{CIDR[1]} {address}:{port} 8080", f"{CIDR[1]} localhost 8080"}

    wait_until(lambda: f"{address}:8080/" in vpcs.kubectl("events", here, "--for=pod/inside"))  # the redirect
    shown = plugin(vpcs, "describe pod inside", 1, options=f"--kubeconfig {vpcs.kubeconfig} {here}")
    assert "container port does not pass its readiness probe" in shown
    assert f"was redirected to http://{address}:8080/" in shown
    vpcs.kubectl("delete", here, "pod", "inside", "outside", "--wait=false")


def _probed(name: str, node: str, subnet: str) -> Object:
    """The server starts first: the kubelet reports only 25 events of a Pod at once."""
    image, timing = {"image": "localhost/tools:1"}, {"periodSeconds": 1, "timeoutSeconds": 3}
    server = image | {
        "name": "server",
        "command": ["python3", "-c", _SERVER],
        "restartPolicy": "Always",
        "startupProbe": {"tcpSocket": {"port": 8080}, "failureThreshold": 180} | timing,
    }
    containers = [
        image | {"name": container, "readinessProbe": {"httpGet": {"port": 8080} | call} | timing}
        for container, call in reversed(_PROBES.items())
    ]
    found = pod(name, node, NAMESPACE, subnet=subnet, initContainers=[server], containers=containers)
    found["metadata"]["labels"] = {}
    return found
