"""ClusterNetworkPolicy on single packets: Services, other Vpcs, domain names, updates and quotas."""

import time
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from itertools import product
from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from juneau.model.cluster import Machine, SliceAddress
from juneau.model.ids import DEFAULT_VPC_ID, ServiceSpec, TenantId, VirtualAddr
from juneau.model.name_grants import pattern_id
from juneau.model.netpol.cluster_policy import (
    ADMIN_RULES,
    POD_NAME_RULES,
    POD_NAMED_PORTS,
    ClusterPolicy,
    NamespaceLabels,
)
from juneau.node.features.cluster_network_policies import NodeLabels
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.node.features.network_policies import Peer
from juneau.node.features.node_ports import NodePortSpec, NodePortVpc, Port
from juneau.node.networking import node_port_rules
from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import abi
from juneau.packetplane.flows.denials import read_denials
from tests.manifests.cluster_policies import (
    ALL_PODS,
    ANYWHERE,
    KUBE_DNS,
    app,
    converted,
    egress,
    ingress,
    manifest,
    tcp,
)
from tests.packetplane.plane_harness import VIP_MAC, world
from tests.packetplane.plane_policies import (
    DENY_EGRESS,
    TCP,
    UDP,
    Flow,
    Policies,
    frame_to,
    reset,
    send,
    transport,
)
from tests.stand_ins import plane_objects as objects

pytestmark = pytest.mark.root

OWN, PROVIDER, PEER, DEFAULT = TenantId(7, 70), TenantId(8, 80), TenantId(9, 90), TenantId(DEFAULT_VPC_ID, 1)
TO_PROVIDER, TO_ORDINARY, TO_NODE, ENDPOINT = "10.96.0.1", "10.96.0.2", "10.96.0.3", "10.80.255.2"
TO_UNNAMED_POD, TO_OUTSIDE = "10.96.0.4", "10.96.0.5"
DNS, NODE, OUTSIDE = "10.80.0.2", "192.0.2.10", "203.0.113.7"
SYSTEM, SHOP = ({"matchLabels": {"team": team}} for team in ("system", "shop"))
NAMES = {"domainNames": ["Example.COM."]}
CLOSED = egress("Deny", ANYWHERE)
OPEN = egress("Accept", ANYWHERE)
HTTP, SCTP = [{"destinationNamedPort": "http"}], [{"sctp": {"destinationPort": {"number": 80}}}]
HTTP_PORT = [{"name": "http", "protocol": "TCP", "port": 80}]
CLUSTER_MAPS = abi.CLUSTER_POLICY_MAP, abi.CLUSTER_RULE_MAP, abi.CLUSTER_PREFIX_MAP, abi.CLUSTER_POD_MAP


