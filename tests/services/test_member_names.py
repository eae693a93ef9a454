"""An author can use any name that the manual does not list, and overrides of 0.5.0 keep working."""

import asyncio
import re
from contextlib import closing
from ipaddress import IPv4Address

import pytest

from juneau.model.addressing import PodFile
from juneau.model.ids import Mac
from juneau.services import ServiceError, VirtualService, VpcService, members
from juneau.testing.services import ServiceNetwork
from tests.docs.doc_blocks import ROOT

LISTED = set(
    re.findall(
        r"\w+", " ".join(re.findall(r"(?m)^\| (`.*?) \|", (ROOT / "docs/reference/services.md").read_text()))
    )
)
UNLISTED = sorted({*dir(VpcService), *VirtualService.__annotations__} - LISTED)


async def ask(host="mine"):
    reader, writer = await asyncio.open_connection(host, 7000)
    with closing(writer):
        return await reader.read()


@pytest.mark.parametrize("base", [VirtualService, VpcService])
@pytest.mark.parametrize("name", [name for name in UNLISTED if not name.startswith("_")])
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


def test_overrides_and_the_context_work_as_before():
    class Old(VirtualService):
        tcp_ports, service_id = (7000,), 2000

        def address(self, where):
            return where.cidr[77]

        def mac(self, where, address):
            return Mac("0a:00:00:00:00:77")

        async def handle_tcp(self, reader, writer):
            spec = writer.get_extra_info("spec")
            writer.write(f"{spec.service_mac} {spec.service_id} {list(self.context.view().vpcs)}".encode())

    with ServiceNetwork(Old) as net:
        assert net.run(ask("10.80.0.77"), on=net.pod("blue")) == b"0a:00:00:00:00:77 2000 ['blue']"


@pytest.mark.parametrize(
    "own",
    [
        {"address": lambda self, user: f"{user}@example.org"},
        {"mac": lambda self, key, text: key + text},
        {"service_id": 500},
    ],
    ids=lambda own: next(iter(own)),
)
def test_what_looks_like_an_override_but_is_none_names_the_clash(own):
    service = type("Mine", (VirtualService,), {"tcp_ports": (7000,), **own})
    with (
        pytest.raises(ServiceError, match=f"{next(iter(own))}.* is reserved"),
        ServiceNetwork(service) as net,
    ):
        net.vpc("blue")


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
