"""Admission: the cases of `admission_cases.py`, the order of manifests, and overlapping addresses."""

from __future__ import annotations

import re
import sys
from ipaddress import IPv4Network
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.control import manifest_reader
from juneau.control.api import admission
from juneau.control.api.admission import Admission
from juneau.control.api.graph.cidr_index import CidrIndex, OwnedCidr
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.manifest_errors import ManifestError
from juneau.control.api.resources import (
    Key,
    NetworkInterface,
    Pod,
    Resource,
    Subnet,
    TransitGatewayAttachment,
    Vpc,
    VpcPeering,
    now,
)
from juneau.control.store.interface import Refused
from tests.control.admission_cases import (
    ATTACHED,
    BLUE,
    CALLS,
    CASES,
    GREEN,
    HUB,
    PEERED,
    POOL,
    A,
    Case,
    annotated,
    attachment,
    pool,
    settings,
    table,
)
from tests.control.admission_kit import INSTALLATION, existing, parse, refusal
from tests.control.cluster import Cluster
from tests.manifests.manifest_text import endpoint, ours, pod, service, subnet, vpc


def test_settings_that_were_valid_in_an_earlier_version_of_the_service_do_not_prevent_other_changes():
    old = vpc("blue", settings("old: 1"))
    assert not refusal(existing(old), old.replace("spec: {", "spec: {service: {consume: true}, "))
    assert "greet.old: unknown" in refusal(existing(old), vpc("blue", settings("old: 2")))


@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_a_rule_refuses_one_change_and_allows_a_similar_one(case: Case):
    """An object other than a Pod may come before one that it needs. Then it gets a warning instead."""
    objects, (new,) = existing(*case.given), parse(case.refused)
    if new.namespaced:  # its author may be a tenant, and this namespace has no Vpc of its own
        case = case._replace(why=re.sub(r", or name another: [^)]*", "", case.why))
    if "there is no" in case.why and not isinstance(new, Pod):
        warning = case.why.replace(" (create it first", ", so it waits (create it")
        found = []
        Admission(INSTALLATION)(objects, new, objects.at(new.key), found)
        assert (refusal(objects, case.refused), [f"{new}: {each}" for each in found]) == ("", [warning])
    else:
        assert refusal(objects, case.refused) == case.why
    assert refusal(existing(*case.given), case.allowed) == ""


@pytest.mark.parametrize("case", CASES.values(), ids=CASES.keys())
def test_a_mistake_in_manifests_is_one_problem(case: Case):
    found = manifest_reader.parse(case.refused, "f.yaml")
    with pytest.raises(ManifestError) as caught:
        admission.check(found, INSTALLATION, existing(*case.given))
    assert str(caught.value) == f"f.yaml:1: {case.why}"
    admission.check(manifest_reader.parse(case.allowed), INSTALLATION, existing(*case.given))


def test_a_misspelt_annotation_from_before_does_not_stop_other_changes():
    before = annotated(service("web"), "vcp: blue")
    assert refusal(existing(before), annotated(before, 'shared-service: "true"')) == ""
    assert "unknown (did you mean vpc?)" in refusal(existing(before), annotated(before, "vpcs: blue"))


def check(*documents: str) -> list[str]:
    try:
        admission.check(manifest_reader.parse("---\n".join(documents), "f"), INSTALLATION, existing())
    except ManifestError as error:
        return [str(problem) for problem in error.problems]
    return []


def test_manifests_in_any_order_may_refer_to_each_other():
    assert not check(
        *(
            attachment("x", "blue"),
            attachment("y", "green"),
            HUB,
            pod("p", "a", "10.80.0.10"),
            service("web", vpc="blue"),
        ),
        *(
            endpoint("nginx", "blue"),
            subnet("a", "blue", more=", routeTable: extra"),
            table("extra", "blue"),
            POOL,
            GREEN,
        ),
    )


def test_a_missing_object_is_one_problem_however_many_need_it():
    found = check(
        subnet("a", "bleu"), subnet("b", "bleu", "10.81.0.0/24"), endpoint("e", "bleu"), pod("p", "a")
    )
    assert found == [
        "f:1: Subnet a: spec.vpc: there is no Vpc bleu (create it first, or name another: default)"
    ]


def test_a_refused_object_causes_no_further_problems():
    found = check(BLUE, subnet("a", "blue", "10.0.0.0/8"), subnet("b", "blue"), pod("p", "a"), pod("q", "b"))
    assert [line.split(": prefix")[0] for line in found] == ["f:6: Subnet a: spec.cidr 10.0.0.0/8"]


def test_a_refused_pool_does_not_hide_services_from_others():
    found = check(vpc("blue", pool("10.96.0.0/24")), vpc("green", CALLS), PEERED)
    assert len(found) == 1
    assert "endpoint pool 10.96.0.0/24 overlaps the Service CIDR" in found[0]