class Scene:
    def __init__(self, made):
        self.world, self.policies = made, Policies(made)
        own = made.subnet(OWN, "10.80.0.1/24", dns=DNS)
        self.client, self.server, self.other = (made.pod(own, f"10.80.0.{host}") for host in (10, 11, 12))
        self.provider = made.pod(
            made.subnet(PROVIDER, "10.70.0.1/24", nat_source="10.70.0.200"), "10.70.0.11"
        )
        self.peer = made.pod(made.subnet(PEER, "10.90.0.1/24"), "10.90.0.10")
        self.at_snat_address = made.pod(made.subnet(TenantId(7, 71), "10.70.0.1/24"), "10.70.0.200")
        host = made.pod(default := made.subnet(DEFAULT, "169.254.77.2/30"), "169.254.77.1")
        host.nic = host.nic._replace(is_host=True)
        self.host = host
        backends, ordinary = objects.service(DEFAULT, TO_ORDINARY, (443, 80), shared=True)
        made.put(
            objects.vpc(OWN, consume=True),
            objects.vpc(DEFAULT, is_provider=True),
            Gateway("nat", own.vpc, 5, (IPv4Network("203.0.113.0/24"),)),
            objects.route_table(
                OWN,
                objects.route("10.96.0.0/24", "service"),
                objects.route("10.80.255.0/28", "vpcEndpoint"),
                objects.peering("10.90.0.0/24", PEER),
                objects.route("0.0.0.0/0", "natGateway", "nat"),
            ),
            objects.route_table(PEER, objects.peering(own.cidr, OWN)),
            *objects.service(PROVIDER, TO_PROVIDER, (443, 80), [self.provider.ip], shared=True),
            *objects.service(DEFAULT, TO_NODE, (443, 80), [NODE], shared=True),
            *objects.service(DEFAULT, "10.96.0.9", (443, 80), name=("default", "kubernetes")),
            replace(backends, addresses=(SliceAddress(IPv4Address("10.244.0.5"), ("system", "vault")),)),
            ordinary,
            replace(default, pod_cidrs=(IPv4Network("10.244.0.0/16"),)),
            *objects.service(DEFAULT, TO_UNNAMED_POD, (443, 80), ["10.244.0.6"], shared=True),
            *objects.service(DEFAULT, TO_OUTSIDE, (443, 80), ["198.51.100.6"], shared=True),
            objects.endpoint(OWN, ENDPOINT, TO_PROVIDER),
            Machine("far", IPv4Address(NODE)),
        )
        made.vip(own, DNS)
        made.services.append(ServiceSpec(1_000, OWN, VirtualAddr(IPv4Address(DNS), 53, UDP), VIP_MAC))

    def start(self, *, audit=False):
        reset(self.world, audit=audit)
        self.clear(abi.NAME_GRANT_MAP)
        self.clear(abi.RESOLVED_NAME_MAP)
        self.policies.namespace("shop", {"team": "shop"})
        self.policies.namespace("system", {"team": "system"})
        for name in ("client", "server", "other", "provider", "peer", "at_snat_address"):
            self.policies.pod(getattr(self, name), {"app": name})

    def put(self, *rules, **fields):
        self.policies.cluster(manifest(*rules, **fields))

    def call(self, pod, to, port=443, proto=TCP):
        return Flow(self.world, pod, to, port, proto).open()

    def grant(self, address=OUTSIDE, seconds=3600, rule=0, policy="policy"):
        names = self.world.view.all(ClusterPolicy)[policy].rules[rule].domain_names
        at, until = IPv4Address(address).packed, time.monotonic() + seconds
        self.world.plane.name_grants.grant(OWN.vpc_id, names.rule_id, pattern_id("example.com"), at, until)

    def held(self, spec):
        return self.world.plane.maps.opened[spec].items()

    def clear(self, spec, containing=b""):
        for key in self.held(spec):
            if containing in key:
                self.world.plane.maps.opened[spec].delete(key)


@pytest.fixture(scope="module")
def built():
    with world() as made:
        yield Scene(made)


@pytest.fixture
def scene(built):
    built.start()
    return built


# Other paths to a denied peer


@pytest.mark.parametrize("address", [TO_PROVIDER, ENDPOINT])
@pytest.mark.parametrize(
    ("subject", "rule"),
    [
        ("client", egress("Deny", app("provider"), 80)),
        ("client", egress("Deny", {"networks": ["10.70.0.0/24"]}, 80)),
        ("provider", ingress("Deny", app("client"), 80)),
    ],
)
def test_a_rule_holds_through_a_service_of_another_vpc(scene, address, subject, rule):
    running = Flow(scene.world, scene.client, scene.provider, 443, via=address)
    assert running.open() == "to_backend"
    scene.put(rule, subject=app(subject))
    assert {scene.call(scene.client, address), running.request(), running.answer()} == {"policy_egress"}
    assert scene.call(scene.other, address) == "to_backend"


def test_a_client_with_the_providers_snat_address_gets_no_exception(scene):
    assert scene.call(scene.at_snat_address, ENDPOINT) == "to_backend"
    scene.put(ingress("Deny", app("at_snat_address")), subject=app("provider"))
    assert scene.call(scene.at_snat_address, ENDPOINT) == "policy_egress"


