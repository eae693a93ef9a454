"""The objects of the simulated cluster. It grows in blocks: 10 nodes that share 2 VPCs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address
from itertools import count
from typing import Any, Final
from unittest.mock import patch

from juneau.control.api import generated_names
from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.controllers import broadcast_budget
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.model import addressing

BLOCK: Final = 10
"""Nodes in a block. Each of its VPCs has as many Subnets and VpcEndpoints."""
APPS: Final = ("web", "db")
"""The Services of each VPC. Each has one Pod on each node of the block."""
PROVIDER: Final = "provider"
"""A Vpc, its Subnet and its Service, to which all VpcEndpoints forward."""
UNUSED: Final = "unused"
"""A Vpc and its Subnet, without Pods."""
EXPOSED: Final = tuple(f"exposed-{n}" for n in range(4))
"""Vpcs with a Subnet, a node port and a NATGateway. The first has a Pod on each full node."""
NAMESPACE: Final = "default"
"""The namespace of the Vpcs above. Each Vpc of a block has a namespace named after it."""
INSTALLATION: Final = Installation(
    [addressing.InstalledService("dns", addressing.DNS), addressing.InstalledService("ntp", addressing.NTP)]
)


def node_name(number: int) -> str:
    return f"node-{number:05}"


def vpcs_of(node: int) -> list[str]:
    return [f"vpc-{node // BLOCK:04}{letter}" for letter in "ab"]


def node(number: int) -> res.Node:
    """Return a Node with only what juneau needs. `realistic_nodes` adds the rest."""
    addresses = [{"type": "InternalIP", "address": str(IPv4Address("198.18.0.1") + number)}]
    return _make(res.Node, node_name(number), status={"addresses": addresses})


def pod(name: str, subnet: str, node: int, service: str = "", namespace: str = NAMESPACE) -> res.Pod:
    spec = {"nodeName": node_name(node), "containers": [{"name": "main", "image": "example/app:1"}]}
    annotations = {f"{res.ANNOTATION}subnet": subnet}
    made = _make(res.Pod, name, namespace, spec=spec)
    return made.with_metadata(annotations=annotations, labels={"app": service})


def policy(name: str, namespace: str, port: int) -> res.NetworkPolicy:
    """Return a policy that lets the first app of a namespace connect to the second."""
    client, server = ({"podSelector": {"matchLabels": {"app": app}}} for app in APPS)
    spec = server | {"ingress": [{"from": [client], "ports": [{"port": port}]}]}
    return _make(res.NetworkPolicy, name, namespace, spec=spec)


def node_port(name: str, vpc: str, number: int) -> res.Service:
    """`number`: one that no other node port has."""
    ports = [{"port": 80, "nodePort": 30_000 + number}]
    return _service(name, NAMESPACE, vpc, 100 + number, type="NodePort", ports=ports)


def network_endpoint(interface: res.NetworkInterface) -> res.NetworkEndpoint:
    """Return what the node writes when the container runtime starts the Pod."""
    spec = interface.spec.model_dump() | interface.status.model_dump(include={"address", "mac_address"})
    spec["host_interface"] = interface.metadata.uid[:13]
    made = _make(res.NetworkEndpoint, interface.name, interface.namespace, spec=spec)
    return made.with_metadata(owner_references=interface.owners)


def connected(endpoint: res.NetworkEndpoint) -> res.NetworkEndpoint:
    ready = res.Condition(type="Ready", status="True", reason="Connected")
    return endpoint.model_copy(update={"status": endpoint.status.with_conditions([ready], generation=1)})


def backend(interface: res.NetworkInterface) -> dict[str, Any]:
    """Return the Pod's entry in an EndpointSlice."""
    target = {"kind": "Pod", "namespace": interface.namespace, "name": interface.spec.pod_ref.name}
    return {
        "addresses": [interface.status.address],
        "nodeName": interface.spec.node_name,
        "targetRef": target,
    }


