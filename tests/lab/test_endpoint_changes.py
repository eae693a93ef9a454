"""What happens to running connections when endpoints, Services, backends or the node daemon change."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from select import select
from socket import socket

import pytest

from juneau.control.api.resources import Pod, VpcEndpoint
from tests.harness.measurements import measure_seconds
from tests.lab.endpoint_lab import Connection, EndpointLab, endpoint, pod, received, service
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

SHOP = (
    vpc("shop", "{service: {provider: {natSourceSubnet: shop}}}"),
    subnet("shop", "shop"),
    service("till", "shop"),
    pod("till", "shop", app="till"),
)


def tenant(name: str) -> tuple[str, ...]:
    """A VPC with one Pod; it has the same address as that of the other one."""
    pool = vpc(name, "{endpointPool: {cidrs: [10.80.255.0/28]}}")
    return pool, subnet(name, name), pod(name, name, "10.80.0.10")


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EndpointLab]:
    web = (service("web"), pod("web", app="web"), endpoint("web", "red"))
    made = EndpointLab(tmp_path_factory.mktemp("lab"), *tenant("red"), *tenant("blue"), *SHOP, *web)
    with made.running() as lab:
        yield lab


# Permissions


def is_lost(lab: EndpointLab, sender: socket, receiver: socket) -> bool:
    return lab.send(sender, receiver).startswith("bpf.")


@pytest.mark.parametrize(
    "revoke",
    [
        lambda lab: lab.delete(VpcEndpoint, "till"),
        lambda lab: lab.apply(vpc("shop", "{service: {consume: true}}")),
    ],
    ids=["endpoint deleted", "owner no provider"],
)
@pytest.mark.measures
def test_a_revoked_permission_ends_connections(lab: EndpointLab, revoke: Callable[[EndpointLab], None]):
    lab.apply(*SHOP, endpoint("till", "red"))
    address = lab.address("till")
    with (
        lab.listen("till") as till,
        lab.connection("red", address, till) as up,
        lab.connection("red", address, till) as down,
    ):
        assert lab.carries(up) == lab.carries(down) == "both ways"
        with measure_seconds("change.revoked_endpoint"):
            revoke(lab)
            assert lab.ask("red", address) == "bpf.no_endpoint"
            resets = lab.possible_resets("shop")
            assert lab.send(up.client, up.server).startswith(("bpf.", *resets))
            assert lab.send(down.server, down.client).startswith(("bpf.", *resets))


def test_an_endpoint_keeps_its_address_when_it_gets_another_service(lab: EndpointLab):
    lab.apply(*SHOP, endpoint("moving", "red", "till"))
    address = lab.address("moving")
    with lab.listen("till") as till, lab.listen("web") as web:
        with lab.connection("red", address, till) as old:
            lab.apply(endpoint("moving", "red", "web"))
            assert lab.address("moving") == address
            assert lab.send(old.client, old.client) == "reset"
        with lab.connection("red", address, web) as new:
            assert lab.carries(new) == "both ways"


@pytest.mark.measures
def test_a_restart_of_the_node_daemon(lab: EndpointLab):
    """It does not interrupt a download, and ends a permission that was revoked while the daemon was down."""
    lab.apply(*SHOP, endpoint("till", "red"))
    data, revoked = os.urandom(1 << 16), lab.address("till")
    with (
        lab.listen("web") as web,
        lab.listen("till") as till,
        lab.connection("red", lab.address("web"), web) as kept,
        lab.connection("red", revoked, till) as other,
    ):
        old = lab.daemon()
        os.kill(old, signal.SIGSTOP)  # so that the next one does not start yet
        try:
            lab.do(lab.deleted(VpcEndpoint, "till", follow=False))
            kept.server.sendall(data)
            assert read(kept.client, len(data)) == data
        finally:
            os.kill(old, signal.SIGKILL)

        def download() -> None:
            with measure_seconds("restart.download_pause"):
                kept.server.sendall(data)
                assert read(kept.client, len(data)) == data

        lab.during(lab.restarted(old), download)
        assert lab.ask("red", revoked) == "bpf.no_endpoint"
        assert is_lost(lab, other.client, other.server)
        assert lab.carries(kept) == "both ways"


def read(client: socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += client.recv(size - len(data))
    return data


# Backends


@pytest.mark.measures
def test_a_connection_ends_with_its_backend_and_no_other_does(lab: EndpointLab):
    names = ("many-0", "many-1")
    lab.apply(service("many"), *(pod(name, app="many") for name in names), endpoint("many", "red"))
    with ExitStack() as stack:
        listeners = [stack.enter_context(lab.listen(name)) for name in names]
        flows: dict[str, list[Connection]] = {lab.get(Pod, name).status.pod_ip: [] for name in names}
        while min(map(len, flows.values())) < 2:
            flow = stack.enter_context(lab.connection("red", lab.address("many"), *listeners))
            flows[flow.backend].append(flow)
        (sends, waits, *_), lives = flows.values()
        lab.delete(Pod, names[0])
        with measure_seconds("change.backend_gone"):
            assert lab.send(sends.client, sends.client) == "reset"
            wait_until(lambda: received(waits.client) == "reset")
        assert {lab.carries(flow) for flow in lives} == {"both ways"}
        with lab.connection("red", lab.address("many"), *listeners) as new:
            assert new.backend == lives[0].backend


def test_affinity_is_kept_per_vpc_and_ends_with_the_backend(lab: EndpointLab):
    """Each port chooses a backend of its own, so it is no chance if two VPCs always agree."""
    ports = range(8000, 8016)
    written = ", ".join(f"{{name: p{port}, port: {port}, targetPort: 8080}}" for port in ports)
    names = [f"sticky-{n}" for n in range(3)]
    lab.apply(
        service("sticky", ports=f"[{written}]", more=", sessionAffinity: ClientIP"),
        *(pod(name, app="sticky") for name in names),
        *(endpoint(f"sticky-{client}", client, "sticky") for client in ("red", "blue")),
    )
    with ExitStack() as stack:
        listeners = [stack.enter_context(lab.listen(name)) for name in names]

        def chosen(client: str) -> list[str]:
            return [reached(client, port) for port in ports]

        def reached(client: str, port: int) -> str:
            with lab.connection(client, lab.address(f"sticky-{client}"), *listeners, port=port) as flow:
                return flow.backend

        red, blue = chosen("red"), chosen("blue")
        assert red != blue
        assert (chosen("red"), chosen("blue")) == (red, blue)
        gone = lab.get(Pod, names[0]).status.pod_ip
        lab.delete(Pod, names[0])
        after = chosen("red")
        assert gone not in after
        assert [new for new, old in zip(after, red, strict=True) if old != gone] == [
            old for old in red if old != gone
        ]


def backends(of: str, backend: str, protocol: str = "TCP") -> str:
    """The EndpointSlice of a Service without selector."""
    metadata = f"{{name: {of}, labels: {{kubernetes.io/service-name: {of}}}}}"
    return (
        f"apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {metadata}\n"
        f"ports: [{{port: 8080, protocol: {protocol}}}]\nendpoints: [{backend}]\n"
    )


def test_a_backend_that_is_not_ready_keeps_its_connections(lab: EndpointLab):
    backend = f"{{addresses: [{lab.get(Pod, 'web').status.pod_ip}], conditions: {{ready: %s}}}}"
    lab.apply(service("manual", selector=""), backends("manual", backend % "true"), endpoint("manual", "red"))
    address = lab.address("manual")
    with lab.listen("web") as web, lab.connection("red", address, web) as flow:
        lab.apply(backends("manual", backend % "false"))
        assert lab.ask("red", address) == "refused"
        assert lab.carries(flow) == "both ways"


DRAINS = "{ready: false, serving: true, terminating: true}"
HAS_ENDED = "{ready: false, serving: false, terminating: true}"


def listed(lab: EndpointLab, **conditions: str) -> str:
    """The endpoints of an EndpointSlice: these Pods, with these conditions."""
    return ", ".join(
        f"{{addresses: [{lab.get(Pod, name).status.pod_ip}], conditions: {each}}}"
        for name, each in conditions.items()
    )


def test_a_backend_that_drains_gets_connections_until_another_one_is_ready(lab: EndpointLab):
    """Affinity does not hold a client there."""
    lab.apply(pod("next"), service("last", selector="", more=", sessionAffinity: ClientIP"))
    lab.apply(backends("last", listed(lab, web=DRAINS)), endpoint("last", "red"))
    address = lab.address("last")
    with lab.listen("web") as web, lab.listen("next") as later, lab.connection("red", address, web) as old:
        lab.apply(backends("last", listed(lab, web=DRAINS, next="{ready: true}")))
        with lab.connection("red", address, web, later) as new:
            assert new.backend == lab.get(Pod, "next").status.pod_ip
        assert lab.carries(old) == "both ways"
        lab.apply(backends("last", listed(lab, web=HAS_ENDED)))
        assert lab.ask("red", address) == "refused"


def test_a_udp_flow_stays_with_its_backend_as_long_as_that_serves(lab: EndpointLab):
    lab.apply(pod("next"), service("call", selector="", ports="[{port: 80, protocol: UDP}]"))
    lab.apply(backends("call", listed(lab, web="{ready: true}"), "UDP"), endpoint("call", "red"))
    with lab.receive("red") as client, lab.receive("web", 8080) as web, lab.receive("next", 8080) as later:
        client.connect((lab.address("call"), 80))
        assert lab.send(client, web) == "x"
        for conditions, receiver in ((DRAINS, web), (HAS_ENDED, later)):
            lab.apply(backends("call", listed(lab, web=conditions, next="{ready: true}"), "UDP"))
            assert lab.send(client, receiver) == "x"


def test_the_internal_traffic_policy_local_is_honoured(lab: EndpointLab):
    """One Service has its Pod on this node; the other one says that it is on another."""
    far = f"{{addresses: [{lab.get(Pod, 'web').status.pod_ip}], nodeName: another}}"
    lab.apply(backends("far", far), endpoint("far", "red"), endpoint("near", "red"), pod("near", app="near"))
    with lab.listen("web"), lab.listen("near"):
        for policy, answer in (("Cluster", "answered"), ("Local", "refused")):
            more = f", internalTrafficPolicy: {policy}"
            lab.apply(service("far", selector="", more=more), service("near", more=more))
            assert lab.ask("red", lab.address("far")) == answer
            assert lab.ask("red", lab.address("near")) == "answered"


# Datagrams


class Datagrams:
    """A client with one UDP socket, and a backend that returns what it gets."""

    def __init__(self, client: socket) -> None:
        self.client = self.server = client

    def ask(self) -> bool:
        """Send a datagram, and return whether the answer of `server` came back."""
        with suppress(OSError):  # an earlier one was refused, or the backend is being deleted
            self.client.send(b"?")
            if select([self.server], [], [], 0.02)[0]:
                self.server.sendto(*self.server.recvfrom(1))
                return bool(select([self.client], [], [], 0.5)[0]) and self.client.recv(1) == b"?"
        return False


def heard(lab: EndpointLab, name: str) -> int:
    """Return how many datagrams the kernel of a Pod has got, also for closed ports."""
    text = lab.inside(name, lambda: Path("/proc/thread-self/net/snmp").read_text())
    titles, counts = (line.split() for line in text.splitlines() if line.startswith("Udp:"))
    found = dict(zip(titles, counts, strict=True))
    return int(found["InDatagrams"]) + int(found["NoPorts"])


@pytest.mark.parametrize(("owner", "address"), [("default", "10.244.0.99"), ("shop", "10.80.0.99")])
@pytest.mark.measures
def test_a_udp_client_survives_its_backends(lab: EndpointLab, owner: str, address: str):
    """It sends all the time, also to no backend at all. Then another Pod has the address of the first one."""
    name, first, second, stranger = (f"{owner}-{role}" for role in ("dns", "first", "second", "stranger"))
    ports = "[{port: 53, protocol: UDP, targetPort: 5353}]"
    lab.apply(
        *SHOP, service(name, owner, ports=ports), endpoint(name, "red"), pod(first, owner, address, name)
    )
    with ExitStack() as stack:
        client = stack.enter_context(lab.receive("red"))
        client.connect((lab.address(name), 53))
        datagrams = Datagrams(client)

        def wait_answered_by(backend: str) -> None:
            datagrams.server = stack.enter_context(lab.receive(backend, 5353))
            with measure_seconds("change.new_udp_backend"):
                wait_until(datagrams.ask)

        wait_answered_by(first)
        lab.during(lab.deleted(Pod, first), datagrams.ask)
        lab.during(lab.changed(pod(stranger, owner, address), pod(second, owner, app=name)), datagrams.ask)
        wait_answered_by(second)
        lab.during(lab.deleted(Pod, second), datagrams.ask)
        assert not datagrams.ask()
        lab.during(lab.changed(pod(second, owner, app=name)), datagrams.ask)
        wait_answered_by(second)
    assert (heard(lab, stranger), heard(lab, second) > 0) == (0, True)
