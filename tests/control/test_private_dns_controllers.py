"""DNSRecords and `dnsNames` follow Pods, NetworkInterfaces, VpcEndpoints and each other."""

from __future__ import annotations

import pytest

from juneau.control.api.conversion.dns_name_conflicts import UnusableRecord, resolve_record
from juneau.control.api.resources import (
    CoreCondition,
    DNSRecord,
    DNSZone,
    LabelRequirement,
    LabelSelector,
    Pod,
    VpcEndpoint,
)
from tests.control.admission_kit import existing
from tests.control.cluster import Cluster
from tests.control.controller_manifests import GUEST, ONE_IP, ZONE, record
from tests.manifests.manifest_text import backends, endpoint, ours, pod, subnet, vpc, with_ip

WEB = "{podSelector: {namespace: default, selector: {matchLabels: {app: web}}}}"
NETWORK = (GUEST, subnet("a", "guest"), ZONE)


def labelled(name: str, subnet: str, address: str, app: str = "web") -> str:
    return pod(name, subnet, address).replace("metadata: {", f"metadata: {{labels: {{app: {app}}}, ")


async def set_ready(cluster: Cluster, name: str, status: str = "True") -> None:
    found = cluster.get(Pod, name)
    conditions = [CoreCondition(type="Ready", status=status)]
    changed = found.status.model_copy(update={"conditions": conditions})
    await cluster.store.update_status(found.model_copy(update={"status": changed}))
    await cluster.settled()


async def relabel(cluster: Cluster, name: str, app: str) -> None:
    await cluster.store.update(cluster.get(Pod, name).with_metadata(labels={"app": app}))
    await cluster.settled()


def found(cluster: Cluster, name: str = "www") -> tuple[str, ...]:
    assert cluster.state(DNSRecord, name).reason == "Ready"
    return cluster.get(DNSRecord, name).status.addresses


async def test_a_record_has_the_ready_pods_of_its_vpc_with_these_labels(cluster: Cluster):
    await cluster.apply(*NETWORK, vpc("shop"), subnet("b", "shop", "10.81.0.0/24"), record("www", WEB))
    assert found(cluster) == ()
    await cluster.apply(
        *(labelled("p10", "a", "10.80.0.10"), labelled("p8", "a", "10.80.0.8")),
        *(labelled("foreign", "b", "10.81.0.11"), labelled("db", "a", "10.80.0.12", app="db")),
    )
    assert found(cluster) == ()
    for name in ("p10", "p8", "foreign", "db"):
        await set_ready(cluster, name)
    assert found(cluster) == ("10.80.0.8", "10.80.0.10")
    await set_ready(cluster, "p8", "False")
    assert found(cluster) == ("10.80.0.10",)
    await relabel(cluster, "db", "web")
    assert found(cluster) == ("10.80.0.10", "10.80.0.12")
    await relabel(cluster, "p10", "old")
    assert found(cluster) == ("10.80.0.12",)
    await cluster.delete(Pod, "db")
    assert found(cluster) == ()


async def test_sources_of_all_kinds_in_one_record(cluster: Cluster):
    sources = (
        *("{ip: 192.0.2.1}", "{ip: 192.0.2.1}", "{vpcEndpoint: {name: e}}", WEB),
        "{networkInterface: {namespace: default, name: p.eth0}}",
    )
    await cluster.apply(*NETWORK, endpoint("e", "guest"), labelled("p", "a", "10.80.0.8"))
    await cluster.apply(record("www", ", ".join(sources)))
    assert found(cluster) == ("10.80.0.8", "192.0.2.1")  # the Pod is not ready, but its interface is
    await set_ready(cluster, "p")
    await cluster.apply(with_ip("web"))  # without backends, VpcEndpoint e is accepted, but not ready
    assert cluster.state(VpcEndpoint, "e").status == "False"
    assert found(cluster) == ("10.80.0.8", "10.80.255.2", "192.0.2.1")


