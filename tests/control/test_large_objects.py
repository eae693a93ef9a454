"""The work of admission and controllers is linear in the size of a tenant's objects."""

from __future__ import annotations

import asyncio
import json
from ipaddress import IPv4Network
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.control.api.admission import Admission, Denied, Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.deletion_protection import live_root_owner
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    DNSRecord,
    OwnerReference,
    Pod,
    Resource,
    RouteTable,
    Service,
    Subnet,
    TransitGatewayRouteTable,
)
from juneau.control.controllers import peering_and_transit
from juneau.control.controllers.base import ready
from juneau.control.controllers.routes import RouteTableController
from juneau.control.controllers.subnet import SubnetController
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.informer import Informer
from juneau.control.webhooks.review import Reviewer
from juneau.model.addressing import InstalledService
from juneau.model.tenant_trust import Tenancy
from juneau.services.built_in.dns.settings import DnsSettings
from juneau.services.built_in.proxy.settings import ProxySettings
from tests.control.cluster import Cluster, parse
from tests.control.long_lists import having, resource
from tests.manifests import large_objects
from tests.manifests.large_objects import WORST, Document, Place, ours
from tests.manifests.manifest_text import pod, subnet, vpc
from tests.timing.counted_calls import counted_calls

INSTALLED = (
    InstalledService("dns", 2, settings=DnsSettings),
    InstalledService("proxy", 9, settings=ProxySettings),
    InstalledService("hello", 10, pod_env={"http_proxy": "http://{address}:3128"}),
)
NETWORK = vpc("blue", "{service: {consume: true}}"), subnet("a", "blue")
HOME = "apiVersion: v1\nkind: Namespace\nmetadata: {name: large, labels: {juneau.loutres.me/subnet: a}}\n"
PER_OBJECT, PER_VALUE = 30_000, 60
"""Calls for each object, and for each value in its JSON: about twice as many as the most expensive needs."""


def values_in(part: Any) -> int:
    inner = part.values() if isinstance(part, dict) else part if isinstance(part, list) else ()
    return 1 + sum(map(values_in, inner))


@st.composite
def documents(draw: st.DrawFn, name: str) -> list[Document]:
    """Valid objects with up to a fifth of each limit, and with long lists in their metadata."""
    found = WORST[name](Place("blue", "a", "large", scale=draw(st.sampled_from([0.1, 0.2, 0.03]))))
    metadata, count = draw(st.sampled_from(found))["metadata"], st.sampled_from([500, 0, 50])
    for field in ("labels", "annotations"):
        metadata[field] = metadata.get(field, {}) | {f"example.com/k{n}": "v" for n in range(draw(count))}
    metadata["finalizers"] = [f"example.com/f{number}" for number in range(draw(count))]
    return found


async def work(found: list[Document]) -> tuple[int, int]:
    """Return the calls of the webhooks and those of the controllers, to create and change each object."""
    cluster = Cluster(INSTALLED)
    await cluster.start()
    await cluster.apply(*NETWORK, HOME, pod("web").replace("name: web,", "name: web, namespace: large,"))
    reviewer, reviews, reconciles = Reviewer(cluster.manager.informer, cluster.admit), 0, 0
    for document in found:
        changed = json.loads(json.dumps(document))
        changed["metadata"].setdefault("annotations", {})["example.com/changed"] = "yes"
        for new in (document, changed):
            old = cluster.objects.at(resource(new).key)
            request = {"uid": "7", "object": new, "oldObject": old and old.to_json()}
            with counted_calls() as calls:
                for mutates in (True, False):
                    answer = await reviewer.review({"apiVersion": "v1", "request": request}, mutates=mutates)
                    assert answer["response"]["allowed"], answer
            reviews += calls.total
            with counted_calls() as calls:
                if old is None or new is document:
                    await cluster.apply(resource(new))
                else:  # `apply` would replace a Pod
                    await cluster.store.update(old.with_metadata(annotations=new["metadata"]["annotations"]))
                    await cluster.settled()
            reconciles += calls.total
    assert await cluster.stop() is None
    return reviews, reconciles


@pytest.mark.parametrize("name", WORST)
@settings(max_examples=3)
@given(data=st.data())
def test_work_is_linear_in_the_size_of_the_objects(name: str, data: st.DataObject):
    found = data.draw(documents(name))
    size, calls = values_in(found), asyncio.run(work(found))
    assert max(calls) <= PER_OBJECT * len(found) + PER_VALUE * size


async def test_the_worst_objects_are_admitted_and_served(cluster: Cluster):
    assert await cluster.stop() is None
    cluster.installation = Installation(INSTALLED)
    cluster._admission = Admission(cluster.installation)
    await cluster.start()
    await cluster.apply(*NETWORK, HOME)
    place = Place("blue", "a", "large")
    found = {json.dumps(each): each for make in WORST.values() for each in make(place)}
    for each in found.values():
        if each["kind"] == "Service" and each["metadata"]["name"] == "large":
            each["spec"]["clusterIP"] = "10.96.0.77"  # the embedded store assigns none
    written = [resource(each) for each in found.values()]
    await cluster.store.create(written[0])  # the Pod is too large for the annotation that `apply` adds
    await cluster.apply(*written[1:])
    for each in written:
        conditions = getattr(getattr(cluster.objects.at(each.key), "status", None), "conditions", ())
        problems = [
            c.reason for c in conditions if c.status == "False" and c.type.endswith(("Ready", "Limits"))
        ]
        assert problems == [], each.key


