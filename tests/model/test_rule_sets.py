"""From NetworkPolicies to classes and rule sets: what they allow, and what a change costs."""

from ipaddress import IPv4Address

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.base.interruptible_work import finish
from juneau.control.api.conversion.network_policies import policy_of
from juneau.control.api.resources import NetworkPolicy
from juneau.model.ids import Protocol
from juneau.model.netpol.compiled_policy_parts import Layer, PolicyPart
from juneau.model.netpol.peer_classes import peer_key_of
from juneau.model.netpol.rule_set_compiler import RuleSets
from juneau.model.netpol.semantics import (
    NAME_LABEL,
    Direction,
    PolicyFlow,
    PolicyPod,
    PortName,
    Selector,
    make_dns_server_pod,
)

TCP, UDP, ICMP = Protocol.TCP, Protocol.UDP, Protocol.ICMP
IN, OUT = Direction
HTTP = PortName(TCP, "http")
VPC, SUBNET = "shop", 7


def address(number):
    return IPv4Address("10.0.0.0") + number


def read(spec, name="p", namespace="shop"):
    metadata = {"name": name, "namespace": namespace}
    return policy_of(NetworkPolicy.model_validate({"metadata": metadata, "spec": yaml.safe_load(spec)}))


class Node:
    """Holds only what `RuleSets` has reported as changed, as the maps do. A Pod's number is its interface."""

    def __init__(self):
        self.model, self.written, self.writes = RuleSets(lambda _: ()), {}, []
        self.after_each_write = lambda: None

    def value(self, part):
        model = self.model
        return {
            Layer.ADDRESSES: lambda part: model.address_grants(part).prefixes,
            Layer.GRANTS: model.granted_ports,
            Layer.CLASS: model.class_id_of,
            Layer.GUARD: lambda part: model.rule_set_ids(*part.id),
        }[part.layer](part)

    def write(self):
        self.writes = finish(self.model.settle()).parts()
        for part in filter(self.value, self.writes):
            self.written[part] = self.value(part)
            self.after_each_write()
        for part in reversed(self.writes):
            if not self.value(part):
                self.written.pop(part, None)
                self.after_each_write()

    def policy(self, spec, name="p", namespace="shop"):
        self.model.set_policy(namespace, name, spec and read(spec, name, namespace))
        self.write()

    def namespace(self, name, **labels):
        self.model.set_namespace(name, labels | {NAME_LABEL: name})
        self.write()

    def pod(self, number, namespace="shop", http=0, *, here=True, **labels):
        self.put(
            number, PolicyPod(namespace, address(number), labels, ((HTTP, http),) * bool(http)), here=here
        )

    def put(self, number, member, *, here=True):
        self.model.set_peer(peer_key_of(SUBNET, address(number)), VPC, member)
        self.model.set_local_pod(number, VPC, member if here else None)
        self.write()

    def review(self):
        self.model.review()
        self.write()

    def allows(self, number, direction, peer, port, protocol=TCP, subnet=SUBNET):
        def at(layer, *numbers):
            return self.written.get(PolicyPart(layer, VPC, numbers))

        rule_set = (at(Layer.GUARD, number) or {}).get(direction)
        if rule_set is None:
            return True
        prefixes, bits = at(Layer.ADDRESSES, rule_set) or {}, int(address(peer))
        keys = (bits >> 32 - length << 40 - length | length for length in range(32, -1, -1))
        by_address = next(filter(None, map(prefixes.get, keys)), None) if prefixes else None
        by_class = at(Layer.GRANTS, rule_set, at(Layer.CLASS, peer_key_of(subnet, address(peer))))
        return any(ports.has(protocol, port) for ports in (by_address, by_class) if ports)


DNS, WEB, DB, OTHER_WEB, OTHER_DB, STRANGER = 2, 10, 11, 20, 21, 99
PEERS = {DNS, DB, OTHER_WEB, OTHER_DB, STRANGER}


