"""Two nodes disagree about the route to a range of addresses that several Subnets have.

The receiver's node must not take the sender for a Pod of the Subnet to which its own route leads.
"""

from ipaddress import IPv4Address, IPv4Network

import pytest

from juneau.model.ids import TenantId
from tests.packetplane.plane_endpoints import PORT, TARGET, echo, hello, running, say
from tests.packetplane.plane_two_nodes import ONE, TWO, cluster
from tests.stand_ins import plane_objects as objects
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

HUB, ANNEX = TenantId(6, 60), TenantId(6, 0xABCDEF)
"""Two Subnets of the receiver's VPC. ANNEX has the same addresses as ONE and TWO."""
HUB_CIDR, SHARED_CIDR = IPv4Network("10.70.0.0/24"), IPv4Network("10.80.0.0/24")
SENDER, RECEIVER = "10.80.0.10", "10.70.0.10"
ENDPOINT, CLUSTER_IP = IPv4Address("10.70.255.2"), IPv4Address("10.96.0.1")
TO_POOL = objects.route("10.70.255.0/28", "vpcEndpoint")

SEND = "import socket; socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b'x', ('%s', %d))"
SOURCE_MAC = """
import socket
link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(0x0800))
link.settimeout(60)
input()
print("listening")
input()
print(link.recv(2048)[6:12].hex(":"))
"""


class Network:
    def __init__(self, made):
        self.sending, self.receiving = made.nodes
        for node in made.nodes:
            node.subnets[HUB] = node.world.subnet(HUB, "10.70.0.1/24")
            for peer in (ONE, TWO):
                node.world.view.put(objects.route_table(peer, objects.peering(HUB_CIDR, HUB)))
        self.senders = {peer: self.sending.pod(peer, SENDER) for peer in (ONE, TWO)}
        self.receiver = self.receiving.pod(HUB, RECEIVER)
        made.apply()

    def route(self, node, peer):
        node.world.put(objects.route_table(HUB, objects.peering(SHARED_CIDR, peer)))

    def arrives(self, sender, ip=RECEIVER, port=TARGET):
        """Send a datagram to a closed port. Return whether it arrives, or is dropped as `no_way_back`."""

        def outcomes():
            return self.receiver.snmp("Udp", "NoPorts"), self.receiving.world.counts()["no_way_back"]

        arrived, dropped = before = outcomes()
        sender.python(SEND % (ip, port))
        wait_until(lambda: outcomes() != before)
        return {(arrived + 1, dropped): True, (arrived, dropped + 1): False}[outcomes()]


@pytest.fixture(scope="module")
def network():
    with cluster() as made:
        yield Network(made)


def test_a_pod_of_one_peer_is_not_taken_for_a_pod_of_another(network):
    for node in (network.sending, network.receiving):
        network.route(node, ONE)
    assert network.arrives(network.senders[ONE])

    network.route(network.sending, TWO)
    assert not network.arrives(network.senders[TWO]), "the receiver's node has the old route"

    network.route(network.receiving, TWO)
    assert network.arrives(network.senders[TWO])
    assert network.senders[TWO].pings(RECEIVER)

    network.route(network.receiving, ONE)
    assert not network.arrives(network.senders[TWO]), "the sender's node has the old route"


def test_the_receiver_sees_the_mac_of_its_gateway(network):
    for node in (network.sending, network.receiving):
        network.route(node, ONE)
    with running(network.receiver, SOURCE_MAC) as capture:
        assert say(capture) == "listening"
        assert network.arrives(network.senders[ONE])
        assert say(capture) == str(objects.GATEWAY_MAC)


def test_a_pod_of_a_new_subnet_is_not_taken_for_a_pod_of_a_former_peer(network):
    def replace_peering_by_subnet(node):
        node.world.put(objects.route_table(HUB, TO_POOL))
        node.subnets[ANNEX] = node.world.subnet(ANNEX, "10.80.0.1/24")
        node.world.put(*objects.service(HUB, CLUSTER_IP, (PORT, TARGET), [RECEIVER]))
        node.world.put(objects.endpoint(HUB, ENDPOINT, CLUSTER_IP))

    sending, receiving = network.sending, network.receiving
    network.route(receiving, ONE)
    replace_peering_by_subnet(sending)
    sender = sending.pod(ANNEX, SENDER)
    sending.do(sending.world.apply)
    try:
        assert not network.arrives(sender)
        assert not network.arrives(sender, ENDPOINT, PORT)

        replace_peering_by_subnet(receiving)
        receiving.world.view.put(sending.object_of(sender))
        receiving.do(receiving.world.apply)
        assert network.arrives(sender)
        with echo(network.receiver, "hub"):
            assert hello(sender, str(ENDPOINT))[:2] == ["hub", SENDER]
    finally:
        sending.do(lambda: sending.world.remove_pod(sender))
        for node in (sending, receiving):
            node.world.view.remove(objects.subnet(ANNEX, "10.80.0.1/24"))
            node.do(node.world.apply)
