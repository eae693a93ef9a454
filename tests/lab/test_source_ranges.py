"""`loadBalancerSourceRanges` with real packets, also in a Service above the limit of admission."""

from __future__ import annotations

import json
from ipaddress import IPv4Address

import pytest

from juneau.control.api.resources import Pod, Service
from juneau.control.api.resources.core import BalancerAddress, BalancerStatus
from juneau.lab.settings import NODE_ADDRESS
from juneau.packetplane.bpf import abi
from juneau.packetplane.maps import pinned_map_readers
from tests.lab.endpoint_lab import EndpointLab, pod, received
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

NODE, BALANCER, NODE_PORT = str(NODE_ADDRESS), "192.0.2.80", 30_001
MANY = [f"{IPv4Address('11.0.0.0') + 2 * number}/32" for number in range(5_000)]


def web(ranges):
    ports = [
        {"name": proto.lower(), "protocol": proto, "port": 80, "targetPort": 8080, "nodePort": NODE_PORT}
        for proto in ("TCP", "UDP")
    ]
    spec = {"type": "LoadBalancer", "selector": {"app": "web"}, "ports": ports}
    metadata = {"name": "web", "annotations": {"juneau.loutres.me/vpc": "blue"}}
    spec |= {"loadBalancerSourceRanges": ranges}
    return json.dumps({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    network = (
        vpc("blue", "{service: {provider: {natSourceSubnet: blue, nodePorts: true}}}"),
        subnet("blue", "blue"),
    )
    pods = pod("web", "blue", app="web"), pod("inside"), pod("outside"), pod("node", on_node=True)
    folder = tmp_path_factory.mktemp("ranges")
    with EndpointLab(folder, *network, *pods, web([]), has_process=False).running() as lab:
        lab.admits = False
        yield lab


def allow(lab, ranges):
    """Set the ranges, and then the status, as the controller of a load balancer does."""
    lab.apply(web(ranges))
    found = lab.get(Service, "web")
    balancer = BalancerStatus(ingress=(BalancerAddress(ip=BALANCER),))
    status = found.status.model_copy(update={"load_balancer": balancer})
    lab.do(lab.lab.cluster.store.update_status(found.model_copy(update={"status": status})))
    lab.apply()


def only(lab, name):
    return [f"{lab.get(Pod, name).status.pod_ip}/32"]


def answers(lab):
    return [lab.ask(name, BALANCER) for name in ("inside", "outside")]


def test_five_thousand_ranges_are_matched_without_any_nftables_rule_or_element(lab):
    def table():
        return lab.run("node", "nft", "list", "table", "ip", "juneau_in").stdout

    with lab.listen("web"):
        allow(lab, only(lab, "inside"))
        with_one = table()
        allow(lab, MANY + only(lab, "inside"))
        assert BALANCER in table() == with_one
        assert answers(lab) == ["answered", "bpf.no_endpoint"]
        assert lab.ask("outside", NODE, NODE_PORT) == "answered", "the ranges are not about the node port"


@pytest.mark.parametrize("ranges", [["2001:db8::/32"], ["no range"], ["11.0.0.0/8"]])
def test_a_list_without_a_matching_range_allows_nobody(lab, ranges):
    allow(lab, ranges)
    with lab.listen("web"):
        assert answers(lab) == ["bpf.no_endpoint"] * 2


@pytest.mark.parametrize("spec", [abi.SOURCE_RANGE_MAP, abi.BALANCER_MAP], ids=lambda spec: spec.name)
def test_a_missing_entry_fails_closed(lab, spec):
    allow(lab, only(lab, "inside"))
    opened = pinned_map_readers.open_map(lab.cli.settings.plane, spec)
    with lab.listen("web"):
        [(key, value)] = opened.items().items()
        opened.delete(key)
        found = answers(lab)
        is_repaired = opened.get(key)  # by the resync every 30 s
        opened.set(key, value)
        opened.close()
        assert found[1] == "bpf.no_endpoint"
        assert found[0] == "bpf.no_endpoint" or is_repaired


def test_the_first_ranges_end_the_flows_of_other_clients_only(lab):
    allow(lab, [])
    with (
        lab.listen("web") as listener,
        lab.receive("web", 8080) as backend,
        lab.receive("outside") as caller,
        lab.connection("inside", BALANCER, listener) as stays,
        lab.connection("outside", BALANCER, listener) as ends,
    ):
        caller.connect((BALANCER, 80))
        caller.send(b"x")
        assert wait_until(lambda: received(backend)) == "x"
        allow(lab, only(lab, "inside"))
        assert lab.carries(stays) == "both ways"
        assert lab.send(caller, backend) == lab.send(ends.client, ends.server) == "bpf.no_endpoint"


def test_connections_continue_when_the_ranges_are_removed(lab):
    allow(lab, only(lab, "inside"))
    with lab.listen("web") as listener, lab.connection("inside", BALANCER, listener) as stays:
        allow(lab, [])
        assert lab.carries(stays) == "both ways"
        assert answers(lab) == ["answered"] * 2
