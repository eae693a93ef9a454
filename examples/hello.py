"""A network service is a coroutine. Run it: `juneau serve examples/hello.py:handle --tcp 8080`."""

from juneau.services import VpcService


async def handle(reader, writer):
    try:
        while (await reader.readline()).strip():  # an empty line ends the HTTP header
            pass
    except ValueError:  # a line over 64 KiB
        return

    # Pods of different VPCs may have one address, so the connection also says where it comes from.
    client, _ = writer.get_extra_info("peername")
    service = writer.get_extra_info("service")
    vpc = writer.get_extra_info("vpc")
    tenant = writer.get_extra_info("tenant")

    body = f"hello {client}, this is {service} of {vpc} ({tenant.vpc_id}/{tenant.subnet_id})\n"
    header = f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    writer.write((header + body).encode())
    await writer.drain()


class Hello(VpcService):
    """Answers in every Subnet at `.3`: `juneau lab up … --service examples/hello.py:Hello`."""

    # The demo shows two VPCs that call the very same address. No Pod ever gets .3, but on a cluster the
    # built-in NTP, syslog and HTTP proxy take that address wherever they are enabled.
    offset = 3
    tcp_ports = (8080,)
    handle_tcp = staticmethod(handle)