# Products of an object and others


def admit(
    objects: Objects, new: Document | Resource, installation: Installation | None = None
) -> tuple[int, str]:
    """Return the calls, and the refusal or the warnings."""
    given = resource(new) if isinstance(new, dict) else new
    said: list[Refusal] = []
    with counted_calls() as calls:
        try:
            Admission(installation or Installation(INSTALLED))(objects, given, objects.at(given.key), said)
        except Denied as error:
            said.append(Refusal(str(error)))
    return calls.total, "; ".join(map(str, said))


def subnets(count: int, vpc: str = "blue", **spec: Any) -> list[Document]:
    cidrs = IPv4Network("10.128.0.0/12").subnets(new_prefix=24)
    return [ours("Subnet", f"{vpc}{n}", vpc=vpc, cidr=str(next(cidrs)), **spec) for n in range(count)]


def test_the_settings_of_a_vpc_are_parsed_once_for_all_its_subnets():
    place = Place("blue", "a", scale=0.2)
    own = {"dns": {"queryLog": True}, "proxy": large_objects.settings(place)["proxy"]}

    def calls(count: int) -> int:
        objects = having(ours("Vpc", "blue"), *subnets(count, virtualServices=own))
        found, said = admit(objects, large_objects.vpc(place)[0])
        assert not said
        return found

    assert calls(110) - calls(10) < 100 * 200


def test_a_pod_costs_the_same_beside_many_subnets_and_names_none_of_another_tenant():
    spec = "{dnsPolicy: None, dnsConfig: {nameservers: [10.128.3.2]}, containers: [%s]}"
    container = "{name: c, env: [{name: http_proxy, value: 'http://192.0.2.1:3128'}]}"
    (new,) = parse(pod("p", "a", spec=spec % container).replace("name: p,", "name: p, namespace: large,"))

    def review(count: int, strict: bool) -> tuple[int, str]:
        objects = having(ours("Vpc", "green"), *subnets(count, "green"))
        for each in (each for text in (*NETWORK, HOME) for each in parse(text)):
            objects.put(each)
        return admit(objects, new, Installation(INSTALLED, tenancy=Tenancy(strict)))

    for strict in (False, True):
        assert "10.128.3.2 answers only in another Subnet" in review(10, strict)[1]
    assert review(500, False)[0] <= review(10, False)[0]


def test_only_the_first_problems_are_computed():
    def review(count: int) -> tuple[int, str]:
        notes = {f"juneau.loutres.me/sub{number}": "" for number in range(count)}
        return admit(Objects(), Pod.model_validate({"metadata": {"name": "p", "annotations": notes}}))

    calls, said = review(5_000)
    assert said.count("unknown") == 20
    assert said.endswith("further problems are not listed")
    assert calls <= review(21)[0]


def test_containers_with_one_name_are_compared_once_with_the_running_one():
    """A mutating webhook gets objects that the API server has not validated yet."""

    def calls(count: int) -> int:
        objects = having(*(each.to_json() for text in NETWORK for each in parse(text)))
        old = large_objects.pod(Place("blue", "a", scale=0.1))[0]
        objects.put(resource(old))
        return admit(objects, old | {"spec": {"containers": [{"name": "main"}] * count}})[0]

    assert calls(101) - calls(1) < 100 * 200


@pytest.mark.timeout(60)
def test_a_cycle_of_owners_ends():
    """A user with the role edit can write one. It would keep the webhooks busy for ever."""
    own = OwnerReference(api_version="v1", kind="Pod", name="p", uid="7", controller=True)
    objects, found = Objects(), parse(pod("p"))[0].with_metadata(uid="7", owner_references=(own,))
    objects.put(found)
    assert live_root_owner(objects, found) is found


def test_attaching_a_vpc_costs_few_calls_for_each_route():
    objects, tables = having(*subnets(100)), [f"t{number}" for number in range(20)]
    new = resource(
        ours("TransitGatewayAttachment", "a", vpc="blue", transitGateway="t0", propagations=tables)
    )
    with counted_calls() as calls:
        objects.put(new)
    assert calls.total < 100 * 20 * 10


def controller(kind: Any, *found: Document) -> Any:
    informer = Informer(EmbeddedStore(), [], lambda old, new: None)
    for each in found:
        informer.objects.put(resource(each))
    return kind(EmbeddedStore(), informer, Installation())


