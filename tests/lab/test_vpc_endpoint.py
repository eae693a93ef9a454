"""The document about VpcEndpoints, sentence by sentence, with packets.

Elsewhere are its example (test_doc_examples.py), changes while packets pass (test_endpoint_changes.py),
what admission refuses (admission_cases.py), and that replacing a Pod does not write the endpoint
again (tests/node/features/test_endpoints.py).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from socket import IPPROTO_SCTP, SO_ERROR, SOCK_RAW, SOL_SOCKET, socket
from typing import NamedTuple, TypeAlias

import pytest

from juneau.control.api.resources import (
    AllocationClaim,
    AllocationPool,
    Pod,
    Resource,
    RouteTable,
    Service,
    Vpc,
    VpcEndpoint,
)
from juneau.control.ipam_audit import audit
from tests.lab.endpoint_lab import EndpointLab, endpoint, pod, service
from tests.manifests.manifest_text import ours, subnet, vpc

pytestmark = pytest.mark.root

POOL = "{endpointPool: {cidrs: [%s]}%s}"
GUEST = vpc("guest", POOL % ("10.80.255.0/28", ""))
PORTS = "[{name: a, port: 80, targetPort: 8080}, {name: b, port: 53, protocol: UDP, targetPort: 5353}]"
WEB = service("web", ports=PORTS)
BASE = (
    GUEST,
    subnet("guest", "guest"),
    pod("curl", "guest"),
    WEB,
    pod("web", app="web"),
    endpoint("web", "guest"),
)
PAGE = (Path(__file__).parents[2] / "docs/reference/networks.md").read_text()
FREE = "10.80.255.9"
"""An address of the pool without an endpoint."""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EndpointLab]:
    with EndpointLab(tmp_path_factory.mktemp("lab"), *BASE).running() as lab:
        yield lab
        assert audit(lab.lab.cluster.store.objects) == []


@pytest.fixture
def lab(shared: EndpointLab) -> Iterator[EndpointLab]:
    """Before each test, the objects are as in BASE, and the Pod `web` answers at the endpoint `web`."""
    shared.apply(*BASE)
    with shared.listen("web"):
        assert shared.ask("curl", shared.address("web")) == "answered"
        yield shared
    shared.admits = True


def routes(lab: EndpointLab, name: str = "guest") -> dict[str, str]:
    return {str(route.dst): route.via.type for route in lab.get(RouteTable, name).status.routes}


def ping(lab: EndpointLab, address: str, wait_s: float = 30) -> bool:
    return lab.run("curl", "ping", "-c1", f"-W{wait_s}", address).returncode == 0


def test_only_one_service_opens_to_a_vpc_without_service_routing(lab: EndpointLab):
    assert lab.get(Vpc, "guest").spec.service is None
    own, other = (lab.get(Service, name).spec.cluster_ip for name in ("web", "kubernetes"))
    for address, port in ((own, 80), (other, 80), (lab.get(Pod, "web").status.pod_ip, 8080)):
        assert lab.ask("curl", address, port) == "bpf.no_route"


def test_it_listens_at_the_ports_in_the_spec_of_the_service(lab: EndpointLab):
    address = lab.address("web")
    with lab.receive("web", 5353) as backend:
        assert lab.ask_udp("curl", address, 53, backend) == "answered"
        assert lab.ask_udp("curl", address, 5353, backend) == "refused"
    assert lab.ask("curl", address, 8080) == "refused"
    assert lab.ask("curl", address, 53) == "refused", "this port is for UDP only"


def test_other_protocols_are_refused(lab: EndpointLab):
    sctp = partial(socket, type=SOCK_RAW, proto=IPPROTO_SCTP)
    with lab.inside("curl", sctp) as asking:
        asking.connect((lab.address("web"), 0))
        assert lab.fate(lambda: asking.send(bytes(12)), lambda: problem(asking)) == "Protocol not available"


def problem(asking: socket) -> str:
    error = asking.getsockopt(SOL_SOCKET, SO_ERROR)
    return os.strerror(error) if error else ""


def test_cidrs_can_be_added_while_addresses_stay(lab: EndpointLab):
    small = vpc("small", POOL % ("10.80.254.1/32", ""))
    lab.apply(small, subnet("small", "small"), pod("caller", "small"), endpoint("first", "small", "web"))
    lab.apply(endpoint("late", "small", "web"))
    assert reasons(lab, "late") == ("Allocating", "Accepted", "AddressPending")
    assert (lab.address("first"), lab.address("late")) == ("10.80.254.1", "")
    lab.apply(vpc("small", POOL % ("10.80.254.1/32, 10.80.253.4/32", "")))
    assert (lab.address("first"), lab.address("late")) == ("10.80.254.1", "10.80.253.4")
    for name in ("first", "late"):
        assert lab.ask("caller", lab.address(name)) == "answered"


def test_endpoints_take_neither_addresses_of_pods_nor_routes_of_their_own(lab: EndpointLab):
    pool, before = partial(lab.get, AllocationPool, "subnet-ip-guest"), routes(lab)
    free = pool().status.capacity - pool().status.allocated
    lab.apply(endpoint("two", "guest", "web"), endpoint("three", "guest", "web"))
    assert pool().status.capacity - pool().status.allocated == free
    assert before == routes(lab) == {"10.80.0.0/24": "connected", "10.80.255.0/28": "vpcEndpoint"}
    for name in ("two", "three"):
        assert lab.ask("curl", lab.address(name)) == "answered"
    lab.delete(VpcEndpoint, "two", "three")


def test_pods_send_to_the_gateway_and_need_no_arp_for_endpoints(lab: EndpointLab):
    found = lab.run("curl", "ip", "-4", "neigh").stdout.splitlines()
    assert [line.split()[0] for line in found] == ["10.80.0.1"]


def test_routes_of_this_type_in_the_spec_are_ignored(lab: EndpointLab):
    before = routes(lab)
    written = "{dst: 10.80.99.0/24, via: {type: vpcEndpoint}}, {dst: 10.80.98.0/24, via: {type: blackhole}}"
    lab.apply(ours("RouteTable", "guest", f"{{vpc: guest, routes: [{written}]}}"))
    assert routes(lab) == before | {"10.80.98.0/24": "blackhole"}
    assert lab.ask("curl", "10.80.99.2") == "bpf.no_route"
    assert lab.ask("curl", "10.80.98.2") == "bpf.blackhole"
    lab.apply(ours("RouteTable", "guest", "{vpc: guest}"))


def test_the_route_outlives_all_endpoints_and_packets_are_dropped_there(lab: EndpointLab):
    address, before = lab.address("web"), routes(lab)
    assert lab.ask("curl", FREE) == "bpf.no_endpoint"
    lab.delete(VpcEndpoint, "web")
    assert routes(lab) == before
    assert lab.ask("curl", address) == "bpf.no_endpoint"


def test_the_status_names_the_claim_for_the_address(lab: EndpointLab):
    status = lab.get(VpcEndpoint, "web").status
    value = lab.get(AllocationClaim, status.allocation_claim).status.value
    assert value is not None
    assert value.ip == status.address


def test_an_address_that_is_not_accepted_answers_nothing(lab: EndpointLab):
    address = lab.address("web")
    assert ping(lab, address)
    lab.delete(Service, "web")
    assert lab.address("web") == address
    assert not ping(lab, address, 0.5)
    with lab.receive("web", 5353) as backend:
        for port in (53, 5353):
            assert lab.ask_udp("curl", address, port, backend) == "bpf.no_endpoint"
    for port in (80, 8080):
        assert lab.ask("curl", address, port) == "bpf.no_endpoint"


def test_only_foreign_owners_must_be_providers(lab: EndpointLab):
    """The Vpc `shop` is none. Its own endpoint works, that of another Vpc does not."""
    spec = POOL % ("10.80.254.0/28", ", service: {consume: true}")
    lab.apply(
        vpc("shop", spec), subnet("shop", "shop"), service("till", "shop"), pod("till", "shop", app="till")
    )
    lab.apply(pod("customer", "shop"), endpoint("own", "shop", "till"), endpoint("foreign", "guest", "till"))
    with lab.listen("till"):
        assert lab.ask("customer", lab.address("own")) == "answered"
        assert lab.ask("curl", lab.address("foreign")) == "bpf.no_endpoint"
        provider = spec.replace("consume: true", "provider: {natSourceSubnet: shop}")
        lab.apply(vpc("shop", provider))
        assert lab.ask("curl", lab.address("foreign")) == "answered"


def test_what_shared_services_need_does_not_matter(lab: EndpointLab):
    notes = "shared-service: '%s', juneau.loutres.me/shared-service-allowed-consumer-vpcs: nobody"
    for is_shared in ("false", "true"):
        annotated = f"name: web, annotations: {{juneau.loutres.me/{notes % is_shared}}}}}"
        lab.apply(WEB.replace("name: web}", annotated, 1))
        assert lab.get(Service, "web").allowed_consumers == {"nobody"}
        assert lab.ask("curl", lab.address("web")) == "answered"


# Conditions

TRUE = ("Allocated", "Accepted", "Ready")
"""The reasons of conditions that are True."""
Step: TypeAlias = str | Callable[[EndpointLab], object]
"""Objects to apply, or something else that happens."""


class Case(NamedTuple):
    allocated: str
    accepted: str
    ready: str
    """The reasons of the conditions AddressAllocated, ServiceAccepted and Ready."""
    wire: str
    steps: tuple[Step, ...] = ()

    @property
    def reason(self) -> str:
        """The first one of a condition that is False."""
        return next((reason for reason in self[:3] if reason not in TRUE), "Ready")


def webhooks_down(lab: EndpointLab) -> None:
    lab.admits = False


def without(kind: type[Resource]) -> Step:
    return lambda lab: lab.delete(kind, "web")


SILENT = "bpf.no_endpoint"
HEADLESS = service("headless", more=", clusterIP: None")
CASES = (
    Case("Allocated", "Accepted", "Ready", "answered"),
    Case("Allocated", "Accepted", "BackendUnavailable", "refused", (without(Pod),)),
    Case("Allocated", "ServiceNotFound", "ServiceNotAccepted", SILENT, (without(Service),)),
    Case(
        "Allocated",
        "ClusterIPUnavailable",
        "ServiceNotAccepted",
        SILENT,
        (HEADLESS, endpoint("web", "guest", "headless")),
    ),
    Case(
        "Allocated",
        "ServiceVpcNotFound",
        "ServiceNotAccepted",
        SILENT,
        (webhooks_down, service("web", "nowhere")),
    ),
    Case(
        "Allocated",
        "ServiceRoutingDisabled",
        "ServiceNotAccepted",
        SILENT,
        (vpc("owner"), service("web", "owner")),
    ),
    Case(
        "Allocated",
        "NotAServiceProvider",
        "ServiceNotAccepted",
        SILENT,
        (vpc("owner", "{service: {consume: true}}"), service("web", "owner")),
    ),
    Case(
        "EndpointPoolNotConfigured",
        "Accepted",
        "EndpointPoolNotConfigured",
        "bpf.no_route",
        (webhooks_down, vpc("guest")),
    ),
)


def reasons(lab: EndpointLab, name: str) -> tuple[str, ...]:
    conditions = {found.type: found for found in lab.get(VpcEndpoint, name).status.conditions}
    assert all((c.status == "True") == (c.reason in TRUE) for c in conditions.values())
    return tuple(conditions[type_].reason for type_ in ("AddressAllocated", "ServiceAccepted", "Ready"))


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.reason)
def test_each_reason_and_its_effect_on_packets(lab: EndpointLab, case: Case):
    address = lab.address("web")
    for step in case.steps:
        lab.apply(step) if isinstance(step, str) else step(lab)
    assert reasons(lab, "web") == case[:3]
    assert lab.ask("curl", address) == case.wire
    assert case.wire in documented(case.reason)


def documented(reason: str) -> str:
    """Return what docs/reference/networks.md says about new connections."""
    table = PAGE.partition("## Conditions of a VpcEndpoint")[2]
    (row,) = (line for line in table.splitlines() if line.startswith("| `") and f"`{reason}`" in line)
    return row.split("|")[3]


def test_an_endpoint_waits_for_its_vpc(lab: EndpointLab):
    webhooks_down(lab)
    lab.apply(endpoint("early", "later", "web"))
    lab.admits = True
    assert reasons(lab, "early") == ("VpcUnavailable",) * 3
    assert lab.address("early") == ""
    lab.apply(vpc("later", POOL % ("10.80.255.0/28", "")), subnet("later", "later"), pod("visitor", "later"))
    assert lab.ask("visitor", lab.address("early")) == "answered"
