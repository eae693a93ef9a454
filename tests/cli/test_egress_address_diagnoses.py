"""`trace`, `describe` and `audit` name the holder of an egress address, or say what is wrong with it."""

import pytest

from tests.cli.nat_gateway_objects import API, BLUE, TABLE
from tests.cli.simulated_cluster import ours, world

ADDRESS = "192.0.2.50"
TRACE = "trace --from client --to 11.0.0.10:443"
COMMANDS = (TRACE, "describe natgateway out", "describe vpc blue", "audit")


@pytest.fixture
def cluster():
    owner = ours("Vpc", "blue", egressAddresses=[ADDRESS])
    with world(
        *BLUE, API, owner, ours("NATGateway", "out", vpc="blue", egressAddress=ADDRESS), TABLE
    ) as made:
        made.has_host_link = True
        yield made


def causes(cluster, command):
    return " ".join(problem["cause"] for problem in cluster.run(command).problems)


def test_the_holder_is_named(cluster):
    cluster.addresses["two"][ADDRESS] = "eth0"

    for command in COMMANDS:
        facts, problems = cluster.run(command)
        assert (facts["egress address"], problems) == ([f"{ADDRESS}, held by node two"], [])
    assert cluster.tested_paths == [("one", "two")]
    assert f"NATGateway out: from {ADDRESS}" in cluster.run(TRACE).facts["through"]


@pytest.mark.parametrize(
    ("interfaces", "cause"),
    [
        ({}, "no node with juneau holds the egress address"),
        ({"one": "eth0", "two": "eth0"}, "2 nodes (one, two) hold the egress address"),
        ({"two": "eth1"}, "on eth1, which is not supported"),
    ],
)
def test_a_wrong_holder_is_a_problem(cluster, interfaces, cause):
    for node, interface in interfaces.items():
        cluster.addresses[node][ADDRESS] = interface

    for command in COMMANDS:
        assert cause in causes(cluster, command)


def test_a_node_that_cannot_answer_is_not_said_to_lack_the_address(cluster):
    cluster.down.add("two")
    assert "no node that has answered holds" in causes(cluster, "describe natgateway out")


def test_an_address_that_the_vpc_has_lost_is_the_cause(cluster):
    cluster.apply(ours("Vpc", "blue"))
    assert f"{ADDRESS} is not assigned to Vpc blue" in causes(cluster, TRACE)


def test_no_gateway_reaches_the_address(cluster):
    assert "because it is a node's" in causes(cluster, f"trace --from client --to {ADDRESS}:22")
