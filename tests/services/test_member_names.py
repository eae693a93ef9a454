"""An author can use any name that the manual does not list."""

import asyncio
import re
from contextlib import closing
from ipaddress import IPv4Address

import pytest

from juneau.model.addressing import PodFile
from juneau.services import VirtualService, VpcService
from juneau.testing.services import ServiceNetwork
from juneau.worker import members
from tests.docs.doc_blocks import ROOT

LISTED = set(
    re.findall(
        r"\w+", " ".join(re.findall(r"(?m)^\| (`.*?) \|", (ROOT / "docs/reference/services.md").read_text()))
    )
)


def test_the_manual_lists_every_public_member():
    members = {*dir(VpcService), *VirtualService.__annotations__}
    assert {name for name in members if not name.startswith("_")} <= LISTED


async def ask(host="mine"):
    reader, writer = await asyncio.open_connection(host, 7000)
    with closing(writer):
        return await reader.read()


@pytest.mark.parametrize("base", [VirtualService, VpcService])
@pytest.mark.parametrize("name", ["address", "claim", "context", "mac", "questions", "service_id"])
@pytest.mark.parametrize("place", ["object", "class", "method"])
def test_an_unlisted_name_is_the_authors(base, name, place):
    def init(self):
        if place == "object":
            setattr(self, name, "mine")

    async def handle_tcp(self, reader, writer):
        self.events_of(writer.get_extra_info("tenant"))["calls"] += 1
        value = getattr(self, name)
        writer.write((value(1, 2, 3) if place == "method" else value).encode())

    own = {"object": {}, "class": {name: "mine"}, "method": {name: lambda self, a, b, c: "mine"}}[place]
    service = type("Mine", (base,), {"tcp_ports": (7000,), "__init__": init, "handle_tcp": handle_tcp, **own})
    with ServiceNetwork(service) as net:
        assert net.run(ask(), on=net.pod("blue")) == b"mine"


def test_a_member_with_the_shape_of_a_hook_changes_nothing():
    class Mine(VpcService):
        tcp_ports, offset, service_id = (7000,), 5, 1

        def address(self, user):
            return f"{user}@example.org"

        def mac(self, key, text):
            return key + text

        async def handle_tcp(self, reader, writer):
            spec = writer.get_extra_info("spec")
            writer.write(f"{spec.addr.ip} {spec.service_id}".encode())

    with ServiceNetwork(Mine) as net:
        assert net.run(ask(), on=net.pod("blue")) == b"10.80.0.5 %d" % members.foreign_service_id("mine")


def test_variables_and_files_can_name_the_link_local_address():
    class Meta(VirtualService):
        pod_env = {"URL": "http://{link_local}:80"}  # noqa: RUF012
        pod_file = PodFile("/etc/meta/url", "{link_local}")

    given = members.claim_of(Meta(), {"meta": IPv4Address("169.254.10.1")})
    assert (given.pod_env, given.pod_file.text) == ({"URL": "http://169.254.10.1:80"}, "169.254.10.1")
    assert members.claim_of(Meta()).pod_env == {"URL": "http://{address}:80"}


def test_a_datagram_has_the_names_of_its_vpc_and_subnet_and_its_port():
    seen = []

    class Mine(VirtualService):
        udp_ports = (7, 8)

        def handle_udp(self, request, responder):
            seen.append((request.vpc, request.subnet, request.port))

    async def send():
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=("mine", 8))
        with closing(transport):
            transport.sendto(b"x")
            await asyncio.sleep(1)

    with ServiceNetwork(Mine) as net:
        net.run(send(), on=net.pod("blue"))
    assert seen == [("blue", "blue-subnet-1", 8)]
