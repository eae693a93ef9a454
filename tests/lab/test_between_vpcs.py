"""Services, peerings and TransitGateways between VPCs, with real clients."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address
from typing import NamedTuple

import pytest

from juneau.control.api.resources import (
    Pod,
    Resource,
    RouteTable,
    Service,
    ServiceNATAttachment,
    Subnet,
    TransitGatewayAttachment,
    Vpc,
    VpcPeering,
)
from juneau.node.observe import client
from juneau.packetplane.bpf.abi import ENDPOINT_MAP, EndpointKey
from juneau.packetplane.maps import pinned_map_readers
from tests.harness.measurements import measure_seconds
from tests.lab.endpoint_lab import EndpointLab, endpoint
from tests.lab.routes_lab import (
    BASE,
    BY_GATEWAY,
    CIDRS,
    CONSUME,
    OWNERS,
    POOL,
    RAW,
    RAW_TARGET,
    SHARED,
    attached,
    pod,
    routes,
    service,
)
from tests.manifests.manifest_text import ours, subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EndpointLab]:
    """The node never resyncs its maps, which could undo `damage` before the test has looked."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("juneau.node.sync.reconciler._REPAIR_S", 86_400)
        with EndpointLab(tmp_path_factory.mktemp("lab"), *BASE, has_process=False).running() as lab:
            for name in CALLERS:
                wait_until(lambda name=name: lab.ask(name, pod_ip(lab, name), 8080) == "answered")
            yield lab


@pytest.fixture
def lab(shared: EndpointLab) -> EndpointLab:
    """Before each test, the objects are as in BASE."""
    shared.apply(*BASE)
    return shared


def cluster_ip(lab: EndpointLab, name: str) -> str:
    return lab.get(Service, name).spec.cluster_ip


def pod_ip(lab: EndpointLab, name: str) -> str:
    return lab.get(Pod, name).status.pod_ip


# Names and addresses

SERVICES = [f"{owner}-{kind}" for owner in OWNERS for kind in SHARED]
OWN = {owner: {f"{owner}-{kind}" for kind in SHARED} for owner in OWNERS}
CALLERS = {
    "default": OWN["default"],
    "shop": OWN["shop"],
    "closed": OWN["closed"] | {"default-shared", "shop-shared"},
    "plain": set(),
    "consumer": {"default-shared", "default-listed", "shop-shared", "shop-listed"},
    "vendor": set(),
}
"""The Services that each VPC may connect to. `closed` and `consumer` consume; the others but `plain`
provide."""


def resolved(lab: EndpointLab, caller: str) -> set[str]:
    server = "10.96.0.10" if caller == "default" else CIDRS[caller].replace(".0/24", ".2")
    queries = [f"{name}.default.svc.cluster.local" for name in SERVICES]
    done = lab.run(caller, "dig", f"@{server}", "+time=50", "+noall", "+answer", *queries)
    assert done.returncode == 0, done.stdout
    answers = {line.split(".")[0]: line.split()[-1] for line in done.stdout.splitlines()}
    assert all(address == cluster_ip(lab, name) for name, address in answers.items())
    return set(answers)


def answering(lab: EndpointLab, caller: str) -> set[str]:
    """Only those that should answer get all the time that they need."""
    allowed = CALLERS[caller]
    return fetched(lab, caller, allowed, 50) | fetched(lab, caller, {*SERVICES} - allowed, 2)


def fetched(lab: EndpointLab, caller: str, names: set[str], wait_s: int) -> set[str]:
    urls = {f"http://{cluster_ip(lab, name)}/": name for name in names}
    options = ["-sZ", "--parallel-max", "20", "--connect-timeout", str(wait_s), "-w", "%{url} %{http_code}\n"]
    targets = [part for url in urls for part in ("-o", "/dev/null", url)]
    lines = lab.run(caller, "curl", *options, *targets).stdout.splitlines()
    assert len(lines) == len(urls)
    return {urls[line.split()[0]] for line in lines if line.endswith(" 200")}


def test_a_name_resolves_exactly_if_its_address_is_reachable(lab: EndpointLab):
    with ThreadPoolExecutor() as pool:
        names = dict(zip(CALLERS, pool.map(partial(resolved, lab), CALLERS), strict=True))
        addresses = dict(zip(CALLERS, pool.map(partial(answering, lab), CALLERS), strict=True))
    assert names == CALLERS
    assert addresses == CALLERS


def test_ordinary_pods_find_services_by_name(lab: EndpointLab):
    """As in a cluster, where kube-proxy and kube-dns do this."""
    url = "http://default-private/"
    done = lab.cli.in_pod("default", "curl", "-sS", "-o", "/dev/null", "-w", "%{http_code}", url)
    assert done.stdout == "200", done.stderr


