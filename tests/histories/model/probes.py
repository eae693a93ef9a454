"""Who dials what. Everybody tries everything, whether it is allowed or not."""

from functools import lru_cache
from typing import NamedTuple

from tests.histories.model import addresses as at


class Probe(NamedTuple):
    sender: str
    """A *place*: a Pod's life, a node's name, or OUTSIDE."""
    address: str
    port: int
    protocol: str


@lru_cache(maxsize=4)
def probes(config, earlier, protocol):
    """Return the probes for `config`. They include the addresses of `earlier`, which a stale node serves."""

    def recent(kind):
        return [*earlier.all(kind), *config.all(kind)]

    pods = {(pod.address, at.PORT) for pod in recent("Pod")}
    services = {(each.spec["clusterIP"], at.SERVICE_PORT) for each in recent("Service")}
    endpoints = {(each.spec["address"], at.SERVICE_PORT) for each in recent("VpcEndpoint")}
    node_ports = [(address, port) for address in at.NODES.values() for port in at.NODE_PORTS]
    machines = [*at.UPSTREAM_NAMES.values(), at.API_SERVER, at.LINK_LOCAL_SERVER, at.EGRESS_ADDRESSES[0]]
    targets = [
        *sorted(pods | services | endpoints),
        *((address, at.PORT) for address in machines),
        *node_ports[1:3],  # each port once, on different nodes
        (at.PUBLIC_SERVER, 80),
        (at.API_CLUSTER_IP, 443),
    ]

    found = [Probe(at.OUTSIDE, *target, protocol) for target in node_ports]
    found += [Probe("one", *target, protocol) for target in sorted(pods | services)]
    for pod in config.all("Pod"):
        found += [Probe(pod.life, *target, protocol) for target in targets if target[0] != pod.address]
    return found