def test_a_caller_address_is_no_pod_with_unknown_labels(scene):
    def put_provider(**callers):
        service = objects.service(
            PROVIDER, TO_PROVIDER, (443, 80), [scene.provider.ip], shared=True, **callers
        )
        scene.world.put(objects.vpc(PROVIDER, is_provider=True, **callers), *service)

    scene.world.put(objects.vpc(OWN, consume=True, caller_range=IPv4Network("240.1.16.0/20")))
    put_provider(caller_addresses=True)
    try:
        scene.put(ingress("Deny", app("other")), subject=app("provider"))
        assert scene.call(scene.client, ENDPOINT) == "to_backend"
        assert scene.call(scene.other, ENDPOINT) == "policy_egress"
    finally:
        put_provider()
        scene.world.put(objects.vpc(OWN, consume=True))


def test_a_backend_in_the_pod_cidr_without_a_target_ref_matches_deny_rules(scene):
    scene.put(egress("Deny", {"namespaces": SYSTEM}))
    assert scene.call(scene.client, TO_UNNAMED_POD) == "policy_egress"
    assert scene.call(scene.client, TO_OUTSIDE) == "to_backend"


def test_an_endpoint_at_an_accepted_address_opens_nothing(scene):
    scene.put(egress("Accept", {"networks": [f"{ENDPOINT}/32"]}), CLOSED)
    assert scene.call(scene.client, ENDPOINT) == "policy_egress"


def test_the_backends_ingress_rule_does_not_accept_for_the_client(scene):
    scene.put(ingress("Accept", app("client")), ingress("Deny", ALL_PODS), subject=app("provider"))
    assert [scene.call(pod, ENDPOINT) for pod in (scene.client, scene.other)] == [
        "to_backend",
        "policy_egress",
    ]
    scene.policies.put(DENY_EGRESS)
    assert scene.call(scene.client, ENDPOINT) == "policy_egress"


@pytest.mark.parametrize(
    ("rules", "result"),
    [
        ([egress("Deny", {"namespaces": SYSTEM})], "policy_egress"),
        ([egress("Deny", {"namespaces": {"matchLabels": {"team": "other"}}})], "to_backend"),
        ([egress("Accept", {"namespaces": SYSTEM}), CLOSED], "to_backend"),
        ([egress("Deny", app("vault"))], "policy_egress"),
        ([egress("Accept", app("vault")), CLOSED], "policy_egress"),
        ([egress("Deny", ALL_PODS, protocols=[{"destinationNamedPort": "http"}])], "policy_egress"),
        ([ingress("Deny", app("client"))], "policy_egress"),
    ],
)
def test_an_ordinary_backend_matches_by_namespace_and_fails_closed_otherwise(scene, rules, result):
    scene.put(*rules)
    assert scene.call(scene.client, TO_ORDINARY) == result


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ([egress("Pass", app("db")), OPEN], (True, False)),
        ([egress("Pass", app("db")), OPEN, CLOSED], (True, False)),
        ([egress("Pass", ALL_PODS, protocols=HTTP), OPEN], (True, False)),
        ([egress("Pass", app("db")), CLOSED], (False, False)),
        ([egress("Pass", {"namespaces": SYSTEM}), CLOSED], (True, False)),
        ([egress("Pass", app("db"), 81), OPEN], (True, True)),
        ([egress("Pass", {"pods": app("db")["pods"] | {"namespaceSelector": SHOP}}), OPEN], (True, True)),
        ([OPEN, egress("Pass", app("db"))], (True, True)),
    ],
)
def test_a_pass_that_may_match_allows_only_what_both_outcomes_allow(scene, rules, allowed):
    """`allowed`: without a NetworkPolicy, and with one that denies."""
    scene.put(*rules)
    before = scene.call(scene.client, TO_ORDINARY)
    scene.policies.put(DENY_EGRESS)
    assert (before == "to_backend", scene.call(scene.client, TO_ORDINARY) == "to_backend") == allowed


def test_a_pass_of_sctp_ports_is_not_skipped_by_an_accept(scene):
    scene.put(egress("Pass", ALL_PODS, protocols=SCTP), OPEN)
    scene.policies.put(DENY_EGRESS)
    assert scene.call(scene.client, scene.server, 80, 132) == "policy_egress"
    assert scene.call(scene.client, scene.server, 80) == "switched"


