"""examples/shop/README.md, and what else holds for its two tenants. The tests build on each other."""

from __future__ import annotations

import json

import pytest

from tests.e2e import external_server, shop_example
from tests.e2e.objects import ours, service
from tests.e2e.shop_example import FIRST
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

BALANCER = "192.0.2.80"


@pytest.fixture(scope="module")
def far(juneau, tmp_path_factory):
    with shop_example.outside(juneau, tmp_path_factory.mktemp("outside")) as server:
        yield server


@pytest.fixture(scope="module")
def ingress(juneau):
    with shop_example.traefik(juneau) as address:
        yield address


@pytest.fixture(scope="module")
def shops(juneau, far, ingress, shop_image):
    with shop_example.running(juneau, ingress):
        yield juneau


def get(host, url, *options):
    return host.run("curl", "-sS", "--max-time", "3", *options, url, check=False).stdout.strip()


def in_shop(cluster, *command):
    return cluster.kubectl("exec", "-n=north", "deployment/shop", "--", *command, check=False).strip()


def node_port(cluster, name="shop"):
    return cluster.kubectl("get", "-n=north", f"service/{name}", "-o=jsonpath={.spec.ports[0].nodePort}")


def test_the_walk_through(shops):
    shop_example.check_requests(shops)


def test_the_api_server_answers_by_name_and_nothing_else_of_the_cluster_does(shops):
    authority = "--cacert", "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
    assert "gitVersion" in in_shop(shops, "curl", "-sS", *authority, "https://kubernetes.default.svc/version")
    path = "-o=jsonpath={.endpoints[0].addresses[0]}:{.ports[0].port}"
    behind = shops.kubectl("get", "endpointslice/kubernetes", path)
    for address in ("10.96.0.10:53", "10.96.0.1:80", behind, f"{shops.nodes[0].address}:10250"):
        assert in_shop(shops, "nc", "-z", "-w1", *address.split(":")).endswith("exit code 1"), address


def test_every_node_answers_a_client_outside_and_itself(shops, far):
    for node in shops.nodes:
        url = f"http://{node.address}:{node_port(shops)}/"
        wait_until(lambda: get(far, url) == get(node, url) == "I am north")  # noqa: B023


def test_an_ingress_that_names_the_vpc_service_is_warned_that_it_reaches_another_host(shops, ingress):
    shops.apply(service("direct", "north", selector={"app": "shop"}, ports=[{"port": 80}]))
    create = "create", "-n=north", "ingress", "direct", "--rule=direct.example/*=direct:80"
    warning = "a host with a Pod's address (name direct-juneau"  # the API server waits only 1 s for it
    wait_until(lambda: warning in shops.kubectl(*create, "--dry-run=server"))
    shops.kubectl(*create)
    url = f"http://{ingress}/"
    wait_until(lambda: get(shops.nodes[0], url, "-H", "Host: direct.example") == "another host")
    assert get(shops.nodes[0], url, "-H", "Host: north.example", "--max-time", "60") == "I am north"


def test_a_load_balancer_answers_the_clients_of_its_ranges(shops, far):
    ranges = [f"{external_server.ADDRESS}/32"]
    spec = {"type": "LoadBalancer", "selector": {"app": "shop"}, "loadBalancerSourceRanges": ranges}
    shops.apply(service("balanced", "north", **spec))
    status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": BALANCER}]}}})
    shops.kubectl(
        "patch", "-n=north", "service/balanced", "--subresource=status", "--type=merge", "-p", status
    )
    shops.router.run("ip", "route", "add", BALANCER, "via", str(shops.nodes[0].address))
    try:
        wait_until(lambda: get(far, f"http://{BALANCER}/") == "I am north")
        assert "timed out" in get(far, f"http://{BALANCER}/", "--interface", FIRST[0]).lower()
    finally:
        shops.router.run("ip", "route", "delete", BALANCER)


def test_the_owner_of_the_vpc_disables_ingress_again(shops, far):
    url = f"http://{shops.nodes[0].address}:{node_port(shops)}/"
    shops.apply(ours("Vpc", "north", service={"provider": {"natSourceSubnet": "north-nodes"}}))
    wait_until(lambda: "curl: (7)" in get(far, url))
    wait_until(lambda: in_shop(shops, "nc", "-z", "-w1", "10.96.0.1", "443").endswith("exit code 1"))
    change = "patch", "-n=north", "service/direct", "--dry-run=server", "-p", '{"spec": {"type": "NodePort"}}'
    wait_until(lambda: "Warning: Service north/direct: Vpc north does not allow" in shops.kubectl(*change))
