"""Settings of services for single VPCs and Subnets, and the built-in DNS, in a ServiceNetwork."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from typing import Annotated

import pytest
from pydantic import Field

from juneau.services import ServiceError, ServiceSettings, VirtualService
from juneau.services.built_in.dns.service import DnsService
from juneau.testing.services import ServiceNetwork


class RepeatSettings(ServiceSettings):
    times: Annotated[int, Field(ge=1)] = 1


class Repeat(VirtualService):
    tcp_ports = (7,)
    settings_class = RepeatSettings

    async def handle_tcp(self, reader, writer):
        writer.write(b"x" * self.settings_of(writer.get_extra_info("tenant")).times)
        await writer.drain()


async def count():
    reader, writer = await asyncio.open_connection("repeat", 7)
    received = await reader.read()
    writer.close()
    return len(received)


def test_settings_of_a_vpc_and_a_subnet():
    with ServiceNetwork(Repeat()) as net:
        net.vpc("blue", settings={"repeat": {"times": 3}})
        blue, green = net.pod("blue"), net.pod("green")
        assert [net.run(count(), on=pod) for pod in (blue, green)] == [3, 1]
        net.put(replace(net.view.subnets["green-subnet-1"], settings={"repeat": {"times": 5}}))
        assert [net.run(count(), on=pod) for pod in (blue, green)] == [3, 5]
        with pytest.raises(ServiceError, match="times"):
            net.vpc("red", settings={"repeat": {"times": 0}})


def test_dns():
    with ServiceNetwork(DnsService()) as net:
        pod = net.pod("blue")
        query = b"\x12\x34\x01\x00\x00\x01" + bytes(6) + b"\x07cluster\x05local\x00\x00\x06\x00\x01"  # SOA
        with net.entered(pod), socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.settimeout(5)
            sock.sendto(query, ("dns", 53))
            answer = sock.recv(1000)
        assert answer[:2] == query[:2]
        assert answer[3] & 15 == 0  # NOERROR