@pytest.fixture
def node():
    made = Node()
    made.namespace("shop")
    made.namespace("other", team="b")
    made.put(DNS, make_dns_server_pod(address(DNS)), here=False)
    made.pod(WEB, app="web", http=80)
    made.pod(DB, app="db", http=8080)
    made.pod(OTHER_WEB, "other", app="web", here=False)
    made.pod(OTHER_DB, "other", app="db", http=81, here=False)
    return made


def peers(node, direction, port=80, protocol=TCP):
    return {peer for peer in PEERS if node.allows(WEB, direction, peer, port, protocol)}


IS_DB, IN_OTHER = "podSelector: {matchLabels: {app: db}}", "namespaceSelector: {matchLabels: {team: b}}"


@pytest.mark.parametrize(
    ("spec", "callers", "called"),
    [
        ("{}", set(), PEERS),
        ("{egress: []}", set(), PEERS),
        ("{ingress: [{}], egress: [{to: [{podSelector: {}}]}]}", PEERS, {DB}),
        ("{policyTypes: [Egress], ingress: []}", PEERS, set()),
        ("{policyTypes: [Ingress], egress: [{ports: [{port: 1}]}]}", set(), PEERS),
        ("{ingress: [{from: [], ports: []}]}", PEERS, PEERS),
        (f"{{{IS_DB}}}", PEERS, PEERS),
        (f"{{ingress: [{{from: [{{{IS_DB}}}]}}]}}", {DB}, PEERS),
        (f"{{ingress: [{{from: [{{{IS_DB}, {IN_OTHER}}}]}}]}}", {OTHER_DB}, PEERS),
        (f"{{ingress: [{{from: [{{{IS_DB}}}, {{{IN_OTHER}}}]}}]}}", {DB, OTHER_WEB, OTHER_DB}, PEERS),
        ("{ingress: [{from: [{namespaceSelector: {}}]}]}", PEERS - {STRANGER}, PEERS),
        ("{ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/24, except: [10.0.0.0/27]}}]}]}", {STRANGER}, PEERS),
        (
            "{ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/24, except: [10.0.0.0/27]}},"
            " {ipBlock: {cidr: 010.0.0.21/31}}]}]}",
            {STRANGER, OTHER_WEB, OTHER_DB},
            PEERS,
        ),
        ("{ingress: [{from: [{ipBlock: {cidr: '::/0'}}, {}]}]}", set(), PEERS),
        ("{ingress: [{ports: [{protocol: SCTP, port: 80}]}]}", set(), PEERS),
        ("{ingress: [{ports: [{protocol: UDP}]}]}", set(), PEERS),
        ("{ingress: [{ports: [{port: 70, endPort: 80}]}], egress: [{ports: [{port: 79}]}]}", PEERS, set()),
        ("{ingress: [{ports: [{port: http}]}]}", PEERS, PEERS),
        ("{ingress: [{ports: [{port: https}, {port: http, protocol: UDP}]}]}", set(), PEERS),
    ],
)
def test_what_a_policy_means(node, spec, callers, called):
    node.policy(spec)
    assert (peers(node, IN), peers(node, OUT)) == (callers, called)


def test_a_named_port_is_resolved_in_the_destination_pod(node):
    node.policy("{ingress: [{ports: [{port: http}]}], egress: [{ports: [{port: http}]}]}")
    assert [node.allows(DB, IN, WEB, port) for port in (80, 8080)] == [False, True]
    assert [peers(node, OUT, port) for port in (80, 81, 8080)] == [set(), {OTHER_DB}, {DB}]
    node.policy("{egress: [{to: [{ipBlock: {cidr: 10.0.0.16/28}}], ports: [{port: http}]}]}")
    assert [peers(node, OUT, port) for port in (81, 8080)] == [{OTHER_DB}, set()]