def test_problems_come_in_the_order_of_the_manifests():
    found = check(pod("p", "x"), subnet("a", "blue", "127.0.0.0/24"), BLUE, BLUE, endpoint("e", "blue"))
    assert [line.split(" ")[0] for line in found] == ["f:1:", "f:6:", "f:16:", "f:21:"]
    assert found[2] == "f:16: Vpc blue: already defined at f:11 (rename or remove one of the two)"


def test_vpcs_that_are_no_longer_connected_may_have_the_same_addresses():
    objects = existing(BLUE, GREEN, A, *ATTACHED)
    assert "overlaps Subnet a" in refusal(objects, subnet("b", "green"))
    objects.remove(Key("TransitGatewayAttachment", "blue"))
    assert refusal(objects, subnet("b", "green")) == ""


@pytest.mark.parametrize("kind", ["Vpc", "Subnet"])
def test_the_default_network_cannot_be_deleted(kind: str):
    objects = existing(BLUE)
    with pytest.raises(ValueError, match=f"{kind} default: it is the cluster network"):
        Admission(INSTALLATION)(objects, None, objects.at(Key(kind, "default")))
    assert Admission(INSTALLATION)(objects, None, objects.at(Key("Vpc", "blue"))) is None


def test_without_the_default_network_ordinary_pods_and_services_are_allowed():
    """Otherwise nothing could start while juneau is being installed."""
    assert refusal(Objects(), pod("p")) == refusal(Objects(), service("web")) == ""


def test_a_pod_may_take_the_address_of_one_that_is_being_deleted():
    leaving = pod("q", "a", "10.80.0.10").replace(
        "name: q,", f"name: q, deletionTimestamp: '{now().isoformat()}',"
    )
    assert refusal(existing(BLUE, A, leaving), pod("p", "a", "10.80.0.10")) == ""


async def test_a_pod_cannot_ask_for_the_address_of_a_running_one(cluster: Cluster):
    await cluster.apply(BLUE, A, pod("q", "a"))
    address = cluster.get(NetworkInterface, "q.eth0").status.address
    with pytest.raises(Refused, match=f"address {address}: taken by Pod default/q"):
        await cluster.write(pod("p", "a", address))
    await cluster.store.delete(Pod, "q", "default")
    await cluster.apply(pod("p", "a", address))
    assert cluster.get(NetworkInterface, "p.eth0").status.address == address


# Overlaps: correct, and as fast with many Subnets as with few.

ranges = st.builds(
    lambda name, vpc, bits, prefix: OwnedCidr(
        Key("Subnet", name), vpc, IPv4Network((0x0A50_0000 | bits << 8, prefix), strict=False)
    ),
    st.sampled_from("abcdefgh"),
    st.sampled_from(["blue", "green"]),
    st.integers(0, 7),
    st.integers(16, 32),
)
queries = st.builds(
    lambda bits, prefix: IPv4Network((0x0A50_0000 | bits << 8, prefix), strict=False),
    st.integers(0, 7),
    st.integers(12, 32),
)
tables = st.dictionaries(st.sampled_from(["blue", "green"]), st.frozensets(st.sampled_from("xy")))


@given(st.lists(ranges, max_size=10, unique=True), st.lists(ranges, max_size=5), queries, tables, tables)
def test_overlaps_are_the_same_as_if_every_pair_were_compared(
    added: list[OwnedCidr],
    removed: list[OwnedCidr],
    query: IPv4Network,
    before: dict[str, frozenset[str]],
    after: dict[str, frozenset[str]],
):
    found = CidrIndex()
    for vpc_name, names in before.items():
        found.set_transit_tables(vpc_name, frozenset(Key("Table", name) for name in names))
    for each in added:
        found.add(each)
    for vpc_name in ("blue", "green"):
        found.set_transit_tables(vpc_name, frozenset(Key("Table", name) for name in after.get(vpc_name, ())))
    for each in (*removed, *added[:3]):
        found.remove(each)
    left = {each for each in added[3:] if each not in removed}
    for vpc_name in ("blue", "green"):
        expected = {each for each in left if each.vpc == vpc_name and each.cidr.overlaps(query)}
        assert set(found.overlapping(Key("Vpc", vpc_name), query)) == expected
    for name in "xy":
        shared = {each for each in left if name in after.get(each.vpc, ()) and each.cidr.overlaps(query)}
        assert set(found.overlapping(Key("Table", name), query)) == shared


