"""The classes around those of `plain_servers` that reach their clients from a new socket."""

import plain_servers

from juneau.services import VpcService


class CallsBack(VpcService, connects_to_pods=True):
    async def serve(self, vpc):
        await plain_servers.calls_back("0.0.0.0")


class AnyioUdp(CallsBack):
    async def serve(self, vpc):
        await plain_servers.anyio_udp("0.0.0.0")


class AddReader(CallsBack):
    async def serve(self, vpc):
        await plain_servers.add_reader("0.0.0.0")


class Tftp(CallsBack):
    async def serve(self, vpc):
        await plain_servers.tftp("0.0.0.0")


class TftpConnected(CallsBack):
    async def serve(self, vpc):
        await plain_servers.tftp_connected("0.0.0.0")