@pytest.mark.parametrize("port", ["53", "dns"])
def test_the_usual_rule_for_dns_allows_the_dns_address(node, port):
    system = f"namespaceSelector: {{matchLabels: {{{NAME_LABEL}: kube-system}}}}"
    peer = f"{{{system}, podSelector: {{matchLabels: {{k8s-app: kube-dns}}}}}}"
    node.policy(f"{{egress: [{{to: [{peer}], ports: [{{protocol: UDP, port: {port}}}]}}]}}")
    assert (peers(node, OUT, 53, UDP), peers(node, OUT, 53, TCP)) == ({DNS}, set())


def test_a_selector_does_not_match_the_same_address_in_another_subnet(node):
    node.policy("{ingress: [{from: [{podSelector: {}}]}]}")
    assert [node.allows(WEB, IN, DB, 80, subnet=each) for each in (SUBNET, SUBNET + 1)] == [True, False]


def test_unknown_labels_match_only_the_empty_selector(node):
    node.put(DB, PolicyPod("shop", address(DB)), here=False)
    node.put(STRANGER, PolicyPod("unknown", address(STRANGER), {}), here=False)
    unlike = "{matchExpressions: [{key: team, operator: DoesNotExist}]}"
    node.policy(f"{{ingress: [{{from: [{{podSelector: {unlike}}}]}}]}}")
    assert peers(node, IN) == set()
    node.policy(f"{{ingress: [{{from: [{{namespaceSelector: {unlike}}}]}}]}}")
    assert peers(node, IN) == {DB, DNS}


def test_policies_for_pods_of_other_nodes_write_nothing(node):
    node.policy(f"{{ingress: [{{from: [{{{IS_DB}}}]}}]}}", namespace="other")
    assert node.written == {}


@pytest.mark.parametrize(
    "change",
    [
        lambda node: node.pod(50, app="db", here=False),
        lambda node: node.pod(50, app="web"),
        lambda node: node.pod(DB, app="cache"),
        lambda node: node.put(WEB, None),
        lambda node: node.namespace("other", team="c"),
        lambda node: node.policy("{egress: [{to: [{podSelector: {}}]}]}", "second"),
        lambda node: node.policy(None),
    ],
)
def test_a_change_costs_the_same_beside_many_other_tenants(node, change, monkeypatch):
    spec = f"{{ingress: [{{from: [{{{IS_DB}}}, {{{IN_OTHER}}}]}}]}}"
    matches, asked, costs = Selector.matches, [], []
    monkeypatch.setattr(Selector, "matches", lambda *args: asked.append(1) or matches(*args))
    for tenants in (0, 50):
        crowded = Node()
        for name in ("shop", "other"):
            crowded.namespace(name, **node.model.labels_of(name))
        for number in (WEB, DB, OTHER_WEB):
            crowded.put(number, node.model.peer(peer_key_of(SUBNET, address(number))))
        crowded.policy(spec)
        crowded.policy(spec, namespace="other")  # the last policy of a Vpc would also take its classes along
        for tenant in range(tenants):
            crowded.namespace(f"t{tenant}")
            crowded.policy(f"{{ingress: [{{from: [{{{IS_DB}}}]}}]}}", namespace=f"t{tenant}")
            for number in range(4):
                crowded.pod(1000 + 4 * tenant + number, f"t{tenant}", app="db")
        asked.clear()
        change(crowded)
        costs.append((len(asked), len(crowded.writes)))
    assert costs[0] == costs[1]
    assert costs[0][1] > 0


def test_one_more_policy_writes_only_its_own_rules(node):
    for number in range(100):
        node.pod(100 + number, app=f"a{number}", here=False)
        peer = f"{{podSelector: {{matchLabels: {{app: a{number}}}}}}}"
        node.policy(f"{{ingress: [{{from: [{peer}]}}]}}", f"p{number}")
    # WEB and DB name their ports differently, so each has a rule set.
    assert [part.layer for part in node.writes] == [Layer.GRANTS, Layer.GRANTS, Layer.CLASS]
    node.pod(300, app="a5", version="2", here=False)
    assert [part.layer for part in node.writes] == [Layer.CLASS]