VPC_NAMES = ("blue", "green", "red")
CIDRS = ("10.80.0.0/24", "10.80.0.0/28", "10.80.0.64/26", "10.81.0.0/16", "10.81.7.0/24", "10.96.0.0/24")
some_vpc, some_cidr = st.sampled_from(VPC_NAMES), st.sampled_from(CIDRS)
some_tables = st.lists(st.sampled_from(["hub", "s", "t"]), unique=True).map(", ".join)
changes = st.one_of(
    st.builds(
        lambda name, cidrs, more: vpc(name, pool(*cidrs, more=more) if cidrs else CALLS if more else "{}"),
        some_vpc,
        st.lists(some_cidr, max_size=2, unique=True),
        st.sampled_from(["", ", service: {consume: true}"]),
    ),
    st.builds(lambda vpc, cidr: subnet(f"{vpc}-{cidr.replace('/', '-')}", vpc, cidr), some_vpc, some_cidr),
    st.builds(
        lambda pair: ours("VpcPeering", "-".join(pair), f"{{vpcs: [{', '.join(pair)}]}}"),
        st.sampled_from(list(combinations(VPC_NAMES, 2))),
    ),
    st.builds(
        lambda vpc, one, more: attachment(vpc, vpc, more=f", association: {one}, propagations: [{more}]"),
        some_vpc,
        st.sampled_from(["hub", "s", "t"]),
        some_tables,
    ),
)


@given(st.lists(changes, max_size=12))
def test_a_change_is_refused_exactly_if_addresses_would_conflict(documents: list[str]):
    tables = (ours("TransitGatewayRouteTable", name, "{transitGateway: hub}") for name in ("hub", "s", "t"))
    accepted = {r.key: r for r in parse(*map(vpc, VPC_NAMES), HUB, *tables)}
    for document in documents:
        (new,) = parse(document)
        objects = Objects()
        for resource in accepted.values():
            objects.put(resource)
        why = refusal(objects, document)
        conflict = find_conflict([*(accepted | {new.key: new}).values()])
        assert bool(why) == bool(conflict), (why, conflict)
        if not why:
            accepted[new.key] = new


def find_conflict(resources: list[Resource]) -> str:
    """Compare every address range with every other one that packets of the same Vpc may reach."""
    places: dict[str, set[str]] = {}
    for each in resources:
        if isinstance(each, VpcPeering):
            for name in each.spec.vpcs:
                places.setdefault(name, set()).add(each.name)
        if isinstance(each, TransitGatewayAttachment):
            places.setdefault(each.spec.vpc, set()).update({each.association, *each.propagations})
    vpcs = [each for each in resources if isinstance(each, Vpc)]
    found = [(s.spec.vpc, s.spec.cidr, "subnet") for s in resources if isinstance(s, Subnet)]
    found += [
        (v.name, cidr, "pool") for v in vpcs if v.spec.endpoint_pool for cidr in v.spec.endpoint_pool.cidrs
    ]
    found += [(v.name, INSTALLATION.service_cidr, "services") for v in vpcs if v.spec.consume]
    for (one, cidr, kind), (other, second, second_kind) in combinations(found, 2):
        reachable = one == other or places.get(one, set()) & places.get(other, set())
        in_one_table = one == other or "subnet" in (kind, second_kind)
        if reachable and in_one_table and cidr.overlaps(second):
            return f"{one} {cidr} {kind}, {other} {second} {second_kind}"
    pools = (cidr for _, cidr, kind in found if kind == "pool")
    return next((f"{cidr} in services" for cidr in pools if cidr.overlaps(INSTALLATION.service_cidr)), "")


def one_vpc(count: int) -> list[str]:
    return [POOL, *(subnet(f"s{n}", "blue", f"10.{n >> 8}.{n & 255}.0/24") for n in range(count))]


def many_vpcs(count: int) -> list[str]:
    cidr = "10.80.0.0/24"
    return [d for n in range(count) for d in (vpc(f"v{n}"), subnet(f"s{n}", f"v{n}", cidr))]


def connected_vpcs(count: int) -> list[str]:
    found = [HUB]
    for n in range(count):
        found += [
            vpc(f"v{n}"),
            subnet(f"s{n}", f"v{n}", f"10.{n >> 8}.{n & 255}.0/24"),
            attachment(f"t{n}", f"v{n}"),
        ]
    return found


@pytest.mark.parametrize("documents", [one_vpc, many_vpcs, connected_vpcs])
def test_a_subnet_costs_the_same_beside_1000_others_as_beside_100(documents):  # type: ignore[no-untyped-def]
    assert calls(documents(1000)) <= calls(documents(100)) + 10


def calls(documents: list[str]) -> int:
    """Count the Python calls that checking one more Subnet takes."""
    objects = existing(*documents, vpc("last"), *([attachment("last", "last")] if HUB in documents else []))
    (new,) = parse(subnet("last", "blue" if POOL in documents else "last", "10.200.0.0/24"))
    count = 0

    def counted(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += 1

    sys.setprofile(counted)
    try:
        Admission(INSTALLATION)(objects, new, None)
        objects.put(new)
    finally:
        sys.setprofile(None)
    return count
