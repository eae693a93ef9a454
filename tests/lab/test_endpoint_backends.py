"""Which backends a VpcEndpoint can forward to, and the source address that they see. All VPCs here use the
same addresses."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from random import Random
from threading import Thread

import pytest

from juneau.control.api.resources import ServiceNATAttachment
from juneau.packetplane.types import HOST_NAT_SOURCE
from tests.lab.endpoint_lab import EndpointLab, endpoint, pod, service
from tests.manifests.manifest_text import subnet, vpc

pytestmark = pytest.mark.root

VPC = "{endpointPool: {cidrs: [%s]}, service: {provider: {natSourceSubnet: %s}}}"
TENANTS = ("red", "blue")
CLIENT, SERVER = "10.80.0.10", "10.80.0.20"
EXCHANGED = 100_000_000


def tenant(name: str) -> tuple[str, ...]:
    """A VPC with a client, which is a backend too, a server, and an endpoint for this server."""
    return (
        vpc(name, VPC % ("10.80.255.0/28", name)),
        subnet(name, name),
        pod(f"{name}-client", name, CLIENT, f"{name}-client"),
        pod(f"{name}-server", name, SERVER, f"{name}-server"),
        service(f"{name}-client", name),
        service(f"{name}-server", name),
        endpoint(f"{name}-own", name, f"{name}-server"),
    )


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EndpointLab]:
    documents = (
        vpc("default", VPC % ("10.9.255.0/28", "default")),
        *(pod("plain", app="plain"), service("plain"), pod("prometheus")),
        *(pod("exporter", app="exporter", on_node=True), service("exporter")),
    )
    made = EndpointLab(tmp_path_factory.mktemp("lab"), *documents, *tenant("red"), *tenant("blue"))
    with made.running() as lab:
        lab.apply(*(endpoint(f"red-to-{name}", "red", name) for name in BACKENDS))
        lab.apply(*(endpoint(f"scrape-{name}", "default", f"{name}-server") for name in TENANTS))
        yield lab


def test_one_address_forwards_to_different_services_in_two_vpcs(lab: EndpointLab):
    """Both clients have the same address and port, so only the VPC distinguishes their packets."""
    (address,) = {lab.address(f"{name}-own") for name in TENANTS}
    with (
        lab.listen("red-server") as red_server,
        lab.listen("blue-server") as blue_server,
        lab.connection("red-client", address, red_server, source_port=40_000) as red,
        lab.connection("blue-client", address, blue_server, source_port=40_000) as blue,
    ):
        assert red.client.getsockname() == blue.client.getsockname() == (CLIENT, 40_000)
        for _ in range(3):
            assert lab.carries(red) == lab.carries(blue) == "both ways"


@pytest.mark.parametrize("name", ["blue-client", "plain"])
def test_100_mb_each_way(lab: EndpointLab, name: str):
    """Client and `blue-client` have the same address, in different VPCs."""
    data = Random(1).randbytes(EXCHANGED)
    correct: list[socket.socket] = []

    def send(sender: socket.socket) -> None:
        sender.sendall(data)
        sender.shutdown(socket.SHUT_WR)

    def receive(receiver: socket.socket) -> None:
        at = 0
        while chunk := receiver.recv(1 << 20):
            if not data.startswith(chunk, at):
                return
            at += len(chunk)
        if at == len(data):
            correct.append(receiver)

    address = lab.address(f"red-to-{name}")
    with lab.listen(name) as backend, lab.connection("red-client", address, backend) as flow:
        ends = (flow.client, flow.server)
        threads = [Thread(target=work, args=(end,)) for work in (send, receive) for end in ends]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert set(correct) == set(ends)


BACKENDS = {
    "plain": lambda lab: "10.244.0.1",  # the address of the node's bridge
    "exporter": lambda lab: str(HOST_NAT_SOURCE),  # it runs on the node itself, so nothing is masqueraded
    "blue-client": lambda lab: lab.get(ServiceNATAttachment, "lab--blue").status.assigned_ip,
    "red-server": lambda lab: CLIENT,
    "red-client": lambda lab: lab.address("red-to-red-client"),  # the client itself
}
"""Pod → the address that it sees."""


@pytest.mark.parametrize("name", BACKENDS)
def test_what_a_backend_sees_as_the_source(lab: EndpointLab, name: str):
    address = lab.address(f"red-to-{name}")
    with lab.listen(name) as backend, lab.connection("red-client", address, backend) as flow:
        assert flow.source == BACKENDS[name](lab)
        assert flow.client.getpeername() == (address, 80)
        assert lab.carries(flow) == "both ways"


def test_a_pod_reads_from_the_api_server(lab: EndpointLab):
    lab.apply(endpoint("api", "red", "kubernetes"))
    done = lab.run("red-client", "curl", "-sS", f"http://{lab.address('api')}/api/v1/pods")
    assert done.returncode == 0, done.stderr
    assert "prometheus" in {item["metadata"]["name"] for item in json.loads(done.stdout)["items"]}


def test_prometheus_scrapes_two_tenants_with_equal_addresses(lab: EndpointLab):
    """It runs in the cluster network, which has no route to the Pods of a tenant."""
    listeners = {name: lab.listen(f"{name}-server") for name in TENANTS}
    with ExitStack() as stack:
        flows = {}
        for name, listener in listeners.items():
            stack.enter_context(listener)
            at = lab.address(f"scrape-{name}")
            flows[name] = stack.enter_context(lab.connection("prometheus", at, listener))
        assert {flow.server.getsockname()[0] for flow in flows.values()} == {SERVER}
        for _ in range(3):
            assert [lab.carries(flow) for flow in flows.values()] == ["both ways"] * 2