@pytest.mark.parametrize("via", [{"vpcPeering": "link"}, {"transitGateway": "hub"}], ids=str)
async def test_a_route_costs_the_same_however_many_subnets_are_on_the_other_side(via: dict[str, str]):
    is_ready = {"status": {"conditions": [ready(True, "Ready").model_dump()]}}
    others = [each | {"status": {"vni": 7}} for each in subnets(500, "green")]
    learnt = [
        {"dst": s["spec"]["cidr"], "vpc": "green", "origin": "propagated", "state": "Active"} for s in others
    ]
    found = controller(
        RouteTableController,
        *others,
        ours("VpcPeering", "link", vpcs=["blue", "green"]) | is_ready,
        ours("TransitGatewayAttachment", "a", vpc="blue", transitGateway="hub") | is_ready,
        ours("TransitGatewayRouteTable", "hub", transitGateway="hub") | {"status": {"routes": learnt}},
    )

    async def calls(count: int) -> int:
        targets = [*(each["dst"] for each in learnt[-count:]), "10.127.0.0/16", "10.144.0.0/16"]
        routes = [{"dst": each, "via": {"type": next(iter(via)), **via}} for each in targets]
        table = resource(ours("RouteTable", "blue", vpc="blue", routes=routes))
        with counted_calls() as counted:
            resolved = await found._resolve_routes(table, resource(ours("Vpc", "blue")))
        assert [each.state for each in resolved] == ["Active"] * count + ["Blackhole"] * 2
        return counted.total

    assert await calls(101) - await calls(1) < 100 * 300


def test_waiting_objects_do_not_slow_down_other_changes():
    def calls(count: int) -> int:
        found = controller(SubnetController)
        waiting = [resource(each) for each in subnets(count)]
        for each in waiting:
            found.refusal_condition(each, "Overlapping", [Refusal("", because=(waiting[0].key,))])
        other = resource(ours("Vpc", "green")).key
        with counted_calls() as counted:
            assert found.take_unblocked_keys(other) == []
        assert found.take_unblocked_keys(waiting[1].key) == [waiting[1].key]
        assert found.take_unblocked_keys(waiting[0].key) == [
            waiting[0].key,
            *(each.key for each in waiting[2:]),
        ]
        assert found.take_unblocked_keys(waiting[0].key) == []
        return counted.total

    assert calls(200) == calls(3)


def test_a_change_of_a_pod_evaluates_few_selectors():
    def record(number: int, selector: Document) -> Document:
        source = {"podSelector": {"namespace": "default", "selector": selector}}
        return ours("DNSRecord", f"r{number}", zone="z", name=f"r{number}", sources=[source] * 10)

    changed = parse(pod("p"))[0].with_metadata(labels={"app": "a7"})
    assert isinstance(changed, Pod)
    by_label = having(*(record(number, {"matchLabels": {"app": f"a{number}"}}) for number in range(200)))
    term = {"key": "app", "operator": "DoesNotExist"}
    by_expression = having(*(record(number, {"matchExpressions": [term]}) for number in range(200)))
    with counted_calls() as calls:
        found = list(by_label.selecting(changed)), list(by_expression.selecting(changed))
    assert found == ([by_label.get(DNSRecord, "r7")], by_expression.all(DNSRecord))
    assert calls.total < 200 * 5


# What does not fit into a status


async def test_a_full_transit_table_cuts_only_the_largest_vpc(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(peering_and_transit, "MAX_RESOLVED_ROUTES", 5)
    cluster = Cluster()
    await cluster.start()
    await cluster.apply(
        vpc("blue"), vpc("green"), subnet("g", "green"), resource(ours("TransitGateway", "hub"))
    )
    links = [
        ours("TransitGatewayAttachment", name, vpc=name, transitGateway="hub") for name in ("blue", "green")
    ]
    await cluster.apply(*map(resource, (*subnets(5), *links)))
    assert [each.vpc for each in cluster.get(TransitGatewayRouteTable, "hub").status.routes] == [
        *["blue"] * 4,
        "green",
    ]
    assert cluster.state(TransitGatewayRouteTable, "hub", "WithinLimits").message.startswith(
        "6 routes, allowed 5;"
    )
    await cluster.delete(Subnet, "blue0")
    assert cluster.get(TransitGatewayRouteTable, "hub").status.condition("WithinLimits") is None
    assert await cluster.stop() is None


async def test_a_message_that_lists_long_names_or_many_ports_is_shortened(cluster: Cluster):
    name, ports = (
        ".".join(["n" * 62] * 4),
        [{"name": f"p{n}", "port": 10_000 + n, "protocol": "SCTP"} for n in range(200)],
    )
    found = large_objects.service(Place("blue", "a"), type="NodePort", ports=ports)[0]
    route = {"dst": "10.1.0.0/24", "via": {"type": "vpcPeering", "vpcPeering": name}}
    await cluster.apply(
        vpc("blue", "{service: {provider: {natSourceSubnet: a, nodePorts: true}}}"),
        subnet("a", "blue"),
        resource(found),
        resource(ours("VpcPeering", name, vpcs=[f"{name}a", f"{name}b"])),
        resource(ours("RouteTable", "long", vpc=f"{name}c", routes=[route])),
        vpc(f"{name}c"),
    )
    (state,) = cluster.get(Service, "large").status.conditions
    assert len(state.message) <= 1024
    assert state.message.endswith("only TCP and UDP are supported")
    assert cluster.get(RouteTable, "long").status.routes[0].message.endswith(": name another")
