"""Each list that a tenant can write has a limit or linear cost. Only creation and growth are refused."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from juneau.control.api.admission import Admission, Denied, size_limits
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import USER_KINDS, EndpointSlice, Resource, Service, Vpc
from juneau.control.store.interface import Refused
from juneau.model.list_limits import LIMITS, QUOTAS, ROUTES_PER_VPC, TRANSIT_ROUTES_PER_VPC, Limit
from juneau.worker.load import own_services
from tests.control.cluster import Cluster
from tests.control.long_lists import NAMESPACE, having, resource, with_list
from tests.manifests import large_objects
from tests.manifests.large_objects import Document, Place, ours
from tests.manifests.manifest_text import subnet, vpc

SETTINGS = {service.name: service.settings_class for service in own_services()}

_CONTAINER = (
    "command",
    "args",
    "env[].valueFrom",
    "lifecycle",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
)
_SELECTORS = [
    "spec.egress[].to[].nodes",
    *(
        f"spec.{place}.{selector}"
        for place in ("subject", "ingress[].from[]", "egress[].to[]")
        for selector in ("namespaces", "pods.namespaceSelector", "pods.podSelector")
    ),
]
LINEAR = {
    "*": ("metadata.labels", "metadata.annotations", "metadata.finalizers", "metadata.ownerReferences"),
    "Pod": (
        *(f"spec.{each}[].{field}" for each in ("containers", "initContainers") for field in _CONTAINER),
        "spec.volumes[].emptyDir",
        "spec.dnsConfig.nameservers",
        "spec.dnsConfig.searches",
        "spec.schedulingGates",
        "status.conditions",
    ),
    "Service": ("spec.selector", "spec.externalIPs", "status.conditions", "status.loadBalancer.ingress"),
    "NetworkPolicy": ("spec.policyTypes",),
    # Only operators write these. Nodes bound the rules and prefixes.
    "ClusterNetworkPolicy": (
        *(
            f"{each}.match{field}"
            for each in _SELECTORS
            for field in ("Labels", "Expressions", "Expressions[].values")
        ),
        *(f"spec.ingress{field}" for field in ("", "[].from", "[].protocols")),
        *(
            f"spec.egress{field}"
            for field in ("", "[].to", "[].protocols", "[].to[].networks", "[].to[].domainNames")
        ),
    ),
    # No webhook sees these. Nodes bound ports times addresses.
    "EndpointSlice": (
        "ports",
        "endpoints",
        "endpoints[].addresses",
        "endpoints[].hints.forNodes",
        "endpoints[].hints.forZones",
    ),
}
"""Lists and maps without a limit. Add one only if no code costs more than its length."""


def unbounded(schema: dict[str, Any], path: str, definitions: dict[str, Any]) -> Iterator[str]:
    """Yield the paths of the lists and maps for which the schema has no maximum."""
    if "$ref" in schema:
        yield from unbounded(definitions[schema["$ref"].rpartition("/")[2]], path, definitions)
    for each in schema.get("anyOf", ()):
        yield from unbounded(each, path, definitions)
    for name, each in schema.get("properties", {}).items():
        yield from unbounded(each, f"{path}.{name}".removeprefix("."), definitions)
    if schema.get("type") == "array":
        yield from () if "maxItems" in schema else [path]
        yield from unbounded(schema.get("items", {}), f"{path}[]", definitions)
    elif schema.get("type") == "object" and "properties" not in schema:
        yield from () if "maxProperties" in schema else [path]
        if isinstance(values := schema.get("additionalProperties"), dict):
            yield from unbounded(values, f"{path}.**", definitions)


@pytest.mark.parametrize("kind", [*USER_KINDS, EndpointSlice], ids=lambda kind: kind.__name__)
def test_every_list_and_map_has_a_limit_or_is_declared_linear(kind: type[Resource]):
    models = {"": kind}
    if kind.__name__ in ("Vpc", "Subnet"):
        models |= {f"spec.virtualServices.{name}": model for name, model in SETTINGS.items()}
    schemas = {path: model.model_json_schema() for path, model in models.items()}
    found = {
        each for path, schema in schemas.items() for each in unbounded(schema, path, schema.get("$defs", {}))
    }
    limited = {field for limit in LIMITS if kind.__name__ in limit.kinds for field in limit.fields}
    linear = {*LINEAR["*"], *LINEAR.get(kind.__name__, ())}
    assert found - limited - linear == set(), "add these to model/list_limits.py, or to LINEAR"
    assert linear - found == set(), "these are gone"


# One object


def refusal(new: Document, old: Document | None = None) -> str:
    return "; ".join(map(str, size_limits.check_growth(having(NAMESPACE), new, old)))


@pytest.mark.parametrize("limit", LIMITS, ids=lambda limit: f"{limit.kinds[0]} {limit.fields[0]}")
def test_only_creation_and_growth_above_a_limit_are_refused(limit: Limit, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(size_limits, "_LIMITS_OF", {kind: [limit] for kind in limit.kinds})
    for kind, field in ((kind, field) for kind in limit.kinds for field in limit.fields):
        lists = (with_list(kind, field, limit.most + more) for more in range(3))
        full, above, far_above = (annotated(each, subnet="a", vpc="blue") for each in lists)
        expected = (
            f"{field.removesuffix('.**')}: {limit.most + 1} entries, allowed {limit.most} ({limit.hint})"
        )
        assert refusal(above) == refusal(above, full) == expected
        assert refusal(full) == refusal(above, above) == refusal(above, far_above) == ""


@pytest.mark.parametrize("name", large_objects.WORST)
def test_a_resource_counts_like_its_json(name: str):
    for document in large_objects.WORST[name](Place("blue", "a", scale=0.02)):
        for limit in (each for each in LIMITS if document["kind"] in each.kinds):
            assert size_limits.count_entries(limit, resource(document)) == size_limits.count_entries(
                limit, document
            )


@pytest.mark.parametrize(
    "nonsense", [None, 7, "text", [None, 7, [[]]], {"containers": 7, "ingress": {"a": 1}}]
)
def test_json_of_any_shape_can_be_counted(nonsense: Any):
    for kind in {kind for limit in LIMITS for kind in limit.kinds}:
        assert not refusal(
            {"kind": kind, "metadata": NAMESPACE["metadata"] | {"namespace": "shop"}, "spec": nonsense}
        )
        assert not refusal({"kind": kind, "metadata": nonsense, "spec": nonsense})


def annotated(document: Document, **annotations: str) -> Document:
    notes = {f"juneau.loutres.me/{key.replace('_', '-')}": value for key, value in annotations.items()}
    notes |= document["metadata"].get("annotations", {})
    return document | {"metadata": document["metadata"] | {"annotations": notes}}


def test_objects_of_the_cluster_network_have_no_limits():
    service = with_list("Service", "spec.ports", 2_001, "plain")
    pod = with_list("Pod", "spec.containers", 251, "plain")
    assert not refusal(service)
    assert not refusal(pod)
    assert not refusal(with_list("NetworkPolicy", "spec.ingress", 5_001, "plain"))
    assert not refusal(annotated(with_list("Service", "spec.ports", 2_001), vpc="default"))
    assert not refusal(annotated(pod | {"spec": pod["spec"] | {"hostNetwork": True}}, subnet="a"))
    assert refusal(annotated(pod, subnet="a"))
    assert refusal(annotated(service, vpc="blue"), service), "it would enter a Vpc"
    assert refusal(annotated(service, shared_service="true"), service), "Vpcs would call it"
    assert not refusal(annotated(service, vpc="green"), annotated(service, vpc="blue"))


def test_the_refusal_comes_before_all_other_rules():
    new = resource(annotated(with_list("Service", "spec.ports", 5_000), vpc="blue", unknown="x"))
    with pytest.raises(Denied) as refused:
        Admission(Installation())(Objects(), new, None)
    hint = "use a headless Service without ports, or several Services"
    assert str(refused.value) == f"Service shop/large: spec.ports: 5000 entries, allowed 2000 ({hint})"


async def test_a_stored_object_above_a_limit_stays_editable(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
):
    def service(ports: int, **labels: str) -> Resource:
        found = annotated(with_list("Service", "spec.ports", 0, "default"), vpc="blue")
        found["metadata"]["labels"] = labels
        return resource(found | {"spec": {"ports": [{"name": f"p{n}", "port": n + 1} for n in range(ports)]}})

    def network(servers: int) -> Resource:
        dns = {"upstreams": [f"192.0.2.{number}" for number in range(1, servers + 1)]}
        return resource(ours("Vpc", "green", virtualServices={"dns": dns}))

    def conditions() -> list[str]:
        found = [
            *cluster.get(Service, "large").status.conditions,
            *cluster.get(Vpc, "green").status.conditions,
        ]
        return [each.message for each in found if each.type.endswith("WithinLimits")]

    await cluster.apply(vpc("blue", "{service: {consume: true}}"), subnet("a", "blue"))
    with pytest.raises(Refused, match=r"Service default/large: spec\.ports: 2001 entries, allowed 2000"):
        await cluster.write(service(2_001))
    with pytest.raises(
        Refused, match=r"Vpc green: spec\.virtualServices\.dns\.upstreams: 33 entries, allowed 32"
    ):
        await cluster.write(network(33))
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(size_limits, "check_growth", lambda *_: iter(()))
        cluster.admits = False
        await cluster.apply(service(2_002), network(34))
    cluster.admits = True
    await cluster.apply(service(2_001, app="rtp"))
    of_service, of_vpc = conditions()
    assert "2001 entries, allowed 2000; nodes serve it within the map quota of its Vpc" in of_service
    assert "34 entries, allowed 32; nodes use the first 32 servers" in of_vpc
    with pytest.raises(Refused, match="2002 entries"):
        await cluster.write(service(2_002))
    await cluster.delete(Vpc, "green")
    await cluster.apply(service(1), vpc("green"))
    assert conditions() == []


async def test_policies_have_limits_only_in_namespaces_of_a_vpc(cluster: Cluster):
    def policy(namespace: str, exceptions: int) -> Resource:
        found = with_list("NetworkPolicy", "spec.egress[].to[].ipBlock.except", exceptions, namespace)
        found["spec"]["egress"][0]["to"][0]["ipBlock"]["cidr"] = "10.0.0.0/8"
        return resource(found)

    home = resource(NAMESPACE | {"metadata": NAMESPACE["metadata"] | {"name": "with-policies"}})
    await cluster.apply(vpc("blue"), subnet("a", "blue"), home)
    await cluster.apply(policy("default", 1_001), policy("with-policies", 1_000))
    with pytest.raises(Refused, match=r"ipBlock\.except: 1001 entries, allowed 1000"):
        await cluster.write(policy("with-policies", 1_001))
    wide = policy("with-policies", 1).to_json() | {"spec": large_objects.large_policies.selectors(513, 1)}
    with pytest.raises(Refused, match="513 selectors"):
        await cluster.write(resource(wide))


# The objects of one Vpc


def quota(objects: Objects, new: Document) -> str:
    found = resource(new)
    return "; ".join(each.cause for each in size_limits.check_quotas(objects, found, objects.at(found.key)))


SPECS = {
    "DNSZone": lambda parent: {"vpc": parent, "domain": "a.internal"},
    "DNSRecord": lambda parent: {"zone": parent, "name": "www", "sources": [{"ip": "192.0.2.1"}]},
    "TransitGatewayAttachment": lambda parent: {"vpc": parent, "transitGateway": "hub"},
}


@pytest.mark.parametrize(("kind", "parent", "most"), QUOTAS)
def test_objects_have_a_quota_for_each_parent(kind: str, parent: str, most: int):
    objects, first = Objects(), resource(ours(kind, "first", **SPECS[kind]("blue")))
    for number in range(most - 1):
        objects.put(first.with_metadata(name=f"n{number}"))
    assert not quota(objects, first.to_json())
    objects.put(first)
    assert not quota(objects, first.to_json()), "it exists"
    assert not quota(objects, ours(kind, "next", **SPECS[kind]("green")))
    expected = f"{parent} blue would have {most + 1} {kind}s, allowed {most}"
    assert quota(objects, ours(kind, "next", **SPECS[kind]("blue"))) == expected


def subnets(count: int) -> list[Document]:
    return [ours("Subnet", f"s{n}", vpc="blue", cidr=f"10.{n >> 8}.{n & 255}.0/24") for n in range(count)]


def test_subnets_times_route_tables_have_a_limit():
    *old, new = subnets(257)
    tables = [ours("RouteTable", f"t{number}", vpc="blue") for number in range(ROUTES_PER_VPC // 256 + 1)]
    objects = having(*old, *tables[1:])
    assert (
        quota(objects, new)
        == "Vpc blue would have 257 Subnets in 256 RouteTables: 65792 routes, allowed 65536"
    )
    assert "256 Subnets in 257 RouteTables" in quota(objects, tables[0])
    assert quota(objects, old[0]) == quota(objects, tables[1]) == ""
    assert quota(objects, ours("RouteTable", "blue", vpc="blue")) == "", (
        "the controller creates the main table"
    )


def test_subnets_times_transit_tables_have_a_limit():
    def attachment(tables: int) -> Document:
        names = ["hub", *(f"t{number}" for number in range(tables - 1))]
        return ours("TransitGatewayAttachment", "a", vpc="blue", transitGateway="hub", propagations=names)

    *old, new = subnets(TRANSIT_ROUTES_PER_VPC // 32 + 1)
    objects = having(*old, attachment(32))
    assert "257 Subnets in 32 TransitGatewayRouteTables: 8224 routes, allowed 8192" in quota(objects, new)
    assert "256 Subnets in 33 TransitGatewayRouteTables" in quota(objects, attachment(33))
    assert quota(having(*old, attachment(34)), attachment(33)) == ""
