"""A well-behaved service, in a worker of its own."""

from juneau.services import VirtualService


class Neighbour(VirtualService):
    offset = 21
    tcp_ports = udp_ports = (7200,)

    async def handle_tcp(self, reader, writer):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()

    def handle_udp(self, request, responder):
        return request.payload
