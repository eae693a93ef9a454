"""The BPF program's answers from the kernel cache, compared with those of a node without it."""

from collections import Counter
from dataclasses import replace
from ipaddress import IPv4Address

import dns.edns
import dns.flags
import dns.message
import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.packetplane.maps.dns_cache import LEASE_S
from juneau.services.built_in.dns import kernel_cache
from tests.services.dns.dns_changes import ITEMS, NAMES, RECORD, ZONE
from tests.services.dns.dns_cluster import ALPHA, BARE, BETA, SUFFIX, VIEW, pod, service
from tests.services.dns.kernel_cache_rig import (
    CLIENT,
    SERVER,
    TENANTS,
    UPSTREAM,
    datagram,
    ipv4,
    packet,
    running,
)

pytestmark = [pytest.mark.root, pytest.mark.interpreted]

WEB = f"web.default.{SUFFIX}"
THREE = replace(RECORD, addresses=tuple(IPv4Address(f"10.80.0.{n}") for n in (1, 2, 3)))


def with_settings(**settings):
    return replace(VIEW.vpcs["alpha"], settings={"dns": settings})


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with running(tmp_path_factory.mktemp("rig")) as rig:
        yield rig


@pytest.fixture
def rig(shared):
    shared.reset()
    return shared


def query(name, rtype="A", **options):
    return dns.message.make_query(name, rtype, id=0x1234, **options).to_wire()


def parsed(reply):
    return dns.message.from_wire(reply[28:], one_rr_per_rrset=True)


def ttls(reply):
    return [rrset.ttl for rrset in parsed(reply).answer]


def put(rig, *items):
    for item in items:
        rig.each_node(lambda node: node.put(item))  # noqa: B023


def observable(reply):
    """All bytes except the IP id and the checksums. Several records of local data come in a random order."""
    if reply is None:
        return None
    headers, message = reply[:4] + reply[6:10] + reply[12:26], reply[28:]
    flags, answers = int.from_bytes(message[2:4]), int.from_bytes(message[6:8])
    is_local = flags & dns.flags.AA or b"\x07cluster\x05local\0" in message  # also behind an outside alias
    if answers < 2 or not is_local:
        return headers, message
    records = [] if flags & dns.flags.TC else [*parsed(reply).answer, *parsed(reply).additional]
    return headers, message[:12], sorted(map(str, records))


@st.composite
def queries(draw):
    more = (
        f"{name}.{SUFFIX}" for name in ("hop.default", "outside.default", "_pg._tcp.db.default", "big.many")
    )
    names = st.sampled_from([*NAMES, *more]) | st.sampled_from([*UPSTREAM, "none.example."])
    name = draw(st.sampled_from([str, str.title]))(draw(names))
    cookie = {"options": [dns.edns.GenericOption(10, bytes(8))]}
    options = st.sampled_from([{}, {}, {"use_edns": 0}, {"want_dnssec": True}, {"flags": 0}, cookie])
    return query(name, draw(st.sampled_from(["A", "A", "A", "AAAA", "PTR", "SRV", "ANY"])), **draw(options))


SETTINGS = ({"queryLog": True}, {"upstreams": []}, {"cacheSeconds": 2}, {"enabled": False})
CHANGED = st.sampled_from([*ITEMS, THREE, *(with_settings(**each) for each in SETTINGS)])
STEPS = st.one_of(
    st.tuples(st.just("wait"), st.sampled_from([0.25, 1, 1, 1, 2.5, 6.25, 19, 89, 700])),
    st.tuples(st.sampled_from(["put", "put", "remove"]), CHANGED),
    st.tuples(st.just("flush"), st.none()),
)


@pytest.mark.slow
def test_a_client_cannot_tell(shared):
    hits = []

    @given(st.lists(queries(), min_size=2, max_size=5), st.lists(STEPS, min_size=3, max_size=10))
    def compare(messages, steps):
        shared.reset()
        put(shared, ZONE, THREE)
        for number, (step, value) in enumerate([("wait", 0), ("wait", 0), *steps]):
            if step == "wait":
                shared.advance(value)
            elif step == "flush":
                shared.each_node(lambda node: node.process.host.report.ask("dns", "flush"))
            else:
                shared.each_node(lambda node: getattr(node, step)(value))  # noqa: B023
            for tenant in TENANTS:
                for message in messages:
                    with_cache, without = shared.ask(packet(number.to_bytes(2) + message[2:]), tenant)
                    assert observable(with_cache) == observable(without)
        assert shared.on.forwarded == shared.off.forwarded
        hits.append(shared.hits)

    compare()
    assert sum(hits) > 10 * len(hits)