def test_a_backend_at_a_nodes_address_matches_as_that_node(scene):
    scene.put(egress("Deny", ALL_PODS), egress("Deny", {"nodes": SYSTEM}))
    for labels, result in (({}, "to_backend"), ({"team": "system"}, "policy_egress")):
        scene.world.put(NodeLabels("far", labels))
        assert scene.call(scene.client, TO_NODE) == result


def test_pods_of_a_peered_vpc_match(scene):
    scene.put(ingress("Deny", app("peer")), egress("Deny", app("peer")), subject=app("client"))
    assert scene.call(scene.client, scene.peer) == "policy_egress"
    assert scene.call(scene.peer, scene.client) == "policy_ingress"
    assert scene.call(scene.peer, scene.other) == "to_peer"


def test_an_accepted_address_does_not_reach_the_mac_of_a_denied_pod(scene):
    scene.put(egress("Deny", app("server")))
    frame = frame_to(scene.client, scene.other, UDP, transport(UDP, 40_000, 80), mac=scene.server.nic.mac)
    assert send(scene.world, scene.client, frame) == "policy_egress"


def test_a_fragment_without_known_ports_is_dropped(scene):
    scene.put(egress("Deny", ALL_PODS, 80))
    frame = frame_to(scene.client, scene.server, TCP, bytes(24), fragment=3)
    assert send(scene.world, scene.client, frame) == "lost_fragment"


def test_dns_matches_as_kube_dns(scene):
    scene.put(CLOSED)
    assert scene.call(scene.client, DNS, 53, UDP) == "policy_egress"
    scene.put(egress("Accept", KUBE_DNS), CLOSED)
    assert scene.call(scene.client, DNS, 53, UDP) == "to_service"


def test_sctp_ports_fail_closed(scene):
    sctp = [{"sctp": {"destinationPort": {"number": 9}}}]
    scene.put(*(egress(action, ALL_PODS, protocols=sctp) for action in ("Accept", "Deny")))
    assert [scene.call(scene.client, scene.server, 9, proto) for proto in (132, TCP)] == [
        "policy_egress",
        "switched",
    ]


# Domain names


def test_a_grant_opens_only_for_the_subjects_and_ports_of_its_rule(scene):
    scene.put(egress("Accept", NAMES, 443), subject=app("client"))
    scene.put(CLOSED, name="closed", priority=20)
    assert scene.call(scene.client, OUTSIDE) == "policy_egress"
    scene.grant()
    assert scene.call(scene.client, OUTSIDE) == "to_backend"
    assert scene.call(scene.client, OUTSIDE, 80) == "policy_egress"
    assert scene.call(scene.other, OUTSIDE) == "policy_egress"
    scene.put(CLOSED, name="closed", priority=5)
    assert scene.call(scene.client, OUTSIDE) == "policy_egress"


def test_a_connection_outlives_its_grant_and_other_changes_but_not_its_name(scene):
    scene.put(egress("Accept", NAMES), CLOSED)
    scene.grant()
    running = Flow(scene.world, scene.client, OUTSIDE, 443)
    assert running.open() == "to_backend"
    scene.clear(abi.NAME_GRANT_MAP)
    scene.grant(seconds=-1)
    scene.put(egress("Deny", ALL_PODS), egress("Accept", {"domainNames": ["a.org", "example.com"]}), CLOSED)
    assert (running.request(), scene.call(scene.client, OUTSIDE)) == ("to_backend", "policy_egress")
    scene.put(egress("Accept", {"domainNames": ["a.org"]}), CLOSED)
    assert running.request() == "policy_egress"