@pytest.mark.parametrize("caller", ["consumer", "cashier"])
def test_what_the_backend_sees_as_the_source(lab: EndpointLab, caller: str):
    """Of other VPCs: the address of the node in the `natSourceSubnet`. Of its own VPC: the client's."""
    lab.apply(pod("cashier", "", "shop"))
    attachments = lab.lab.cluster.store.objects.all(ServiceNATAttachment)
    [source] = (found.status.assigned_ip for found in attachments if found.spec.vpc == "shop")
    assert source.startswith("10.81.0.")
    with (
        lab.listen("shop", RAW_TARGET) as listener,
        lab.connection(caller, cluster_ip(lab, "shop-shared"), listener, port=RAW) as flow,
    ):
        assert flow.source == (pod_ip(lab, caller) if caller == "cashier" else source)


# Changes


def without(kind: type[Resource], name: str) -> Callable[[EndpointLab], None]:
    return lambda lab: lab.delete(kind, name)


def applied(*documents: str) -> Callable[[EndpointLab], None]:
    return lambda lab: lab.apply(*documents)


CHANGES = {
    "the owner is no provider": ("shop-shared", applied(vpc("shop", CONSUME)), "bpf.no_endpoint"),
    "the owner has no services": ("shop-shared", applied(vpc("shop")), "bpf.no_endpoint"),
    "the caller has no services": ("shop-shared", applied(vpc("consumer", POOL)), "bpf.no_route"),
    "not shared": ("shop-shared", applied(service("shop-shared", "shop", {})), "bpf.no_endpoint"),
    "not listed": (
        "shop-listed",
        applied(service("shop-listed", "shop", SHARED["unlisted"])),
        "bpf.no_endpoint",
    ),
    "no peering": ("vendor", without(VpcPeering, "pair"), "bpf.blackhole"),
    "no route": ("vendor", applied(routes("consumer")), "bpf.no_route"),
    "no route back": ("vendor", applied(routes("vendor")), "bpf.no_way_back"),
}


@pytest.mark.parametrize(("target", "change", "reason"), CHANGES.values(), ids=CHANGES)
@pytest.mark.measures
def test_a_change_ends_only_the_connections_that_it_forbids(
    lab: EndpointLab, target: str, change: Callable[[EndpointLab], None], reason: str
):
    backend = target.partition("-")[0]
    at, port = (pod_ip(lab, target), RAW_TARGET) if backend == target else (cluster_ip(lab, target), RAW)
    with (
        lab.listen(backend, RAW_TARGET) as listener,
        lab.listen("closed", RAW_TARGET) as other,
        lab.connection("consumer", at, listener, port=port) as up,
        lab.connection("consumer", at, listener, port=port) as down,
        lab.connection("shop", pod_ip(lab, "closed"), other, port=RAW_TARGET) as kept,
    ):
        assert lab.carries(up) == lab.carries(down) == lab.carries(kept) == "both ways"
        is_service = target in resolved(lab, "consumer")
        assert is_service == (target in SERVICES)
        with measure_seconds("change.between_vpcs"):
            change(lab)
            resets = lab.possible_resets("shop")
            assert lab.send(up.client, up.server) in (reason, *resets)
            assert lab.send(down.server, down.client).startswith(("bpf.", *resets))
        assert target not in resolved(lab, "consumer"), "an answer from the cache"
        assert reason in lab.ask("consumer", at, port), "packets of the other connections may be counted too"
        assert lab.carries(kept) == "both ways"


# TransitGateways


def test_spokes_reach_the_hub_and_each_other_only_if_propagated(lab: EndpointLab):
    closed, plain, shop = (pod_ip(lab, name) for name in ("closed", "plain", "shop"))
    assert lab.ask("plain", shop, 8080) == lab.ask("shop", closed, 8080) == "answered"
    assert lab.ask("plain", closed, 8080) == "bpf.no_route"
    lab.apply(*(attached(spoke, "spokes", "hub", "spokes") for spoke in ("closed", "plain")))
    assert lab.ask("plain", closed, 8080) == lab.ask("closed", plain, 8080) == "answered"
    hole = f"{{dst: {closed}/32}}"
    lab.apply(ours("TransitGatewayRouteTable", "spokes", f"{{transitGateway: hub, routes: [{hole}]}}"))
    assert lab.ask("plain", closed, 8080) == "bpf.blackhole", "it beats the shorter prefix of the Subnet"
    assert lab.ask("plain", shop, 8080) == "answered"