def test_malformed_queries_get_the_same_treatment(rig):
    @given(st.sampled_from([query(WEB), query(WEB, use_edns=0)]), st.data())
    def compare(message, data):
        rig.advance(1)
        rig.ask(packet(message))
        at, removed = data.draw(st.integers(0, len(message))), data.draw(st.sampled_from([0, 1, 2, 99]))
        broken = packet(message[:at] + data.draw(st.binary(max_size=3)) + message[at + removed :])
        for _ in range(3):
            with_cache, without = rig.ask(broken)
            assert observable(with_cache) == observable(without)

    put(rig, with_settings(upstreams=[]))
    compare()


UNUSUAL = {
    "trailing zero": packet(query(WEB) + b"\0"),
    "UDP checksum": ipv4(CLIENT, SERVER, datagram(query(WEB), check=1)),
    "UDP length": ipv4(CLIENT, SERVER, datagram(query(WEB), length=30, check=0)),
    "source port 0": ipv4(CLIENT, SERVER, datagram(query(WEB), port=0)),
    "IP checksum": packet(query(WEB))[:10] + b"\0\1" + packet(query(WEB))[12:],
    "IP length": ipv4(CLIENT, SERVER, datagram(query(WEB)), total=50),
    "fragment": ipv4(CLIENT, SERVER, datagram(query(WEB)), fragment=0x2000),
    "TCP": ipv4(CLIENT, SERVER, datagram(query(WEB), check=0), proto=6),
    "spoofed": ipv4("10.80.0.11", SERVER, datagram(query(WEB), check=0)),
}


@pytest.mark.parametrize("fault", UNUSUAL)
def test_unusual_packets_are_not_answered_from_the_cache(rig, fault):
    rig.ask(packet(query(WEB)))
    assert rig.from_bpf(ipv4(CLIENT, SERVER, datagram(query(WEB), check=0), fragment=0x4000))
    assert rig.from_bpf(UNUSUAL[fault]) is None


def test_addresses_come_in_each_order_equally_often(rig):
    put(rig, ZONE, THREE)
    asked = packet(query("db.corp.internal."))
    _, without = rig.ask(asked)
    orders = Counter(rig.from_bpf(asked) for _ in range(3000))
    assert [*map(observable, orders)] == [observable(without)] * 6
    assert min(orders.values()) > 350  # 7 standard deviations below the mean


def test_ttls_count_down_and_popular_names_are_still_prefetched(rig):
    asked = packet(query("long.example."))
    for age in range(91):
        assert ttls(rig.ask(asked)[0]) == [600 - age, 100 - age]
        rig.advance(1)
    assert rig.hits == 86
    assert ttls(rig.ask(asked)[0]) == [509, 9]
    rig.advance(1)
    assert ttls(rig.ask(asked)[0]) == [599, 99]


def test_a_change_invalidates_only_the_vpcs_that_it_concerns(rig):
    asked = packet(query(WEB))
    for tenant in TENANTS:
        rig.ask(asked, tenant)
    put(rig, ZONE)
    assert [tenant for tenant in TENANTS if rig.from_bpf(asked, tenant)] == [BETA, BARE]


@pytest.mark.parametrize(
    ("item", "invalidated"),
    [
        (pod("alpha", "new", "10.80.0.77"), "10-80-0-77.default.pod.cluster.local."),
        (service("alpha", "new", "10.96.0.77"), f"new.default.{SUFFIX}"),
        (replace(VIEW.slices["default", "db-1"], addresses=()), f"db.default.{SUFFIX}"),
        (RECORD, "db.corp.internal."),
    ],
)
def test_frequent_changes_leave_other_names_and_their_search_list_cached(rig, item, invalidated):
    put(rig, ZONE)
    kept = [
        WEB,
        *(f"long.example.{domain}" for domain in (f"default.{SUFFIX}", SUFFIX, "cluster.local.", "")),
    ]
    for name in [*kept, invalidated] * 2:
        rig.ask(packet(query(name)))
    assert rig.from_bpf(packet(query(invalidated)))
    put(rig, item)
    assert [name for name in [*kept, invalidated] if rig.from_bpf(packet(query(name)))] == kept


