"""Identity, link-local addresses and Secrets of services, on the simulated network."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from juneau.netstack.types import Misuse
from juneau.services import PacketRequest, ServiceError, VirtualService
from juneau.testing.services import ServiceNetwork

FIXED = "169.254.200.1"


class Who(VirtualService):
    tcp_ports = udp_ports = (7,)

    def __init__(self):
        self.pods = []

    async def handle_tcp(self, reader, writer):
        while await reader.readline():
            self.pods.append(writer.get_extra_info("pod"))
            writer.write(writer.get_extra_info("subnet").encode() + b"\n")

    async def handle_udp(self, request, responder):
        tenant, _, _, _, _ = request
        await asyncio.sleep(1)  # other datagrams arrive meanwhile
        self.pods.append(request.pod)
        return self.view.subnet_by_vni[tenant.subnet_id].name.encode()


async def tcp(host="who"):
    reader, writer = await asyncio.open_connection(host, 7)
    try:
        writer.write(b"\n")
        return (await reader.readline()).decode().strip()
    finally:
        writer.close()


async def udp(host="who"):
    class Client(asyncio.DatagramProtocol):
        def datagram_received(self, data, addr):
            answer.set_result(data.decode())

    loop = asyncio.get_running_loop()
    answer = loop.create_future()
    transport, _ = await loop.create_datagram_endpoint(Client, remote_addr=(host, 7))
    transport.sendto(b"?")
    try:
        return await answer
    finally:
        transport.close()


both = pytest.mark.parametrize("ask", [tcp, udp])


@both
def test_pods_with_one_address_are_told_apart(ask):
    with ServiceNetwork(who := Who()) as net:
        blue = net.pod("blue", name="a", namespace="shop", service_account="web", labels={"x": "1"})
        green, unknown = net.pod("green", name="b"), net.pod("red")
        net.identities[unknown] = None
        for pod in (blue, green, unknown):
            net.run(ask(), on=pod, timeout=60)
    a, b, nobody = who.pods
    assert (a.namespace, a.name, a.service_account, a.node, a.labels) == (
        "shop",
        "a",
        "web",
        "node",
        {"x": "1"},
    )
    assert (b.namespace, b.name, b.service_account, nobody) == ("default", "b", "default", None)
    assert a.uid != b.uid


def test_a_waiting_request_keeps_its_sender():
    with ServiceNetwork(who := Who()) as net:
        pods = [net.pod("blue", name=name) for name in "ab"]

        async def together():
            await asyncio.gather(*(pod.create_task(udp()) for pod in pods))

        net.run(together(), on=pods[0], timeout=60)
    assert sorted(pod.name for pod in who.pods) == ["a", "b"]


def test_a_request_that_a_program_makes_has_no_pod():
    request = PacketRequest(None, 1, None, ("10.80.0.10", 9), b"a")._replace(payload=b"b")
    assert (request.pod, request.client_port, len(request)) == (None, 9, 5)


def test_an_open_connection_sees_new_labels():
    async def relabel():
        reader, writer = await asyncio.open_connection("who", 7)
        for state in ("warm", "claimed"):
            net.identities[pod] = replace(net.identities[pod], labels={"state": state})
            writer.write(b"\n")
            await reader.readline()
        writer.close()

    with ServiceNetwork(who := Who()) as net:
        pod = net.pod("blue")
        net.run(relabel(), on=pod, timeout=60)
    assert [each.labels["state"] for each in who.pods] == ["warm", "claimed"]


@both
def test_each_subnet_has_its_own_binding_at_the_link_local_address(ask):
    with ServiceNetwork(Who(), link_local={"who": FIXED}) as net:
        net.vpc("blue", "10.80.0.0/24", "10.80.1.0/24")
        pods = net.pod("blue"), net.pod("blue", "10.80.1.10"), net.pod("green")
        names = ["blue-subnet-1", "blue-subnet-2", "green-subnet-1"]
        for host in (FIXED, "who.juneau.cluster.local"):
            assert [net.run(ask(host), on=pod, timeout=60) for pod in pods] == names
        first, second = (net.view.subnets[name] for name in names[:2])
        net.remove(first)
        assert net.run(ask(FIXED), on=pods[1], timeout=60) == second.name
        net.remove(second)
        net.put(first)
        assert net.run(ask(FIXED), on=pods[0], timeout=60) == first.name


def test_a_server_that_is_closed_leaves_the_link_local_address_too():
    class Once(VirtualService):
        udp_ports = (9,)

        async def serve(self, vpc):
            async def greet(reader, writer):
                writer.write(b"once" + await reader.readline())
                writer.close()
                server.close()

            server = await asyncio.start_server(greet, port=7)

    with ServiceNetwork(Once(), link_local={"once": FIXED}) as net:
        pod = net.pod("blue")
        assert net.run(tcp(FIXED), on=pod, timeout=60) == "once"
        with pytest.raises(ConnectionError):
            net.run(tcp(FIXED), on=pod, timeout=60)


def test_link_local_addresses_that_cannot_be_honoured():
    with pytest.raises(Misuse, match="no service other runs here"):
        ServiceNetwork(Who(), link_local={"other": FIXED})
    with (
        ServiceNetwork(Who(), link_local={"who": FIXED}) as net,
        pytest.raises(ServiceError, match="is inside subnet"),
    ):
        net.vpc("blue", "169.254.200.0/24")


def test_secrets():
    with ServiceNetwork(who := Who(), secrets={"key": b"1"}) as net:
        assert who.read_secret("key") == b"1"
        del net.secrets["key"]
        with pytest.raises(KeyError, match="no Secret with this key"):
            who.read_secret("key")