@pytest.mark.parametrize(("seconds", "new_flow"), [(3600, "to_backend"), (-1, "policy_egress")])
def test_another_pattern_for_the_name_keeps_connections_and_unexpired_grants(scene, seconds, new_flow):
    scene.put(egress("Accept", NAMES), CLOSED)
    scene.grant()
    resolved = IPv4Address(OUTSIDE).packed, "www.example.org", time.monotonic() + 3600
    scene.world.plane.name_grants.record_name(OWN.vpc_id, *resolved, ["www.example.org", "*.example.org"])
    running = Flow(scene.world, scene.client, OUTSIDE, 443)
    assert running.open() == "to_backend"
    scene.clear(abi.NAME_GRANT_MAP)
    scene.grant(seconds=seconds)
    for listed in ("*.example.org", "www.example.org"):
        scene.put(egress("Accept", {"domainNames": [listed]}), CLOSED)
        assert (running.request(), scene.call(scene.client, OUTSIDE)) == ("to_backend", new_flow)
    scene.put(egress("Accept", {"domainNames": ["mail.example.org"]}), CLOSED)
    assert (running.request(), scene.call(scene.client, OUTSIDE)) == ("policy_egress", "policy_egress")


def test_a_named_rule_keeps_its_grants_when_an_earlier_one_is_removed(scene):
    first, second = (egress("Accept", NAMES) | {"name": name} for name in ("first", "second"))
    scene.put(first, second, CLOSED)
    scene.grant(rule=1)
    scene.put(second, CLOSED)
    assert scene.call(scene.client, OUTSIDE) == "to_backend"


def test_a_name_opens_neither_a_node_nor_a_pod(scene):
    scene.put(egress("Accept", NAMES), CLOSED)
    scene.grant(NODE)
    scene.grant(scene.server.ip)
    assert scene.call(scene.client, NODE) == "gateway_forbidden"
    assert {scene.call(scene.client, to) for to in (scene.server, TO_NODE)} == {"policy_egress"}


def test_rules_with_names_above_a_pods_quota_match_nothing(scene):
    scene.put(*[egress("Accept", NAMES)] * (POD_NAME_RULES + 1), CLOSED)
    for rule, result in ((POD_NAME_RULES, "policy_egress"), (POD_NAME_RULES - 1, "to_backend")):
        scene.grant(rule=rule)
        assert scene.call(scene.client, OUTSIDE) == result


# Updates, missing entries and quotas


def test_no_write_of_an_update_changes_a_verdict_that_both_versions_share(scene, monkeypatch):
    scene.put(egress("Accept", app("server")), CLOSED)
    write, seen = scene.world.plane.maps._write, set()

    def write_and_call(*entry):
        write(*entry)
        seen.add((scene.call(scene.client, scene.server), scene.call(scene.client, scene.other)))

    monkeypatch.setattr(scene.world.plane.maps, "_write", write_and_call)
    scene.put(egress("Deny", app("other"), 443), subject=app("client"))
    scene.world.view.put(converted(egress("Pass", app("server")), CLOSED))
    scene.world.apply()  # as a new daemon does
    assert seen == {("switched", "policy_egress")}


def test_deleting_the_last_policy_leaves_only_the_isolation_of_network_policies(scene):
    scene.put(CLOSED)
    scene.put(egress("Accept", ANYWHERE))
    scene.policies.put("{podSelector: {matchLabels: {app: client}}, policyTypes: [Egress]}")
    assert scene.call(scene.client, scene.server) == "switched"
    scene.world.remove(converted())
    assert scene.call(scene.client, scene.server) == "policy_egress"
    assert [len(scene.held(spec)) for spec in (*CLUSTER_MAPS, abi.POLICY_NIC_MAP)] == [0, 0, 0, 0, 1]


@pytest.mark.parametrize("spec", CLUSTER_MAPS[1:], ids=lambda spec: spec.name)
def test_missing_entries_fail_closed(scene, spec):
    scene.put(egress("Accept", app("other")), egress("Deny", app("server")), subject=app("client"))
    scene.clear(spec)
    assert scene.call(scene.client, scene.server) == "policy_egress"


def test_a_deny_by_named_port_holds_when_the_map_is_full(scene, monkeypatch):
    scene.put(ingress("Deny", ALL_PODS, protocols=HTTP))
    capacity = scene.world.plane.maps._claims._capacity
    monkeypatch.setitem(capacity, abi.CLUSTER_POD_MAP.name, len(scene.held(abi.CLUSTER_POD_MAP)))
    with pytest.raises(PlaneError, match="entries are taken"):
        scene.policies.pod(scene.server, {}, ports=HTTP_PORT)
    assert [scene.call(scene.client, scene.server, port) for port in (80, 81)] == [
        "policy_ingress",
        "switched",
    ]


