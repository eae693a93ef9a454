"""Two services for test_two_workers. A module for each makes two packages of them."""

from juneau.services import VirtualService


class First(VirtualService):
    offset = 30
    tcp_ports = (9000,)

    async def handle_tcp(self, reader, writer):
        await reader.readline()  # the command of the load client
        while data := await reader.read(1 << 16):
            writer.write(data)


class Second(First):
    offset = 31