def test_a_subnet_with_a_table_of_its_own(lab: EndpointLab):
    """The second Subnet of `consumer` does not reach the peer."""
    table = ours("RouteTable", "inner", "{vpc: consumer}")
    lab.apply(
        table, subnet("inner", "consumer", "10.91.0.0/24", ", routeTable: inner"), pod("inner", "", "inner")
    )
    assert lab.ask("consumer", pod_ip(lab, "vendor"), 8080) == "answered"
    assert lab.ask("inner", pod_ip(lab, "vendor"), 8080) == "bpf.no_route"
    assert lab.ask("inner", pod_ip(lab, "consumer"), 8080) == "answered", (
        "the routes inside the VPC are in each table"
    )
    lab.delete(Pod, "inner")
    lab.delete(Subnet, "inner")
    lab.delete(RouteTable, "inner")


# juneau trace


def trace(lab: EndpointLab, source: str, target: str) -> Mapping[str, str]:
    query = {"source": f"default/{source}", "target": target}
    found: Mapping[str, str] = client.get(lab.lab.state.control, "trace", query)
    return found


def damage(lab: EndpointLab) -> None:
    """Remove the permission of `consumer` for shop-listed from the map."""
    vpc_id = lab.get(Vpc, "consumer").status.vpc_id
    key = EndpointKey(vpc_id, IPv4Address(cluster_ip(lab, "shop-listed")).packed).pack()
    opened = pinned_map_readers.open_map(lab.cli.settings.plane, ENDPOINT_MAP)
    assert opened.delete(key)
    opened.close()


class Fault(NamedTuple):
    source: str
    target: str
    """A Service, or else a Pod."""
    result: str
    """The outcome of a connection."""
    cause: str
    plant: Callable[[EndpointLab], object] = lambda lab: None
    port: int = 0


HOLE = "{dst: 10.81.0.10/32}"
HOLE_IN_OWN_SUBNET = routes("shop", BY_GATEWAY, "{dst: 10.81.0.10/32, via: {type: blackhole}}")
FAULTS = {
    "no service routing": Fault("plain", "plain-shared", "bpf.no_route", "Vpc plain has no Service routing"),
    "no consumer": Fault("vendor", "shop-shared", "bpf.no_endpoint", "Vpc vendor does not consume Services"),
    "not shared": Fault(
        "consumer", "shop-private", "bpf.no_endpoint", "shop-private of Vpc shop is not shared"
    ),
    "not listed": Fault(
        "consumer", "shop-unlisted", "bpf.no_endpoint", "shared with Vpc x only, not with consumer"
    ),
    "owner is no provider": Fault(
        "consumer",
        "closed-shared",
        "bpf.no_endpoint",
        "Vpc closed, which owns Service default/closed-shared, is no",
    ),
    "no address of the node": Fault(
        "consumer",
        "late",
        "bpf.no_source",
        "this node has no address in Vpc late",
        applied(
            vpc("late", "{service: {provider: {natSourceSubnet: missing}}}"),
            subnet("late", "late"),
            pod("late", "late", "late"),
            service("late", "late", SHARED["shared"]),
        ),
    ),
    "no backend": Fault(
        "consumer",
        "empty",
        "refused",
        "no ready Pod is behind Service default/empty",
        applied(service("empty", "consumer", {}, "nobody")),
    ),
    "no such port": Fault(
        "consumer", "shop-shared", "refused", "Service default/shop-shared has no port 82/tcp", port=82
    ),
    "no route": Fault(
        "consumer",
        "vendor",
        "bpf.no_route",
        "RouteTable consumer, which Subnet consumer uses, has no route to 10.85.0.10",
        applied(routes("consumer")),
    ),
    "no route back": Fault(
        "consumer",
        "vendor",
        "bpf.no_way_back",
        "there is no return route: RouteTable vendor, which Subnet vendor uses, has no route to 10.84.0.10",
        applied(routes("vendor")),
    ),
    "no peering": Fault(
        "consumer",
        "vendor",
        "bpf.blackhole",
        "RouteTable consumer drops packets to 10.85.0.0/24: VpcPeering pair does not exist",
        without(VpcPeering, "pair"),
    ),
    "not propagated": Fault(
        "plain", "closed", "bpf.no_route", "TransitGatewayRouteTable spokes has no route to 10.82.0.10"
    ),
    "blackhole of a gateway": Fault(
        "plain",
        "shop",
        "bpf.blackhole",
        "TransitGatewayRouteTable spokes drops packets to 10.81.0.10/32",
        applied(ours("TransitGatewayRouteTable", "spokes", f"{{transitGateway: hub, routes: [{HOLE}]}}")),
    ),
    "blackhole in the receiver's main table": Fault(
        "plain",
        "shop",
        "bpf.no_route",
        "RouteTable shop has a route to 10.81.0.10/32, which is more specific than Subnet shop",
        applied(HOLE_IN_OWN_SUBNET),
    ),
    "blackhole in the sender's main table": Fault(
        "shop",
        "plain",
        "bpf.no_way_back",
        "there is no return route: RouteTable shop has a route to 10.81.0.10/32",
        applied(HOLE_IN_OWN_SUBNET),
    ),
    "not attached": Fault(
        "plain",
        "shop",
        "bpf.blackhole",
        "RouteTable plain drops packets to 10.80.0.0/13: no TransitGatewayAttachment connects Vpc plain",
        without(TransitGatewayAttachment, "hub-plain"),
    ),
    "wrong map": Fault(
        "consumer", "shop-listed", "bpf.no_endpoint", "the BPF maps of this node do not agree", damage
    ),
}


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
def test_trace_names_the_cause(lab: EndpointLab, fault: Fault):
    fault.plant(lab)
    is_pod = fault.target in CIDRS
    at, port = (
        (pod_ip(lab, fault.target), 8080) if is_pod else (cluster_ip(lab, fault.target), fault.port or 80)
    )
    found = trace(lab, fault.source, f"{at}:{port}")
    assert fault.cause in found["cause"]
    assert found["advice"]
    assert lab.ask(fault.source, at, port) == fault.result
    assert fault.result in (found["counter"], found["result"])


