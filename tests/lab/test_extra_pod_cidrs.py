"""Extra CIDRs of the cluster network, with real packets. gateway_lab.py shows the topology."""

import pytest

from juneau.node.observe import client
from tests.lab.gateway_lab import LISTED, MANIFESTS, NODE, UNLISTED, gateway, world_with
from tests.manifests.manifest_text import vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

DATABASE, SECOND_POOL = LISTED, UNLISTED
"""As on EKS, one private range has both."""
PROXY = "{virtualServices: {proxy: {enabled: true, allow: ['192.168.0.0/16:8080']}}}"


def test_gateways_and_the_proxy_reach_a_database_but_no_pod_cidr(tmp_path):
    with world_with(tmp_path, MANIFESTS, "--extra-pod-cidr=192.168.8.0/24") as world:

        def ask(what, **query):
            return client.get(world.lab.state.control, what, query)

        def connect(address):
            with world.socket("green") as caller:
                if caller.connect_ex(("10.80.0.3", 3128)):
                    return b""
                caller.sendall(f"CONNECT {address}:8080 HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
                return caller.recv(12)

        world.apply(vpc("green", PROXY) + gateway("green", "192.168.0.0/16"))
        wait_until(lambda: ask("trace", source="green", target="192.168.9.1")["result"] == "passes")
        with world.udp("servers", ("", 8080)) as server, world.udp("green") as sender:
            sender.sendto(b"to a Pod", (SECOND_POOL, 8080))
            sender.sendto(b"to the database", (DATABASE, 8080))
            data, (source, _) = server.recvfrom(100)
        assert (data, source) == (b"to the database", NODE)
        assert ask("drops")["plane"]["bpf.gateway_forbidden"] == 1
        assert "in the cluster's Pod range" in ask("trace", source="green", target=SECOND_POOL)["cause"]

        # The proxy's sockets are in the namespace that acts as the host, which has no route.
        assert wait_until(lambda: connect(SECOND_POOL)) == b"HTTP/1.1 403"
        assert connect(DATABASE) == b"HTTP/1.1 502"
