"""Services at virtual addresses, and VpcEndpoints."""

from __future__ import annotations

import json

import pytest

from e2e.cluster.client import Client
from tests.e2e.greeting_service import COUNT_PORT, PORT, SAMPLE_PORT
from tests.e2e.objects import ours, pod, service
from tests.e2e.packages import Packages
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, NAMESPACE, TENANTS, address, run, try_calls, wait_reached, wait_ready
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster
PHASE = Phase.SHARED_VPCS


@pytest.mark.parametrize("vpc", TENANTS)
def test_an_installed_service_has_an_address_in_every_subnet(vpcs: Client, vpc: str) -> None:
    """It knows to which VPC a client belongs, although both have the same address."""
    server = _greeting(vpcs, vpc)
    for number in (1, 2):
        answer = run(vpcs, f"{vpc}{number}", "curl", "-sS", "--max-time", "60", f"telnet://{server}:{PORT}")
        assert answer == f"hello {address(number)} of {vpc}"


def _greeting(vpcs: Client, vpc: str) -> str:
    path = '-o=jsonpath={.status.services[?(@.name=="greeting")].address}'
    return wait_until(lambda: vpcs.kubectl("get", "subnet", vpc, path))


@pytest.mark.parametrize("vpc", TENANTS)
def test_a_blocking_program_and_a_server_that_answers_from_new_ports(vpcs: Client, vpc: str) -> None:
    server = f"{_greeting(vpcs, vpc)}:{SAMPLE_PORT}"
    assert run(vpcs, f"{vpc}1", "curl", "-sS", "--max-time", "60", f"http://{server}/") == "hello"
    size = ("-o", "/dev/null", "-w", "%{size_download}")
    assert run(vpcs, f"{vpc}1", "curl", "-sS", "--max-time", "60", *size, f"tftp://{server}/file") == "100400"


def test_one_web_application_serves_both_vpcs(vpcs: Client) -> None:
    def configure(settings: object) -> None:
        patch = json.dumps({"spec": {"virtualServices": {"website": settings}}})
        for vpc in TENANTS:
            vpcs.kubectl("patch", "vpc", vpc, "--type=merge", f"--patch={patch}")

    def ask(vpc: str) -> str:
        path = '-o=jsonpath={.status.services[?(@.name=="website")].address}'
        server = wait_until(lambda: vpcs.kubectl("get", "subnet", vpc, path))
        command = f"curl -s --max-time 10 http://{server}:8000/ || true"
        return wait_until(lambda: run(vpcs, f"{vpc}1", "sh", "-c", command))

    configure({"enabled": True})
    try:
        for vpc in TENANTS:
            uid = vpcs.kubectl("get", "vpc", vpc, "-o=jsonpath={.metadata.uid}").strip()
            assert ask(vpc).split() == [f"{vpc}1", vpc, uid, "1"]  # the last is the number of startups
    finally:
        configure(None)


def test_the_state_of_a_service_survives_its_pod(vpcs: Client, packages: Packages) -> None:
    url = f"telnet://{_greeting(vpcs, BLUE)}:{COUNT_PORT}"

    def visit() -> str:
        return run(vpcs, f"{BLUE}1", "sh", "-c", f"curl -s --max-time 10 {url} || true")

    before = int(visit())
    vpcs.kubectl("set", "env", "-n=greeting", "daemonset/greeting", f"AFTER={before}")
    packages.wait_for_rollout("greeting")
    assert int(visit()) == before + 1


def test_a_vpc_endpoint_opens_one_service_and_nothing_else(vpcs: Client) -> None:
    """What docs/operate/endpoints.md shows in a lab."""
    guest = "guest-vpc"
    vpcs.apply(
        ours("Vpc", guest, endpointPool={"cidrs": ["10.80.255.0/28"]}),
        ours("Subnet", guest, vpc=guest, cidr="10.80.0.0/24"),
        ours("VpcEndpoint", "nginx", vpc=guest, service={"namespace": NAMESPACE, "name": "nginx"}),
        service("nginx", NAMESPACE, selector={"app": "nginx"}),
    )
    vpcs.apply(pod("guest", vpcs.nodes[0].name, NAMESPACE, subnet=guest))
    backend = pod("nginx", vpcs.nodes[1].name, NAMESPACE)
    backend["metadata"]["labels"] = {"app": "nginx"}
    vpcs.apply(backend)
    wait_ready(vpcs, "guest", "nginx")
    vpcs.kubectl("wait", "--for=condition=Ready", "vpcendpoint/nginx")
    row = vpcs.kubectl("get", "vpcendpoint", "nginx", "--no-headers").split()
    assert row == ["nginx", guest, "10.80.255.2", "True"]
    wait_reached(vpcs, "guest", "10.80.255.2", "nginx", port=80)

    cluster_ip = vpcs.kubectl("get", "service", "nginx", f"-n={NAMESPACE}", "-o=jsonpath={.spec.clusterIP}")
    backend_ip = vpcs.kubectl("get", "pod", "nginx", f"-n={NAMESPACE}", "-o=jsonpath={.status.podIP}")
    closed = [
        ("guest", cluster_ip, 80),
        ("guest", backend_ip, 8080),
        ("guest", "10.80.255.3", 80),
        (f"{BLUE}1", "10.80.255.2", 80),  # it is an address of the other VPC
    ]
    for call, answer in zip(closed, try_calls(vpcs, closed), strict=True):
        assert "curl: (" in answer, call

    vpcs.kubectl("delete", "pod", "nginx", "guest", f"-n={NAMESPACE}")
    vpcs.kubectl("wait", "--for=condition=Ready=False", "vpcendpoint/nginx")
    for kind, name in (("vpcendpoint", "nginx"), ("subnet", guest), ("vpc", guest)):
        vpcs.kubectl("delete", kind, name)
