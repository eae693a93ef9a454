"""The example of docs/operate/network-policy.md, with real packets. gateway_lab.py shows the topology."""

import json
import socket

import dns.message
import dns.query
import pytest
import yaml

from bench.peers.nameserver import node_nameserver
from juneau.node.observe import client
from tests.docs.doc_blocks import block
from tests.lab.gateway_lab import CLIENT, NARROW, PUBLIC, egress_manifests, world_with
from tests.lab.labcli import pod
from tests.manifests.cluster_policies import egress, manifest
from tests.manifests.manifest_text import ours, subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

PAGE = "docs/operate/network-policy.md"
HOSTS = {"packages.example.com": PUBLIC, "files.cdn.example.com": PUBLIC, "other.test": NARROW}
REST = "ClusterNetworkPolicy sandboxes, egress rule 3 (rest)"


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    objects = [
        yaml.safe_load(block(PAGE, "sandboxes", "yaml")),
        manifest(egress("Accept", {"networks": ["10.80.0.3/32"]}), priority=1, version="v1alpha2"),
        {
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": "default", "labels": {"sandbox": "true"}},
        },
    ]
    parts = [
        vpc("blue", "{flowLog: Denials, virtualServices: {proxy: {enabled: true, allow: ['*']}}}"),
        subnet("blue", "blue"),
        ours("DNSZone", "own", "{vpc: blue, domain: own.cdn.example.com}"),
        ours("DNSRecord", "own", f"{{zone: own, name: www, sources: [{{ip: {NARROW}}}]}}"),
        *map(json.dumps, objects),
    ]
    text = "\n---\n".join(parts) + "\n" + egress_manifests("blue") + pod("blue", "blue", CLIENT)
    folder = tmp_path_factory.mktemp("cluster-policy")
    with (
        world_with(folder, text) as made,
        node_nameserver(made.lab.netns, folder, HOSTS),
        made.inside("servers", lambda: socket.create_server(("", 443))),
    ):
        plug_in_proxy(made)
        yield made


def plug_in_proxy(world):
    """The proxy's sockets are in the namespace in which the lab was started."""
    world.names["host"] = world.lab.netns
    link = f"ip link add host type veth peer out netns {world.lab.netns}"
    world.shell("router", f"{link}; ip addr add 198.51.100.1/24 dev host; ip link set host up")
    up = "ip addr add 198.51.100.2/24 dev out; ip link set out up"
    world.shell("host", f"{up}; ip route add 11.0.0.0/24 via 198.51.100.1")


def resolve(world, name):
    query = dns.message.make_query(name, "A")
    return world.inside("blue", lambda: dns.query.udp(query, "10.80.0.2", timeout=60)).answer[-1][0].address


def trace(world, address):
    return client.get(world.lab.state.control, "trace", {"source": "blue", "target": f"{address}:443"})


def wait_logged(world, reporter):
    read = world.lab.state.node_log.read_text
    wait_until(
        lambda: any(REST in line and f'"{reporter}"' in line for line in read().splitlines()), timeout_s=60
    )


def test_a_listed_name_is_open_after_its_lookup(world):
    with world.socket("blue") as caller:
        caller.connect((resolve(world, "Packages.example.com."), 443))
    assert any("egress rule 2 (packages)" in step for step in trace(world, PUBLIC)["path"])


@pytest.mark.parametrize("name", ["other.test", "www.own.cdn.example.com"])
def test_another_name_or_a_tenants_zone_resolves_but_opens_nothing(world, name):
    with world.socket("blue") as caller:
        caller.setblocking(False)
        caller.connect_ex((resolve(world, name), 443))
    [row] = wait_until(lambda: world.lab.json("denials"))
    assert (row["peer"], row["policies"]) == (NARROW, [REST])
    found = trace(world, NARROW)
    assert found["cause"] == f"egress of Pod default/blue is denied by {REST}"
    assert "domainNames" in found["advice"]
    wait_logged(world, "policy")


def test_the_proxy_applies_the_same_rules(world):
    def status(host):
        with world.socket("blue") as caller:
            caller.connect(("10.80.0.3", 3128))
            caller.sendall(f"CONNECT {host}:443 HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            return int(caller.recv(4096).split()[1])

    assert status("files.cdn.example.com") == 200
    assert {status(host) for host in ("other.test", "www.own.cdn.example.com", PUBLIC)} == {403}
    wait_logged(world, "proxy")