def test_a_sender_without_a_route_back_matches_deny_rules(scene):
    scene.put(ingress("Deny", app("at_snat_address")))
    scene.clear(abi.ROUTE_MAP, bytes([10, 70, 0, 0]))
    assert scene.call(scene.at_snat_address, scene.server) == "policy_ingress"


def test_an_external_client_is_not_taken_for_a_pod_without_a_route(scene, monkeypatch):
    monkeypatch.setattr(scene.world.view, "node", "far")
    found, service = objects.service(PROVIDER, "10.96.0.6", (443, 80))
    exposed = (
        NodePortVpc(service.vpc),
        replace(found, addresses=(SliceAddress(scene.provider.nic.ip, node="far"),)),
        service,
        NodePortSpec(
            service.namespace, service.name, (Port(443, TCP, 30_001),), (), (), service.vpc, is_local=True
        ),
    )
    scene.world.put(*exposed)
    scene.put(ingress("Deny", ALL_PODS))
    client = SimpleNamespace(nic=scene.host.nic, ip=OUTSIDE)
    flow = Flow(scene.world, client, scene.provider, 30_001, via=str(node_port_rules.RANGE[30_001]))
    assert (flow.open(), flow._seen[0]) == ("to_backend", OUTSIDE)
    scene.put(ingress("Deny", app("client")))  # so the reply is checked again
    assert flow.answer() == "to_client"
    scene.world.remove(*exposed)


_PODS = st.sampled_from([ALL_PODS, {"namespaces": SHOP}, *map(app, ("client", "server", "provider"))])
_ACTIONS, _PROTOCOLS = st.sampled_from(["Pass", "Accept", "Deny"]), st.sampled_from([None, HTTP, [tcp(80)]])
_RULES = st.one_of(
    st.builds(egress, _ACTIONS, _PODS, protocols=_PROTOCOLS),
    st.builds(ingress, _ACTIONS, _PODS, protocols=_PROTOCOLS),
    st.builds(egress, _ACTIONS, st.sampled_from([ANYWHERE, {"nodes": SYSTEM}])),
    st.sampled_from([OPEN, ingress("Accept", ALL_PODS), egress("Accept", NAMES)]),
)
_LOSABLE = abi.CLUSTER_POD_MAP, abi.CLUSTER_RULE_MAP, abi.ROUTE_MAP, abi.NAME_GRANT_MAP, abi.NAME_PATTERN_MAP


