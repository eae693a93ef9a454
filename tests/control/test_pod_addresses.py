"""A VpcEndpoint with `spec.maxPodAddresses` gives each backend Pod an address, and lists it with its name."""

from __future__ import annotations

from datetime import timedelta
from ipaddress import IPv4Address

import pytest

from bench.scale import cluster_objects
from juneau.control.api import resources as res
from juneau.control.api.resources.vpc_endpoint import POD_ADDRESSES
from juneau.control.controllers import vpc_endpoint_pod_addresses
from juneau.packetplane.bpf import abi
from tests.control.admission_kit import existing, refusal
from tests.control.watching_node import HERE, THERE, watching
from tests.manifests.manifest_text import ours, service, subnet, vpc
from tests.timing.waiting import until

POOL = "{service: {provider: {natSourceSubnet: default}}, endpointPool: {cidrs: [%s]}}"


def entry(limit, ingress="true"):
    web = "service: {namespace: default, name: web}"
    return ours(
        "VpcEndpoint", "entry", f"{{vpc: default, {web}, ingress: {ingress}, maxPodAddresses: {limit}}}"
    )


@pytest.fixture
async def tenant(cluster):
    await cluster.apply(
        cluster_objects.node(HERE), cluster_objects.node(THERE), vpc("default", POOL % "10.9.0.0/29")
    )
    await cluster.apply(vpc("blue", "{service: {provider: {natSourceSubnet: a}}}"), subnet("a", "blue"))
    await cluster.apply(vpc("green"), subnet("b", "green"), cluster_objects.pod("foreign", "b", THERE))
    await cluster.apply(service("web", "{clusterIP: 10.96.0.80, ports: [{port: 80}]}", "blue"))
    await cluster.apply(*(cluster_objects.pod(name, "a", THERE) for name in "pqrstu"))
    return cluster


async def serve(cluster, pods, unready=""):
    """Write the Service's slice, as Kubernetes would."""
    backends = [
        cluster_objects.backend(cluster.get(res.NetworkInterface, f"{pod}.eth0"))
        | {"conditions": {"ready": pod not in unready}}
        for pod in pods
    ]
    labels = cluster.get(res.Service, "web").metadata.labels | {res.SERVICE_NAME_LABEL: "web"}
    metadata = res.ObjectMeta(name="web", labels=labels)
    await cluster.apply(
        res.EndpointSlice(metadata=metadata, address_type="IPv4", endpoints=backends, ports=[{"port": 8080}])
    )


def ingress_slice(cluster):
    [found] = cluster.objects.referring(res.EndpointSlice, res.Key("Service", "web-juneau", "default"))
    return found


def listed(cluster):
    """Return the address of each Pod; the shared one is under ""."""
    found = ingress_slice(cluster).endpoints or ()
    return {each.target_ref.name if each.target_ref else "": each.addresses[0] for each in found}


def state(cluster):
    return cluster.state(res.VpcEndpoint, "entry", POD_ADDRESSES)


async def test_each_pod_of_the_vpc_has_an_address_and_the_slice_is_updated_in_place(tenant):
    await tenant.apply(entry(0))
    shared, uid = listed(tenant), ingress_slice(tenant).metadata.uid
    await tenant.apply(entry(4))
    await serve(tenant, ("p", "q", "foreign"), unready="q")
    first = listed(tenant)
    assert first.keys() == {"p", "q"}
    assert len({*first.values(), *shared.values()}) == 3
    assert [each.is_ready for each in ingress_slice(tenant).endpoints] == [True, False]
    await serve(tenant, "qr")
    second = listed(tenant)
    assert (second.keys(), second["q"]) == ({"q", "r"}, first["q"])
    assert second["r"] != first["p"]
    await serve(tenant, "pqr")  # as a StatefulSet's Pod comes back
    assert listed(tenant) == first | second
    await tenant.apply(entry(0))
    assert (listed(tenant), ingress_slice(tenant).metadata.uid) == (shared, uid)
    assert tenant.get(res.VpcEndpoint, "entry").status.condition(POD_ADDRESSES) is None


@pytest.mark.slow
async def test_a_freed_address_counts_against_the_limit_until_it_has_waited(tenant, monkeypatch):
    await tenant.apply(entry(2))
    await serve(tenant, "pqr", unready="p")
    assert (listed(tenant).keys(), state(tenant).reason) == ({"q", "r"}, "LimitReached")
    await serve(tenant, "st")
    await tenant.stop()  # the wait survives a change of the leader
    await tenant.start()
    await tenant.settled()
    assert listed(tenant) == {"": tenant.get(res.VpcEndpoint, "entry").status.address}
    assert "for 2 of the Service's Pods (0 in use, 2 freed less than 10 minutes ago)" in state(tenant).message
    assert tenant.get(res.Vpc, "default").status.addresses.used == 3
    monkeypatch.setattr(vpc_endpoint_pod_addresses, "_DELAY", timedelta(seconds=2))
    await serve(tenant, "ts")

    async def has_waited():
        await tenant.settled()
        return listed(tenant).keys() == {"s", "t"}

    await until(has_waited)
    assert state(tenant).status == "True"
    assert tenant.get(res.Vpc, "default").status.addresses.used == 3


