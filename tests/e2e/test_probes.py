"""Probes and hooks of Pods that have the same address, on one node."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest

from e2e.cluster.client import Client
from tests.e2e.objects import Object, pod
from tests.e2e.phases import Phase
from tests.e2e.tenants import TENANTS

pytestmark = pytest.mark.cluster
PHASE = Phase.SHARED_VPCS

_NAMESPACE: Final = "restricted"
_ADDRESS: Final = "10.80.0.60"
_RESTRICTED: Final = {
    "runAsUser": 1000,
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
_DOWN_S: Final = 30.0
_EVERY_SECOND: Final = {"periodSeconds": 1, "timeoutSeconds": 5, "failureThreshold": 3}
_RESOURCES: Final = {"requests": {"cpu": "100m"}}
"""While the daemon starts on a busy machine, a BestEffort Pod gets too little CPU to answer its probes."""


@pytest.fixture
def restricted_namespace(vpcs: Client) -> Iterator[None]:
    vpcs.make_namespace(_NAMESPACE)
    vpcs.kubectl("label", "namespace", _NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    yield
    vpcs.delete_namespace(_NAMESPACE)  # also after a failure, or its Pods would keep the Subnets in use


@pytest.mark.usefixtures("restricted_namespace")
def test_probes_and_hooks_of_pods_with_equal_addresses(vpcs: Client) -> None:
    """http, tcp, grpc, a named port and a hook; Pod Security `restricted`; and without the node daemon."""
    pods = [_probed(vpc, vpcs.nodes[0].name) for vpc in TENANTS]
    vpcs.apply(*pods)
    blue, green = TENANTS
    started = "--for=jsonpath={.status.containerStatuses[0].started}=true"
    vpcs.kubectl("wait", started, "pod", "--all", f"-n={_NAMESPACE}")
    _pass(vpcs, blue, green)
    _pass(vpcs, green, blue)
    vpcs.apply(*pods)  # nothing changes, although the Pods have other ports now

    with _no_daemon(vpcs):
        _pass(vpcs, blue, green)
        time.sleep(_DOWN_S)
        _pass(vpcs, green, blue)
    restarts = "-o=jsonpath={.items[*].status.containerStatuses[*].restartCount}"
    assert set(vpcs.kubectl("get", "pods", f"-n={_NAMESPACE}", restarts).split()) == {"0"}


def _probed(vpc: str, node: str) -> Object:
    """Return a Pod that is ready while its file `ready` exists."""
    found = pod(f"{vpc}-probed", node, _NAMESPACE, subnet=vpc, address=_ADDRESS)
    found["spec"]["initContainers"] = [
        {
            "name": "health",
            "image": "localhost/tools:1",
            "args": ["grpc-health-checking", "--port=5000", "--http-port=8081"],
            "restartPolicy": "Always",
            "startupProbe": {"tcpSocket": {"port": 8081}} | _EVERY_SECOND | {"failureThreshold": 180},
            "resources": _RESOURCES,
            "securityContext": _RESTRICTED,
        }
    ]
    found["spec"]["containers"] = [
        {
            "name": "main",
            "image": "localhost/tools:1",
            "command": ["python3", "-m", "http.server", "8080", "--directory=/work"],
            "ports": [{"name": "http", "containerPort": 8080}],
            "livenessProbe": {"grpc": {"port": 5000}} | _EVERY_SECOND,
            "readinessProbe": {"httpGet": {"port": "http", "path": "/ready"}} | _EVERY_SECOND,
            "lifecycle": {"postStart": {"httpGet": {"port": 8081, "path": "/make-serving"}}},
            "volumeMounts": [{"name": "work", "mountPath": "/work"}],
            "resources": _RESOURCES,
            "securityContext": _RESTRICTED,
        }
    ]
    found["spec"]["volumes"] = [{"name": "work", "emptyDir": {}}]
    return found


def _pass(cluster: Client, good: str, bad: str) -> None:
    """Let the probe of one VPC's Pod pass, and that of the other one's fail."""
    for vpc, change in ((good, "touch"), (bad, "rm -f")):
        pod_name, command = f"{vpc}-probed", f"{change} /work/ready"
        cluster.kubectl("exec", f"-n={_NAMESPACE}", pod_name, "-c=main", "--", "sh", "-c", command)
    for vpc, ready in ((good, True), (bad, False)):
        condition = f"--for=condition=Ready={ready}"
        cluster.kubectl("wait", condition, f"pod/{vpc}-probed", f"-n={_NAMESPACE}")


@contextmanager
def _no_daemon(cluster: Client) -> Iterator[None]:
    """Run juneau's node daemon nowhere."""
    _place(cluster, {"no": "node"})
    try:
        cluster.kubectl("wait", "--for=delete", "pod", "-l=app=juneau-node", "-n=juneau-system")
        yield
    finally:
        _place(cluster, None)
        cluster.kubectl("rollout", "status", "-n=juneau-system", "daemonset/juneau-node")


def _place(cluster: Client, labels: dict[str, str] | None) -> None:
    patch = json.dumps({"spec": {"template": {"spec": {"nodeSelector": labels}}}})
    cluster.kubectl("patch", "-n=juneau-system", "daemonset/juneau-node", "-p", patch)
