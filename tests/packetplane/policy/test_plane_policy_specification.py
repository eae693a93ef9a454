"""The BPF program and a plain reading of NetworkPolicy and ClusterNetworkPolicy agree on every connection.

The reading below works on the manifests themselves, and shares no code with juneau.
"""

from __future__ import annotations

from ipaddress import IPv4Address, ip_address, ip_network
from itertools import product

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.model.ids import TenantId
from tests.packetplane.plane_harness import world
from tests.packetplane.plane_policies import ACK, ICMP, SYN, TCP, UDP, Flow, Policies, reset
from tests.stand_ins import plane_objects as objects

pytestmark = pytest.mark.root

# The specification


def matches(selector, labels):
    def holds(expression):
        key, values = expression["key"], expression.get("values", [])
        return {
            "In": key in labels and labels[key] in values,
            "NotIn": key not in labels or labels[key] not in values,
            "Exists": key in labels,
            "DoesNotExist": key not in labels,
        }[expression["operator"]]

    has_labels = selector.get("matchLabels", {}).items() <= labels.items()
    return has_labels and all(map(holds, selector.get("matchExpressions", [])))


def is_peer(peer, pod, home, namespaces):
    if "ipBlock" in peer:
        address, block = ip_address(pod["ip"]), peer["ipBlock"]
        return address in ip_network(block["cidr"]) and all(
            address not in ip_network(e) for e in block["except"]
        )
    if "namespaceSelector" in peer:
        is_there = matches(peer["namespaceSelector"], namespaces[pod["namespace"]])
    else:
        is_there = pod["namespace"] == home
    return is_there and matches(peer.get("podSelector", {}), pod["labels"])


def is_port(entry, receiver, protocol, port):
    if entry.get("protocol", "TCP") != protocol:
        return False
    if "port" not in entry:
        return True
    if isinstance(entry["port"], str):
        return {"name": entry["port"], "protocol": protocol, "port": port} in receiver["ports"]
    return entry["port"] <= port <= entry.get("endPort", entry["port"])


def is_cluster_peer(peer, pod, namespaces):
    if "networks" in peer:
        return any(ip_address(pod["ip"]) in ip_network(each) for each in peer["networks"])
    if "namespaces" in peer:
        return matches(peer["namespaces"], namespaces[pod["namespace"]])
    if "pods" in peer:
        is_there = matches(peer["pods"].get("namespaceSelector", {}), namespaces[pod["namespace"]])
        return is_there and matches(peer["pods"]["podSelector"], pod["labels"])
    return False  # a node


def is_protocol(entry, receiver, protocol, port):
    if name := entry.get("destinationNamedPort"):
        return {"name": name, "protocol": protocol, "port": port} in receiver["ports"]
    if protocol.lower() not in entry:
        return False
    wanted = entry[protocol.lower()]["destinationPort"]
    return (
        port == wanted["number"]
        if "number" in wanted
        else wanted["range"]["start"] <= port <= wanted["range"]["end"]
    )


def action_of(tier, side, namespaces, sender, receiver, protocol, port):
    """`tier`: its policies. Among equal priorities, the specification allows any order."""
    peers, pod, other = ("to", sender, receiver) if side == "egress" else ("from", receiver, sender)
    for spec in sorted(tier, key=lambda spec: spec["priority"]):
        for rule in spec[side] if is_cluster_peer(spec["subject"], pod, namespaces) else []:
            if {} in rule[peers]:  # a peer of a later version of the API
                if rule["action"] != "Accept":
                    return "Deny"
            elif any(is_cluster_peer(each, other, namespaces) for each in rule[peers]) and (
                "protocols" not in rule
                or any(is_protocol(p, receiver, protocol, port) for p in rule["protocols"])
            ):
                return rule["action"]
    return "Pass"


