"""The ingress Service lists what Kubernetes lists for the tenant's Service, at exactly the same ports.

On an API server, Kubernetes' own EndpointSlice controller writes the slices of drawn Services and Pods.
"""

from __future__ import annotations

import random
from collections import defaultdict
from ipaddress import IPv4Address

import pytest

from bench.scale import cluster_objects
from juneau.control.api import resources as res
from juneau.control.store import paths
from juneau.control.store.api_requests import MERGE
from juneau.packetplane.bpf import abi
from tests.control.watching_node import HERE, THERE, watching
from tests.manifests.manifest_text import ours, subnet, vpc
from tests.timing.waiting import until

POOL = "{service: {provider: {natSourceSubnet: default}}, endpointPool: {cidrs: [10.9.0.0/24]}}"
SHARED = ""
"""Stands for the Pod of the endpoint's own address."""
NAMES = ("http", "metrics", "dns")


@pytest.fixture
async def tenant(cluster):
    await cluster.apply(cluster_objects.node(HERE), cluster_objects.node(THERE), vpc("default", POOL))
    await cluster.apply(vpc("blue", "{service: {provider: {natSourceSubnet: a}}}"), subnet("a", "blue"))
    return cluster


def entry(name, limit):
    target = f"service: {{namespace: default, name: {name}}}"
    return ours("VpcEndpoint", name, f"{{vpc: default, {target}, ingress: true, maxPodAddresses: {limit}}}")


def service(name, ports, number=0, **spec):
    metadata = {"name": name, "annotations": {f"{res.ANNOTATION}vpc": "blue"}}
    spec |= {"clusterIP": f"10.96.0.{80 + number}", "ports": ports}
    return res.Service.model_validate({"metadata": metadata, "spec": spec})


def listed(cluster, name):
    """Return each (Pod, port name, protocol, readiness) of a Service's slices."""
    return {
        (each.target_ref.name if each.target_ref else SHARED, port.name, port.protocol, each.is_ready)
        for found in cluster.objects.referring(res.EndpointSlice, res.Key("Service", name, "default"))
        for port in found.ports or ()
        for each in found.endpoints or ()
        if port.protocol != "SCTP"
    }


async def write_slices(cluster, ports_by_pod):
    """Write a slice for each Pod of Service `web`. The name SHARED stands for an address without a Pod."""
    await cluster.apply(service("web", [{"name": name, "port": 80 + n} for n, name in enumerate(NAMES)]))
    labels = cluster.get(res.Service, "web").metadata.labels | {res.SERVICE_NAME_LABEL: "web"}
    for pod, names in ports_by_pod.items():
        backend = {"addresses": ["10.80.0.200"]}
        if pod:
            await cluster.apply(cluster_objects.pod(pod, "a", THERE))
            backend = cluster_objects.backend(cluster.get(res.NetworkInterface, f"{pod}.eth0"))
        found = res.EndpointSlice(
            metadata=res.ObjectMeta(name=f"web-of-{pod or 'host'}", labels=labels),
            address_type="IPv4",
            endpoints=[backend | {"conditions": {"ready": True}}],
            ports=[{"name": name, "port": 8080} for name in names],
        )
        await cluster.apply(found)


@pytest.mark.parametrize(
    ("limit", "backends", "expected"),
    [
        (4, {"p": ["http"], "q": NAMES, "worker": []}, {"p": ["http"], "q": NAMES}),
        (1, {"p": ["http"], "q": NAMES}, {"p": ["http"], SHARED: ["metrics", "dns"]}),
        (4, {"p": ["http"], SHARED: ["http", "dns"]}, {"p": ["http"], SHARED: ["http", "dns"]}),
        (0, {"p": ["http"], "q": ["dns"]}, {SHARED: ["http", "dns"]}),
        (0, {"worker": []}, {}),
        (0, {}, {SHARED: NAMES}),
    ],
)
async def test_an_address_is_listed_at_the_ports_that_it_leads_to(tenant, limit, backends, expected):
    await write_slices(tenant, backends)
    await tenant.apply(entry("web", limit))
    assert listed(tenant, "web-juneau") == {
        (pod, port, "TCP", True) for pod, ports in expected.items() for port in ports
    }
    with_address = {each.pod for each in tenant.get(res.VpcEndpoint, "web").status.pod_addresses}
    assert with_address == expected.keys() - {SHARED}