async def test_a_lower_limit_frees_addresses_and_a_full_pool_is_named(tenant):
    await tenant.apply(entry(6))
    await serve(tenant, "pqrstu")
    assert (len(listed(tenant)), state(tenant).reason) == (4, "AddressPending")
    assert "add a CIDR to spec.endpointPool of Vpc default" in state(tenant).message
    await tenant.apply(entry(1))
    assert (len(listed(tenant)), state(tenant).reason) == (1, "LimitReached")
    await tenant.delete(res.VpcEndpoint, "entry")
    assert tenant.get(res.Vpc, "default").status.addresses.used == 0


async def test_a_changed_slice_is_restored(tenant):
    await tenant.apply(entry(2))
    await serve(tenant, "pq")
    before, found = listed(tenant), ingress_slice(tenant)
    await tenant.store.update(found.model_copy(update={"endpoints": found.endpoints[:1]}))
    await tenant.settled()
    assert listed(tenant) == before


@pytest.mark.parametrize("label", [res.SERVICE_NAME_LABEL, "endpointslice.kubernetes.io/managed-by"])
async def test_a_slice_that_has_lost_a_label_is_replaced(tenant, label):
    await tenant.apply(entry(2))
    await serve(tenant, "pq")
    before, found = listed(tenant), ingress_slice(tenant)
    labels = {key: value for key, value in found.metadata.labels.items() if key != label}
    await tenant.store.update(found.with_metadata(labels=labels))
    await tenant.settled()
    assert (listed(tenant), ingress_slice(tenant).metadata.labels) == (before, found.metadata.labels)


async def test_a_slice_that_has_lost_its_labels_and_its_owner_is_reported(tenant):
    await tenant.apply(entry(2))
    await serve(tenant, "pq")
    before, found = listed(tenant), ingress_slice(tenant)
    metadata = found.metadata.model_copy(update={"labels": {}, "owner_references": ()})
    await tenant.store.update(found.model_copy(update={"metadata": metadata}))
    await tenant.settled()
    ready = tenant.state(res.VpcEndpoint, "entry")
    assert (ready.reason, found.name in ready.message) == ("NameTaken", True)
    await tenant.delete(res.EndpointSlice, found.name)
    assert listed(tenant) == before


async def test_on_a_node_each_address_leads_only_to_its_pod_while_the_endpoint_is_accepted(tenant):
    await tenant.apply(entry(3))
    await serve(tenant, "pq", unready="q")

    def expected():
        return {
            (at, tenant.get(res.NetworkInterface, f"{pod}.eth0").status.address)
            for pod, at in listed(tenant).items()
        }

    async with watching(tenant) as node:

        def programmed():
            slots = node.maps[abi.SLOT_MAP.name].held.items()
            pairs = {(str(IPv4Address(key[:4])), str(IPv4Address(value[:4]))) for key, value in slots}
            return {pair for pair in pairs if pair[0].startswith("10.9.")}

        await node.until(lambda: programmed() == expected())
        await serve(tenant, "qr")
        await node.until(lambda: programmed() == expected())
        await tenant.apply(vpc("blue", "{service: {internal: true}}"))
        await node.until(lambda: not programmed())


def test_the_field_needs_ingress():
    assert "spec.maxPodAddresses needs spec.ingress" in refusal(existing(), entry(2, "false"))


def with_pod_addresses():
    status = """status:
  address: 10.9.0.2
  podAddresses:
  - {pod: p, address: 10.9.0.7}
  - {pod: q, address: 10.9.0.17}
  - {pod: gone, address: 10.9.0.40, freedAt: "2026-01-01T00:00:00Z"}
"""
    return existing(vpc("default", POOL % "10.9.0.0/26"), entry(4) + status)


@pytest.mark.parametrize(
    ("cidrs", "lost"),
    [
        ("10.9.0.0/28, 10.9.0.32/27", "10.9.0.17"),
        ("10.9.0.0/27", "10.9.0.40"),  # an ingress controller may still send requests there
        ("10.9.0.0/29, 10.9.0.17/32, 10.9.0.40/32", "10.9.0.7"),  # a broadcast address
        ("10.9.0.0/28, 10.9.0.16/28, 10.9.0.32/27", "10.9.0.17"),  # the first address of a CIDR
        ("10.9.0.0/27, 10.9.0.32/28", ""),
    ],
)
def test_a_pool_must_keep_the_addresses_of_pods(cidrs, lost):
    said = refusal(with_pod_addresses(), vpc("default", POOL % cidrs))
    if lost:
        assert f"VpcEndpoint entry uses {lost}, which would no longer be in the pool" in said
    else:
        assert said == ""


def test_an_endpoint_cannot_ask_for_the_address_of_a_pod():
    def asks(address):
        spec = f"{{vpc: default, service: {{namespace: default, name: web}}, address: {address}}}"
        return refusal(with_pod_addresses(), ours("VpcEndpoint", "other", spec))

    assert "spec.address 10.9.0.7: taken by VpcEndpoint entry for a Pod" in asks("10.9.0.7")
    assert asks("10.9.0.40") == ""  # it waits until the address is released
