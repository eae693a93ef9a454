"""Specs of NetworkPolicies that are as expensive as their size allows. By default, each is still admitted."""

from ipaddress import IPv4Address

from juneau.control.api.resources import NetworkPolicy


def resource(spec, name="large", namespace="shop"):
    return NetworkPolicy.model_validate({"metadata": {"name": name, "namespace": namespace}, "spec": spec})


def ports(count, first=1):
    """No two are adjacent, so each needs an entry."""
    return [{"port": first + 2 * number} for number in range(count)]


def exceptions(count=1_000, port_count=3_998):
    """Scattered exceptions leave about 22 prefixes each."""
    gaps = [f"{IPv4Address(0x0100_0001 + number * (0xD000_0000 // count))}/32" for number in range(count)]
    block = {"cidr": "0.0.0.0/0", "except": gaps}
    return {"podSelector": {}, "egress": [{"to": [{"ipBlock": block}], "ports": ports(port_count)}]}


def nested_blocks(count=800, port_count=2_500):
    """Each small block has a port of its own, and all ports of the block around it."""
    rules = [{"to": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": ports(port_count)}]
    for number in range(count):
        block = {"cidr": f"{IPv4Address(0x0A00_0000 + 2 * number)}/32"}
        rules.append({"to": [{"ipBlock": block}], "ports": [{"port": 20_000 + number}]})
    return {"podSelector": {}, "egress": rules}


def selectors(count=512, port_count=32):
    """Selector n matches the Pods of all namespaces that lack the label `ln`, so no index narrows it."""
    terms = ({"key": f"l{number}", "operator": "DoesNotExist"} for number in range(count))
    peers = [{"namespaceSelector": {}, "podSelector": {"matchExpressions": [term]}} for term in terms]
    return {"podSelector": {}, "egress": [{"to": peers, "ports": ports(port_count)}]}