def test_a_pod_loses_nothing_while_it_gets_another_rule_set_and_its_peer_another_class(node):
    node.policy(f"{{podSelector: {{matchLabels: {{app: web}}}}, ingress: [{{from: [{{{IS_DB}}}]}}]}}")
    seen = []
    node.after_each_write = lambda: seen.append(node.allows(WEB, IN, DB, 80))
    node.policy("{ingress: [{from: [{podSelector: {}}], ports: [{port: 1}]}]}", "second")
    assert set(seen) == {True}


def test_rule_sets_have_the_ids_of_release_129327f(node):
    """An upgrade writes classes before it gives an interface another rule set, so others would deny."""
    node.policy("{podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress, Egress]}")
    node.policy("{podSelector: {matchExpressions: [{key: a, operator: NotIn, values: [y2, x]}]}}", "second")
    assert node.model.rule_set_ids(WEB) == {IN: 0xE1920FEEE5330AE8, OUT: 0x62996349BC0F393B}


NAMESPACES, VALUES, NUMBERS = st.sampled_from(["shop", "other"]), st.sampled_from("xy"), range(10, 14)
LABELS = st.dictionaries(st.sampled_from("ab"), VALUES)
SELECTORS = st.one_of(
    LABELS.map(lambda labels: {"matchLabels": labels}),
    VALUES.map(lambda value: {"matchExpressions": [{"key": "a", "operator": "NotIn", "values": [value]}]}),
)
PEER = st.one_of(
    st.fixed_dictionaries({}, optional={"podSelector": SELECTORS, "namespaceSelector": SELECTORS}),
    st.just({"ipBlock": {"cidr": "10.0.0.8/29", "except": ["10.0.0.12/31"]}}),
)
PORTS = st.lists(st.sampled_from([80, 81, "http"]).map(lambda port: {"port": port}), max_size=2)
SPECS = st.fixed_dictionaries(
    {"podSelector": SELECTORS},
    optional={
        side: st.lists(st.fixed_dictionaries({word: st.lists(PEER, max_size=2), "ports": PORTS}), max_size=2)
        for side, word in (("ingress", "from"), ("egress", "to"))
    },
).map(yaml.safe_dump)
CHANGES = st.one_of(
    st.tuples(st.just("policy"), st.none() | SPECS, st.sampled_from("pq"), NAMESPACES),
    st.tuples(st.just("namespace"), NAMESPACES, LABELS),
    st.tuples(st.just("pod"), st.sampled_from(NUMBERS), NAMESPACES, st.sampled_from([0, 80, 81]), LABELS),
    st.tuples(st.just("put"), st.sampled_from(NUMBERS), st.none()),
    st.tuples(st.just("review")),
)
CALLS = [
    (pod, side, peer, port) for pod in NUMBERS for side in Direction for peer in NUMBERS for port in (80, 81)
]


def by_the_policies(model, number, direction, peer, port):
    pod, other = model.local_pod(number), model.peer(peer_key_of(SUBNET, address(peer)))
    is_open = not pod or not model.isolating_policies(pod, direction)
    return is_open or model.allowing_policies(
        pod, direction, PolicyFlow(address(peer), other, TCP, port, port)
    )


@settings(max_examples=40, deadline=None)
@given(st.lists(CHANGES, min_size=4, max_size=12))
def test_changes_in_any_order_end_with_what_the_policies_say(changes):
    """And while a policy changes, no flow is denied or allowed that is not so before or afterwards."""
    node, seen = Node(), []

    def allowed():
        return {call for call in CALLS if node.allows(*call)}

    for number in NUMBERS:
        node.pod(number, a="xy"[number % 2])
    node.after_each_write = lambda: seen.append(allowed())
    for what, *args in changes:
        before = allowed()
        seen.clear()
        labels = args.pop() if args and isinstance(args[-1], dict) else {}
        getattr(node, what)(*args, **labels)
        after = allowed()
        assert after == {call for call in CALLS if by_the_policies(node.model, *call)}
        assert node.written == {part: node.value(part) for part in node.model.parts()}
        if what in ("policy", "review"):
            assert all(before & after <= each <= before | after for each in seen)
