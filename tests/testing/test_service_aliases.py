"""DNS aliases of services in a ServiceNetwork."""

import asyncio
import socket
from dataclasses import replace

import pytest

from juneau.netstack.types import Misuse
from juneau.services import ServiceSettings, VpcService
from juneau.testing.services import ServiceNetwork

HOST = "api.example.com"
ALIASES = {"dns": {"aliases": {HOST: "front"}}}


class Front(VpcService):
    tcp_ports = (7,)
    settings_class = ServiceSettings

    async def handle_tcp(self, reader, writer):
        writer.write(b"front of " + await call())


async def real_host():
    def handle(reader, writer):
        writer.write(b"the real host")
        writer.close()

    await (await asyncio.start_server(handle, port=7)).serve_forever()


async def call(host=HOST):
    try:
        reader, writer = await asyncio.open_connection(host, 7)
    except socket.gaierror as error:
        return error.errno
    answer = await reader.read()
    writer.close()
    return answer


def test_pods_reach_the_service_and_the_service_reaches_the_real_host():
    with ServiceNetwork(Front) as net:
        net.host(HOST, boot=real_host)
        vpc = net.vpc("blue", settings=ALIASES)
        blue, green = net.pod("blue"), net.pod("green")
        assert net.run(call(), on=blue) == b"front of the real host"
        assert net.run(call(f"files.{HOST}"), on=blue) == socket.EAI_NONAME
        assert net.run(call(), on=green) == socket.EAI_NONAME

        # glibc reports SERVFAIL as EAI_AGAIN.
        net.put(replace(vpc, settings=ALIASES | {"front": {"enabled": False}}))
        assert net.run(call(), on=blue) == socket.EAI_AGAIN

        net.put(replace(vpc, settings={}))
        assert net.run(call(), on=blue) == socket.EAI_NONAME


@pytest.mark.parametrize(
    ("dns", "message"),
    [({"aliases": {"*.example.com": "front"}}, "dns.aliases: "), ({"allow": []}, "no service dns runs here")],
)
def test_dns_settings_that_would_have_no_effect_are_refused(dns, message):
    with ServiceNetwork(Front) as net, pytest.raises(Misuse, match=message):
        net.vpc("blue", settings={"dns": dns})