async def build(nodes: int, full: Sequence[int]) -> Objects:
    """Return all objects of a running cluster, as admission and the controllers make them.

    `full`: the nodes that run juneau's code.
    """
    store = EmbeddedStore(Admission(INSTALLATION), history=1 << 20)
    await bootstrap(store, INSTALLATION)
    manager = Manager(store, CONTROLLERS, INSTALLATION)
    running = asyncio.create_task(manager.run())
    with patch.object(broadcast_budget, "MAX_INTERVAL_S", 0):  # as after a long quiet time: no write waits
        for step in (_networks(nodes), _pods(nodes, full), _slices(store.objects), _endpoints(nodes)):
            for resource in step:
                await store.create(resource)
            await manager.settled(store.latest)
    running.cancel()
    await asyncio.wait([running])
    for interface in store.objects.all(res.NetworkInterface):
        await store.update_status(connected(await store.create(network_endpoint(interface))))
    return store.objects


def _tenants(nodes: int) -> list[str]:
    return [vpc for first in range(0, nodes, BLOCK) for vpc in vpcs_of(first)]


def _networks(nodes: int) -> Iterator[res.Resource]:
    yield from map(node, range(nodes))
    yield _make(res.Vpc, PROVIDER, spec={"service": {"provider": {"natSourceSubnet": PROVIDER}}})
    yield _make(res.Vpc, UNUSED, spec={})
    for name in EXPOSED:
        yield _make(
            res.Vpc, name, spec={"service": {"provider": {"natSourceSubnet": name, "nodePorts": True}}}
        )
        yield _make(res.NATGateway, name, spec={"vpc": name})
    for name in (PROVIDER, UNUSED, *EXPOSED):
        yield _make(res.Subnet, name, spec={"vpc": name, "cidr": "10.70.0.0/16"})
    yield from (node_port(name, name, n) for n, name in enumerate(EXPOSED))
    numbers = count(256)
    yield _service(PROVIDER, NAMESPACE, PROVIDER, next(numbers))
    for vpc in _tenants(nodes):
        yield _make(
            res.Vpc, vpc, spec={"service": {"consume": True}, "endpointPool": {"cidrs": ["10.81.0.0/24"]}}
        )
        for n in range(BLOCK):
            yield _make(res.Subnet, f"{vpc}-{n}", spec={"vpc": vpc, "cidr": f"10.80.{n}.0/24"})
        yield from (_service(app, vpc, vpc, next(numbers)) for app in APPS)
        yield _make(res.NetworkPolicy, "default-deny", vpc, spec={})
        yield policy("allow", vpc, 80)


def _service(name: str, namespace: str, vpc: str, number: int, **fields: Any) -> res.Service:
    spec = {"clusterIP": str(INSTALLATION.service_cidr[number]), "ports": [{"port": 80}]} | fields
    made = _make(res.Service, name, namespace, spec=spec)
    return made.with_metadata(annotations={f"{res.ANNOTATION}vpc": vpc})


def _pods(nodes: int, full: Sequence[int]) -> Iterator[res.Resource]:
    yield from (pod(name, name, nodes - 1, name) for name in (PROVIDER, *EXPOSED[1:]))
    yield from (pod(f"{EXPOSED[0]}-{n}", EXPOSED[0], n, EXPOSED[0]) for n in full)
    for n in range(nodes):
        for vpc in vpcs_of(n):
            yield from (pod(f"{app}-{n}", f"{vpc}-{n % BLOCK}", n, app, vpc) for app in APPS)


def _slices(objects: Objects) -> Iterator[res.Resource]:
    """As in Kubernetes, an EndpointSlice has the labels of its Service."""
    backends: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for each in objects.all(res.Pod):
        interface = objects.get(res.NetworkInterface, generated_names.interface(each.name), each.namespace)
        assert interface is not None
        backends.setdefault((each.namespace, each.metadata.labels["app"]), []).append(backend(interface))
    for service in objects.all(res.Service):
        found = backends[service.namespace, service.name]
        fields = {"addressType": "IPv4", "endpoints": found, "ports": [{"port": 80}]}
        labels = service.metadata.labels | {res.SERVICE_NAME_LABEL: service.name}
        yield _make(res.EndpointSlice, service.name, service.namespace, **fields).with_metadata(labels=labels)


def _endpoints(nodes: int) -> Iterator[res.Resource]:
    for vpc in _tenants(nodes):
        spec = {"vpc": vpc, "service": {"namespace": NAMESPACE, "name": PROVIDER}}
        yield from (_make(res.VpcEndpoint, f"{vpc}-{n}", spec=spec) for n in range(BLOCK))


def _make(kind: type[res.R], name: str, namespace: str = NAMESPACE, /, **fields: Any) -> res.R:
    return kind.model_validate({"metadata": {"name": name, "namespace": namespace}, **fields})