def test_reused_ids_find_nothing(rig):
    asked, vpc, subnet = packet(query(WEB)), VIEW.vpcs["alpha"], VIEW.subnets["alpha-net"]
    assert parsed(rig.ask(asked)[0]).answer
    rig.each_node(lambda node: node.remove(subnet))
    rig.each_node(lambda node: node.remove(vpc))
    put(rig, replace(vpc, name="next"), replace(subnet, name="next", vpc="next"))
    assert rig.from_bpf(asked) is None
    rig.ask(asked)
    assert not parsed(rig.from_bpf(asked)).answer


def test_a_reply_that_arrives_after_a_change_is_not_stored(rig):
    def slow(lookup):
        rig.on.node.process.view.put(ZONE)
        rig.on.node.process.view.put(RECORD)
        rig.on.node.process.host.view_changed([VIEW.vpcs["alpha"]])
        rig.on._try_next(lookup)

    rig.on.service._resolver.forwarder._try_next = slow
    asked = packet(query("db.corp.internal."))
    assert not parsed(rig.ask(asked)[0]).answer
    assert str(parsed(rig.from_bpf(asked)).answer[0][0]) == "10.80.0.10"


def test_a_query_log_sees_every_query(rig):
    rig.ask(packet(query(WEB)))
    put(rig, with_settings(queryLog=True))
    before = len(rig.on.service._resolver.log.after(0))
    for _ in range(5):
        rig.ask(packet(query(WEB)))
    assert len(rig.on.service._resolver.log.after(0)) == before + 5


def test_hits_count_in_the_same_metrics(rig):
    def counted(side):
        found = Counter(side.service.events_of(ALPHA))
        for family in side.service._resolver._statistics.families(side.node.view):
            found.update({(family.name, key): getattr(n, "count", n) for key, n in family.values.items()})
        return found

    list(rig.cache.report_hits())
    before = [counted(side) for side in rig.sides]
    for item in (ZONE, RECORD):
        for name in (WEB, f"none.{SUFFIX}", "long.example.") * 5:
            rig.ask(packet(query(name)))
        put(rig, item)
    list(rig.cache.report_hits())
    with_cache, without = (counted(side) - earlier for side, earlier in zip(rig.sides, before, strict=True))
    assert with_cache.pop("dns.kernel_cache.hits") == rig.hits == 23
    assert with_cache == without


def test_expired_replies_are_served_only_while_the_service_is_down(rig):
    put(rig, ZONE, RECORD)
    external, local = packet(query("long.example.")), packet(query("db.corp.internal."))
    rig.ask(external)
    rig.ask(local)
    rig.advance(150)
    assert rig.from_bpf(external) is None
    assert ttls(rig.from_bpf(local)) == [60]
    rig.cache.set_bypass(True)  # a capture ends with the process
    assert rig.from_bpf(local) is None
    stopped = rig.now
    for seconds, expected in (
        (LEASE_S, [[30, 30], [30]]),
        (249, [[30, 30], [30]]),
        (250, [None, [30]]),  # five minutes after its expiry
        (299, [None, [30]]),
        (300, [None, None]),
    ):
        rig.now = stopped + seconds
        assert [reply and ttls(reply) for reply in map(rig.from_bpf, (external, local))] == expected


def test_stale_seconds_of_the_vpc_apply_while_the_service_is_down(rig):
    put(rig, with_settings(staleSeconds=0))
    asked = packet(query("long.example."))
    rig.ask(asked)
    rig.now += 99
    assert ttls(rig.from_bpf(asked)) == [30, 1]
    rig.now += 1
    assert rig.from_bpf(asked) is None


@pytest.mark.parametrize(
    ("uses", "stored"), [(1, kernel_cache.STORED_AT_FIRST_USE), (2, kernel_cache.STORED)]
)
def test_a_flood_stores_few_names_and_uses_no_quota_of_others(rig, uses, stored):
    flood = [packet(query(f"n{n}.{SUFFIX}")) for n in range(kernel_cache.STORED + 100)]
    for asked in flood:
        for _ in range(uses):
            rig.ask(asked)
    assert sum(rig.from_bpf(asked) is not None for asked in flood) == stored
    assert rig.on.service._admission.throttled == {ALPHA.vpc_id}
    rig.ask(packet(query(WEB)), BETA)
    assert rig.from_bpf(packet(query(WEB)), BETA)
