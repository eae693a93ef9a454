"""What keeps working during an outage of the controllers or of the API server."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

import pytest

from e2e.cluster.client import Client
from tests.e2e.objects import pod
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, NAMESPACE, TENANTS, address, run, wait_reached, wait_ready
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.SHARED_VPCS

_API_SERVER_S: Final = 60.0
_CONTROLLER_S: Final = 10.0
"""In this time, the controller for nodes has noticed that the API server is back."""
_CALL: Final = f"""
until [ -e /tmp/stop ] && [ $(wc -l </tmp/calls) -gt 10 ]; do
  dig +short +search +time=60 web-$0 | grep {address(2)} || echo no address
  curl -sS --max-time 60 http://{address(2)}:8080/hostname
  echo
  sleep 0.2
done
rm /tmp/stop
"""
_STOP: Final = "touch /tmp/stop; while [ -e /tmp/stop ]; do sleep 0.2; done; cat /tmp/calls"


def test_controllers_down(vpcs: Client) -> None:
    """Pods that run go on. New ones wait, and then get addresses that no other Pod has."""
    late = [f"late{number}" for number in range(4)]
    with _undisturbed(vpcs):
        _scale(vpcs, 0)
        vpcs.kubectl("wait", "--for=delete", "pod", "-n=juneau-system", "-l=app=juneau-controller")
        vpcs.apply(*(pod(name, vpcs.nodes[0].name, NAMESPACE, subnet=BLUE) for name in late))
        time.sleep(10)
        shown = vpcs.kubectl("get", "pod", *late, f"-n={NAMESPACE}", "-o=jsonpath={.items[*].status.podIP}")
        assert shown == ""
        _scale(vpcs, 2)
        wait_ready(vpcs, *late)
    pods = json.loads(vpcs.kubectl("get", "pods", f"-n={NAMESPACE}", "-o=json"))["items"]
    subnet = "juneau.loutres.me/subnet"
    blue = {
        p["status"]["podIP"]: p["metadata"] for p in pods if p["metadata"]["annotations"].get(subnet) == BLUE
    }
    assert {metadata["name"] for metadata in blue.values()} == {*late, "blue1", "blue2"}
    for ip, metadata in blue.items():
        wait_reached(vpcs, "blue2", ip, metadata["name"])


def test_api_server_down(vpcs):
    """Nothing breaks in a minute: Pods reach those on the other node, and resolve names."""
    with _undisturbed(vpcs):
        with vpcs.api_server_down():
            time.sleep(_API_SERVER_S)
        # Kubernetes now takes all Pods for unready, those of the webhooks too, until the nodes report again.
        time.sleep(_CONTROLLER_S)
        for namespace in ("kube-system", "juneau-system", NAMESPACE):
            vpcs.kubectl("wait", "--for=condition=Ready", "pod", "--all", f"-n={namespace}")
    after = json.dumps(pod("after", vpcs.nodes[1].name, NAMESPACE, subnet=BLUE))
    apply = partial(vpcs.kubectl, "apply", "--server-side", "-f", "-", text=after, check=False)
    wait_until(lambda: "pod/after serverside-applied" in apply())  # once kube-proxy knows the webhooks again
    wait_ready(vpcs, "after")
    at = vpcs.kubectl("get", "pod/after", f"-n={NAMESPACE}", "-o=jsonpath={.status.podIP}")
    wait_reached(vpcs, "blue1", at, "after")
    wait_until(lambda: at in run(vpcs, "blue1", "dig", "+short", "+search", "web-blue", check=False).split())


@contextmanager
def _undisturbed(cluster: Client) -> Iterator[None]:
    """Check that a Pod in each VPC can always resolve a name and call the other node."""
    for vpc in TENANTS:
        run(cluster, f"{vpc}1", "sh", "-c", 'setsid "$@" >/tmp/calls 2>&1 &', "sh", "sh", "-c", _CALL, vpc)
    yield
    for vpc in TENANTS:
        calls = run(cluster, f"{vpc}1", "sh", "-c", _STOP).splitlines()
        assert set(calls) == {str(address(2)), f"{vpc}2"}


def _scale(cluster: Client, replicas: int) -> None:
    controller = ("-n=juneau-system", "deployment/juneau-controller")
    cluster.kubectl("scale", *controller, f"--replicas={replicas}")
    cluster.kubectl("rollout", "status", *controller)