@pytest.mark.slow
@settings(max_examples=settings().max_examples // 3)
@given(
    rules=st.lists(st.tuples(_PODS, _RULES), min_size=2, max_size=6),
    below=st.sampled_from(["Baseline", "NetworkPolicy", None]),
    unknown=st.permutations(["client", "server", "provider", "shop", "far"]),
    random=st.randoms(use_true_random=True),
)
@example(
    [(app("client"), egress("Pass", ANYWHERE)), (ALL_PODS, egress("Accept", NAMES))],
    "Baseline",
    ["client"],
    Random(0),
)
@example(
    [(ALL_PODS, egress("Accept", ALL_PODS)), (ALL_PODS, egress("Deny", {"nodes": SYSTEM}))],
    None,
    ["far"],
    Random(0),
)
def test_with_less_knowledge_or_less_room_nothing_more_is_allowed(built, rules, below, unknown, random):
    scene, maps = built, built.world.plane.maps.opened
    scene.start()
    scene.world.put(NodeLabels("far", {"team": "system"}))
    for name in ("server", "provider"):
        scene.policies.pod(getattr(scene, name), {"app": name}, ports=HTTP_PORT)
    for number, (subject, rule) in enumerate(rules):
        scene.put(rule, name=f"p{number}", priority=number, subject=subject)
        if rule.get("to") == [NAMES]:
            scene.grant(policy=f"p{number}")
    if below == "Baseline":
        scene.put(CLOSED, tier=below, subject=app("client"))
    elif below:
        scene.policies.put("{podSelector: {matchLabels: {app: server}}, policyTypes: [Ingress, Egress]}")
    services = ENDPOINT, TO_ORDINARY, TO_NODE, TO_OUTSIDE, OUTSIDE
    calls = [(pod, to, 443) for pod in (scene.client, scene.server) for to in services]
    calls += [(pod, scene.server, 80) for pod in (scene.client, scene.peer, scene.at_snat_address)]
    denied = [each for each in calls if scene.call(*each).startswith("policy_")]

    def check(lost_share):
        held = (entry for spec in _LOSABLE for entry in product([spec], sorted(scene.held(spec).items())))
        lost = [each for each in held if random.random() < lost_share / (1 if each[0] is _LOSABLE[0] else 5)]
        for spec, (key, _) in lost:
            maps[spec].delete(key)
        assert {scene.call(*each) for each in denied}.isdisjoint(
            ("switched", "routed", "to_peer", "to_backend")
        )
        for spec, entry in lost:
            maps[spec].set(*entry)

    for share in (0.3, 0.3, 0.6, 1):
        check(share)
    for name in unknown:
        if name in ("shop", "far"):
            scene.world.remove((NamespaceLabels if name == "shop" else NodeLabels)(name, {}))
        else:
            scene.policies.pod(getattr(scene, name), None)
        check(0)
        check(0.4)


def test_a_sender_that_the_node_does_not_know_matches_deny_rules(scene):
    scene.put(ingress("Deny", app("client")), subject=app("server"))
    assert scene.call(scene.other, scene.server) == "switched"
    scene.clear(abi.CLUSTER_POD_MAP, scene.other.nic.ip.packed)
    assert scene.call(scene.other, scene.server) == "policy_ingress"


def test_a_running_pod_keeps_its_rules_when_its_objects_are_deleted(scene):
    scene.put(egress("Accept", app("server")), CLOSED, subject=app("client"))
    scene.world.remove(scene.world.view.all(Peer)["shop", scene.client.netns])
    assert [scene.call(scene.client, to) for to in (scene.server, scene.other)] == [
        "switched",
        "policy_egress",
    ]


def test_a_pod_with_too_many_named_ports_gets_no_entries_for_them_and_fails_closed(scene):
    scene.put(ingress("Deny", ALL_PODS, protocols=[{"destinationNamedPort": "admin"}]))
    before = len(scene.held(abi.CLUSTER_POD_MAP))
    ports = [{"name": "admin", "protocol": "TCP", "port": 1 + n} for n in range(POD_NAMED_PORTS + 1)]
    scene.policies.pod(scene.server, {}, ports=ports)
    assert len(scene.held(abi.CLUSTER_POD_MAP)) == before
    assert scene.call(scene.client, scene.server, len(ports)) == "policy_ingress"


def test_each_slot_decides_and_rules_above_the_quota_deny_for_their_subjects(scene):
    ports = range(1, ADMIN_RULES)
    scene.put(*(egress("Deny" if port % 3 else "Accept", ALL_PODS, port) for port in ports))
    scene.put(egress("Accept", ALL_PODS), name="late", priority=99, subject=app("client"))
    passing = [port for port in ports if scene.call(scene.client, scene.server, port) == "switched"]
    assert passing == list(ports[2::3])
    assert [scene.call(pod, scene.server, 9_000) for pod in (scene.client, scene.other)] == [
        "policy_egress",
        "switched",
    ]


@pytest.mark.parametrize("rule", [CLOSED, ingress("Deny", ALL_PODS)])
def test_audit_mode_records_the_rule_and_drops_nothing(scene, rule):
    scene.start(audit=True)
    scene.clear(abi.POLICY_DENIAL_MAP)
    scene.put(rule, subject=app("client" if "to" in rule else "provider"))
    assert scene.call(scene.client, ENDPOINT) == "to_backend"
    [denial] = read_denials(scene.world.plane.settings)
    assert (denial.packets, denial.audited, denial.cluster_rule) == (0, 1, converted(rule).rules[0].id)