async def test_a_record_has_at_most_100_addresses(cluster: Cluster):
    many = [f"{{ip: 192.0.2.{number}}}" for number in range(100)]
    await cluster.apply(*NETWORK, record("www", ", ".join(many)), labelled("p", "a", "10.80.0.8"))
    assert len(found(cluster)) == 100
    await set_ready(cluster, "p")
    await cluster.apply(record("www", ", ".join([WEB, *many[1:]])))
    assert len(found(cluster)) == 100
    await cluster.apply(labelled("q", "a", "10.80.0.10"))
    await set_ready(cluster, "q")
    state = cluster.state(DNSRecord, "www")
    assert (state.reason, cluster.get(DNSRecord, "www").status.addresses) == ("TooManyAddresses", ())
    assert (
        state.message == "at least 101 addresses, allowed 1..100: use several records, or select fewer Pods"
    )


async def test_when_the_older_one_is_deleted_the_other_takes_over(cluster: Cluster):
    cluster.admits = False
    await cluster.apply(*NETWORK, ours("DNSZone", "z2", "{vpc: guest, domain: internal}"))
    await cluster.apply(record("www", ONE_IP), record("www2", "{ip: 10.80.0.10}"))
    assert cluster.state(DNSRecord, "www2").reason == "DuplicateRecord"
    await cluster.delete(DNSRecord, "www")
    assert found(cluster, "www2") == ("10.80.0.10",)
    await cluster.delete(DNSRecord, "www2")
    await cluster.delete(DNSZone, "z")
    assert cluster.state(DNSZone, "z2").reason == "Ready"


async def test_an_endpoint_says_that_an_older_one_has_its_name(cluster: Cluster):
    def with_name(name: str) -> str:
        return endpoint(name, "guest").replace("vpc: guest", "vpc: guest, dnsNames: [db.internal]")

    cluster.admits = False
    await cluster.apply(GUEST, with_ip("web"), backends("web"), with_name("e"), with_name("f"))
    message = "db.internal resolves to the address of VpcEndpoint e, which is older"
    for type_ in ("AddressAllocated", "Ready"):
        assert cluster.state(VpcEndpoint, "e", type_).message == ""
        assert cluster.state(VpcEndpoint, "f", type_).message == message
    await cluster.delete(VpcEndpoint, "e")
    assert cluster.state(VpcEndpoint, "f").message == ""


async def test_an_interface_without_a_valid_address():
    """Only somebody who writes its status by hand can cause this."""
    interface = ours("NetworkInterface", "p", "{subnet: a, podRef: {name: p}}")
    status = "{address: 10.80.0.999, conditions: [{type: Ready, status: 'True', reason: x}]}"
    www = record("www", "{networkInterface: {namespace: default, name: p}}")
    objects = existing(subnet("a", "guest"), f"{interface}status: {status}\n", www)
    (made,) = objects.all(DNSRecord)
    with pytest.raises(
        UnusableRecord, match=r"NetworkInterface default/p is '10.80.0.999', which is not"
    ) as caught:
        await resolve_record(objects, made, "guest")
    assert caught.value.reason == "InvalidAddress"


@pytest.mark.parametrize(
    ("operator", "values", "selected"),
    [("In", ["a", "b"], "ab"), ("NotIn", ["a"], "bx"), ("Exists", [], "ab"), ("DoesNotExist", [], "x")],
)
def test_label_selectors_are_those_of_kubernetes(operator: str, values: list[str], selected: str):
    requirement = LabelRequirement.model_validate({"key": "track", "operator": operator, "values": values})
    selector = LabelSelector(match_labels={"app": "web"}, match_expressions=(requirement,))
    pods = {"a": {"track": "a"}, "b": {"track": "b"}, "x": {}}
    assert (
        "".join(name for name, labels in pods.items() if selector.matches({"app": "web"} | labels))
        == selected
    )
    assert not any(selector.matches(labels) for labels in pods.values())