@pytest.mark.parametrize(
    ("source", "target", "result", "text"),
    [
        ("consumer", "shop-shared:80", "passes", "one of these backends: 10.81.0.10:8080"),
        ("consumer", "shop-shared.default.svc.cluster.local:80", "passes", "Service default/shop-shared"),
        (
            "consumer",
            "shop-private:80",
            "unknown name",
            "Service default/shop-private of Vpc shop is not shared",
        ),
        ("consumer", "nothing.at.all:80", "unknown name", "or DNSZone has the name nothing.at.all"),
        ("consumer", "10.85.0.10:8080", "passes", "Pod default/vendor of Vpc vendor"),
        ("consumer", "10.85.0.10", "passes", "Pod default/vendor of Vpc vendor"),
        ("consumer", "10.85.0.99:1/udp", "dropped", "no Pod has the address 10.85.0.99"),
        ("consumer", "10.84.0.99:1", "dropped", "no Pod has the address 10.84.0.99"),
        ("consumer", "10.84.0.98:1", "dropped", "a floating address, which a Pod adds to its interface"),
        ("consumer", "224.0.0.251:5353/udp", "dropped", "multicast does not work in a Subnet"),
        ("consumer", "10.84.0.255:9/udp", "dropped", "broadcast does not work in a Subnet"),
        ("consumer", "255.255.255.255:9/udp", "dropped", "broadcast does not work in a Subnet"),
        ("consumer", "10.84.0.2:53/udp", "passes", ""),
        ("consumer", "10.84.0.10:8080", "passes", "the loopback interface of the sender"),
        ("consumer", "10.85.0.1:80", "dropped", "is the gateway of Subnet vendor"),
        ("consumer", "10.84.0.2:54/udp", "refused", "no service of juneau listens at 10.84.0.2:54/udp"),
        ("consumer", "10.90.0.5:80", "dropped", "no VpcEndpoint and no Service has the address 10.90.0.5"),
        ("shop", "10.82.0.10:8080", "passes", "TransitGatewayRouteTable hub: 10.82.0.0/24 to closed"),
        ("default", "default-private:80", "passes", "Service default/default-private of Vpc default"),
        ("default", "10.81.0.10:80", "not carried by juneau", "the host network"),
    ],
)
def test_further_output_of_trace(lab: EndpointLab, source: str, target: str, result: str, text: str):
    found = trace(lab, source, target)
    assert found["result"] == result
    assert text in " ".join([*found["path"], found["cause"]])


def test_trace_to_an_endpoint(lab: EndpointLab):
    lab.apply(endpoint("till", "consumer", "shop-private"))
    target = f"{lab.address('till')}:80"
    passes = trace(lab, "consumer", target)
    assert (passes["result"], f"VpcEndpoint till: {lab.address('till')}" in passes["path"]) == (
        "passes",
        True,
    )
    lab.apply(endpoint("till", "consumer", "plain-private"))
    found = trace(lab, "consumer", target)
    assert (found["counter"], found["cause"]) == ("bpf.no_endpoint", "VpcEndpoint till is not accepted")
    assert lab.ask("consumer", lab.address("till")) == "bpf.no_endpoint"


def test_the_command(lab: EndpointLab):
    done = lab.cli.run("trace", "--from", "consumer", "--to", "shop-private:80")
    assert done.returncode == 1
    assert done.stdout.splitlines()[-2:] == [
        "cause    Service default/shop-private of Vpc shop is not shared",
        "try      annotate Service default/shop-private with"
        " juneau.loutres.me/shared-service-allowed-consumer-vpcs: consumer"
        ' and juneau.loutres.me/shared-service: "true"',
    ]
    with pytest.raises(client.NodeError, match="no Pod default/nobody has an interface"):
        trace(lab, "nobody", "shop-private:80")