async def test_a_node_forwards_each_listed_address_and_port(tenant):
    await write_slices(tenant, {"p": ["http"], "q": ["metrics", "dns"], "worker": []})
    await tenant.apply(entry("web", 4))
    expected = {
        (each.addresses[0], port.port)
        for found in tenant.objects.referring(res.EndpointSlice, res.Key("Service", "web-juneau", "default"))
        for port in found.ports
        for each in found.endpoints or ()
    }
    assert len(expected) == 3
    async with watching(tenant) as node:

        def programmed():
            keys = node.maps[abi.SERVICE_MAP.name].held
            pairs = {(str(IPv4Address(key[:4])), int.from_bytes(key[4:6], "big")) for key in keys}
            return {pair for pair in pairs if pair[0].startswith("10.9.")}

        await node.until(lambda: programmed() == expected)


def drawn_ports(draw):
    return [
        {
            "name": name,
            "port": 80 + number,
            "protocol": draw.choice(["TCP", "TCP", "TCP", "UDP", "SCTP"]),
            "targetPort": draw.choice([name, name, draw.choice(NAMES), 9000]),
        }
        for number, name in enumerate(draw.sample(NAMES, draw.randint(1, 3)))
    ]


def drawn_pod(draw, name):
    ports = [
        {"name": each, "containerPort": 8000 + 10 * number + draw.randrange(2)}
        | {"protocol": draw.choice(["TCP", "TCP", "UDP"])}
        for number, each in enumerate(draw.sample(NAMES, draw.randint(0, 3)))
    ]
    found = cluster_objects.pod(name, "a", THERE).to_json()
    found["metadata"]["labels"] = {"group": draw.choice("xy"), "app": "web"}
    found["spec"]["containers"] = [{"name": "main", "image": "none", "ports": ports}]
    return res.Pod.model_validate(found)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("cluster", [pytest.param("kubernetes", marks=pytest.mark.api)], indirect=True)
async def test_it_agrees_with_the_endpoint_slice_controller(tenant, seed):
    draw = random.Random(seed)
    pods = [drawn_pod(draw, f"p{number}") for number in range(6)]
    selectors = [{"app": "web"}, {"group": "x"}, {"group": "y"}]
    services = [service(f"s{n}", drawn_ports(draw), n, selector=draw.choice(selectors)) for n in range(8)]
    await tenant.apply(*pods, *services)
    for pod in pods:  # as a kubelet would
        address = tenant.get(res.NetworkInterface, f"{pod.name}.eth0").status.address
        ready = [{"type": "Ready", "status": draw.choice(["True", "True", "False"])}]
        status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": ready}
        path = paths.item(res.Pod, pod.name, "default") + "/status"
        await tenant._connection.request("PATCH", path, {"status": status}, content_type=MERGE)

    async def has_all_pods():
        await tenant.settled()
        found = defaultdict(set)
        for part in tenant.objects.all(res.EndpointSlice):
            found[part.service] |= {each.target_ref.name for each in part.endpoints or () if each.target_ref}
        return all(found[each.name] == {pod.name for pod in pods if each.selects(pod)} for each in services)

    await until(has_all_pods)
    assert any(listed(tenant, each.name) for each in services)
    for limit in (0, len(pods)):
        await tenant.apply(*(entry(each.name, limit) for each in services))
        for each in services:
            theirs = listed(tenant, each.name)
            if limit:
                assert listed(tenant, f"{each.name}-juneau") == theirs, each
            elif any(map(each.selects, pods)):
                at_ports = {(SHARED, port, protocol, True) for _, port, protocol, _ in theirs}
                assert listed(tenant, f"{each.name}-juneau") == at_ports, each