def denied_by(policies, of_cluster, namespaces, sender, receiver, protocol, port):
    """Return the first side that does not allow the connection, or None."""
    if sender is receiver:
        return None
    for side, peers, pod, other in (
        ("egress", "to", sender, receiver),
        ("ingress", "from", receiver, sender),
    ):
        selecting = [
            spec
            for home, spec in policies
            if home == pod["namespace"]
            and matches(spec["podSelector"], pod["labels"])
            and side.title()
            in spec.get("policyTypes", ["Ingress", "Egress"] if spec.get("egress") else ["Ingress"])
        ]
        admin, baseline = (
            action_of(
                [s for s in of_cluster if s["tier"] == tier],
                side,
                namespaces,
                sender,
                receiver,
                protocol,
                port,
            )
            for tier in ("Admin", "Baseline")
        )
        if admin == "Accept":
            continue
        if admin == "Deny" or (not selecting and baseline == "Deny"):
            return side
        if selecting and not any(
            (not rule.get(peers) or any(is_peer(p, other, pod["namespace"], namespaces) for p in rule[peers]))
            and (not rule.get("ports") or any(is_port(p, receiver, protocol, port) for p in rule["ports"]))
            for spec in selecting
            for rule in spec.get(side, [])
        ):
            return side
    return None


# Hypothesis strategies

ADDRESSES = ["10.80.0.10", "10.80.0.11", "10.80.0.130", "10.80.1.10"]
NUMBERS = [80, 81, 255, 256]
CALLS = [*product((TCP, UDP), NUMBERS), (ICMP, 0)]
SERVICE_PORT = 443
"""At each Pod's ClusterIP. It forwards to the first of NUMBERS."""
NAMESPACES = ["x", "y"]
CIDRS = ["0.0.0.0/0", "10.80.0.0/23", "10.80.0.0/24", "10.80.0.128/25", "10.80.0.10/31", "10.80.0.11/32"]

keys, values = st.sampled_from(["a", "b"]), st.sampled_from(["1", "2"])
names, numbers = st.sampled_from(["http", "admin"]), st.sampled_from(NUMBERS)
labels = st.dictionaries(keys, values)


def some(required=None, **optional):
    return st.fixed_dictionaries(required or {}, optional=optional)


def few(items, least=0):
    return st.lists(items, min_size=least, max_size=2)


def block(cidr):
    inner = [each for each in CIDRS if each != cidr and ip_network(each).subnet_of(ip_network(cidr))]
    return some({"cidr": st.just(cidr), "except": few(st.sampled_from(inner)) if inner else st.just([])})


expressions = st.one_of(
    some({"key": keys, "operator": st.sampled_from(["In", "NotIn"]), "values": few(values, 1)}),
    some({"key": keys, "operator": st.sampled_from(["Exists", "DoesNotExist"])}),
)
selectors = st.one_of(
    st.just({}),
    some({"matchLabels": st.dictionaries(keys, values, max_size=1)}),
    some({"matchExpressions": few(expressions, 1)}, matchLabels=labels),
)
peers = st.one_of(
    some({"podSelector": selectors}, namespaceSelector=selectors),
    some({"namespaceSelector": selectors}),
    some({"ipBlock": st.sampled_from(CIDRS).flatmap(block)}),
)
protocols = st.sampled_from(["TCP", "UDP", "SCTP"])
ends = st.lists(st.sampled_from([1, 79, *NUMBERS, 257, 65535]), min_size=2, max_size=2).map(sorted)
ports = st.one_of(
    some(protocol=protocols, port=numbers | names),
    ends.flatmap(lambda e: some({"port": st.just(e[0]), "endPort": st.just(e[1])}, protocol=protocols)),
)
specs = some(
    {"podSelector": selectors},
    policyTypes=st.sampled_from([["Ingress"], ["Egress"], ["Ingress", "Egress"]]),
    ingress=few(some(**{"from": few(peers), "ports": few(ports)})),
    egress=few(some(to=few(peers), ports=few(ports))),
)
policies = st.tuples(st.sampled_from(NAMESPACES), specs)
named_ports = some({"name": names, "protocol": st.sampled_from(["TCP", "UDP"]), "port": numbers})
pods = some({"namespace": st.sampled_from(NAMESPACES), "labels": labels, "ports": few(named_ports)})

subjects = some({"namespaces": selectors}) | some(
    {"pods": some({"podSelector": selectors}, namespaceSelector=selectors)}
)
networks = some({"networks": few(st.sampled_from([*CIDRS, "::/0"]), 1)})
destinations = some({"number": numbers}) | ends.map(lambda e: {"range": {"start": e[0], "end": e[1]}})
cluster_protocols = some({"destinationNamedPort": names}) | st.dictionaries(
    st.sampled_from(["tcp", "udp", "sctp"]), some({"destinationPort": destinations}), min_size=1, max_size=1
)


def cluster_rules(field, peers):
    required = {"action": st.sampled_from(["Deny", "Accept", "Pass"]), field: few(peers, 1)}
    return st.lists(some(required, protocols=few(cluster_protocols, 1)), max_size=3)


cluster_specs = some(
    {
        "tier": st.sampled_from(["Admin", "Baseline"]),
        "priority": st.integers(0, 3),
        "subject": subjects,
        "ingress": cluster_rules("from", subjects),
        "egress": cluster_rules("to", subjects | networks | st.sampled_from([{"nodes": {}}, {}])),
    }
)


def cluster_ip(number):
    return IPv4Address("10.96.0.1") + number


@pytest.fixture(scope="module")
def made():
    with world() as found:
        subnets = found.subnet(TenantId(7, 1), "10.80.0.1/24"), found.subnet(TenantId(7, 2), "10.80.1.1/24")
        found.put(objects.vpc(TenantId(7, 1), consume=True))
        found.put(objects.route_table(TenantId(7, 1), objects.route("10.96.0.0/24", "service")))
        for number, ip in enumerate(ADDRESSES):
            pod = found.pod(next(each for each in subnets if IPv4Address(ip) in each.cidr), ip)
            found.put(*objects.service(pod.nic.tenant, cluster_ip(number), (SERVICE_PORT, NUMBERS[0]), [ip]))
        found.apply()
        yield found


def side_of(counter):
    assert counter in ("policy_ingress", "policy_egress", "switched", "routed", "to_backend", "to_client")
    return counter.removeprefix("policy_") if counter.startswith("policy_") else None


def calls(made):
    """Yield a new flow for each pair and port, with the numbers of its Pods, its protocol and its port."""
    for (one, client), (other, server) in product(enumerate(made.pods), repeat=2):
        yield (
            Flow(made, client, server, SERVICE_PORT, via=str(cluster_ip(other))),
            one,
            other,
            TCP,
            NUMBERS[0],
        )
        for proto, port in CALLS if client is not server else ():
            yield Flow(made, client, server, port, proto), one, other, proto, port


@settings(max_examples=settings().max_examples // 2)
@given(
    namespaces=st.fixed_dictionaries(dict.fromkeys(NAMESPACES, labels)),
    drawn=st.lists(pods, min_size=len(ADDRESSES), max_size=len(ADDRESSES)),
    before=st.lists(policies, min_size=1, max_size=4),
    of_cluster=st.lists(cluster_specs, max_size=4),
    change=st.tuples(policies, pods, labels, st.none() | cluster_specs),
)
def test_the_program_agrees_with_the_specification(made, namespaces, drawn, before, of_cluster, change):
    members = [pod | {"ip": ip} for pod, ip in zip(drawn, ADDRESSES, strict=True)]
    written, current = Policies(made), list(before)

    def expected(one, other, proto, port):
        return denied_by(current, of_cluster, namespaces, members[one], members[other], proto.name, port)

    def write_pod(number):
        pod = members[number]
        written.pod(made.pods[number], pod["labels"], pod["namespace"], pod["ports"])

    def open_flows():
        for flow, *call in calls(made):
            side = side_of(flow.open())
            assert side == expected(*call), call
            if side is None:
                assert side_of(flow.answer(SYN | ACK)) is None, call
                yield flow, call

    reset(made)
    for name, of_namespace in namespaces.items():
        written.namespace(name, of_namespace)
    for number in range(len(members)):
        write_pod(number)
    for number, (home, spec) in enumerate(before):
        written.put(spec, f"p{number}", home)
    for number, spec in enumerate(of_cluster):
        written.cluster({"metadata": {"name": f"c{number}"}, "spec": spec})
    running = list(open_flows())

    # Policies, a Pod and a namespace change. Running connections get the same verdict as new ones.
    written.put(None, "p0", before[0][0])
    current[0], members[0] = change[0], change[1] | {"ip": ADDRESSES[0]}
    namespaces = namespaces | {"x": change[2]}
    written.put(current[0][1], "p0", current[0][0])
    if change[3]:
        of_cluster = [change[3], *of_cluster[1:]]
        written.cluster({"metadata": {"name": "c0"}, "spec": change[3]})
    write_pod(0)
    written.namespace("x", change[2])
    for flow, call in running:
        if call[2] == TCP:
            passed = [side_of(flow.answer()) is None, side_of(flow.request()) is None]
            assert passed == [expected(*call) is None] * 2, call
        else:
            assert (side_of(flow.request()) is None) == (expected(*call) is None), call
    list(open_flows())
