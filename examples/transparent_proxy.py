"""Relays all TCP and UDP that is routed to the TUN device `tun0`, with sockets of this process.

Clients see what they would see behind a Linux router with NAT: refusals and resets pass in both directions,
and a UDP client keeps one port for all its peers. The proxy's own sockets must take another route: move
`tun0` into the clients' network namespace.
"""

import asyncio
import errno
import resource
import signal
import socket
import struct
from contextlib import suppress

from juneau.netstack.aio import open_stack, open_tun
from juneau.netstack.limits import Limits

RECVERR = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""With this option, Linux reports ICMP errors also to a UDP socket that is not connected."""
UDP_IDLE_S = 120
"""As Linux's conntrack has for a UDP stream."""


def reason(code):
    return "closed" if code == errno.ECONNREFUSED else "unreachable"


# TCP


async def copy(reader, writer):
    while data := await reader.read(65_536):
        writer.write(data)
        await writer.drain()
    writer.write_eof()


async def tcp(request):
    """Relay a client's TCP connection to its destination. If either side fails, reset the other."""
    # Connect before accepting, so that the client gets the server's refusal.
    try:
        from_server, to_server = await asyncio.open_connection(*request.destination)
    except OSError as error:
        request.refuse(reason(error.errno))
        return

    is_complete = False
    try:
        from_client, to_client = await request.accept()
        async with asyncio.TaskGroup() as both:
            both.create_task(copy(from_client, to_server))
            both.create_task(copy(from_server, to_client))
        is_complete = True
    except* OSError:
        request.refuse()  # after `accept`, this resets the client
    finally:
        if is_complete:
            to_server.close()
        else:
            reset(to_server)


def reset(writer):
    """Close a connection with a RST. After a FIN, the server would take half an upload for a whole one."""
    if not writer.is_closing():
        no_linger = struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
        writer.transport.abort()


# UDP


class Mapping:
    """The socket for one address and port of a client. Its flows share it, as TFTP and STUN need."""

    def __init__(self, source):
        family = socket.AF_INET6 if ":" in source[0] else socket.AF_INET
        self.flows = {}  # by destination
        self.socket = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self.socket.setsockopt(*RECVERR[family], 1)
        asyncio.get_running_loop().add_reader(self.socket, self.receive)

    def send(self, data, destination):
        for _ in range(2):  # the first attempt may only report the error of an earlier datagram
            with suppress(OSError):
                self.socket.sendto(data, destination)
                return
        self.flows[destination].refuse("unreachable")

    def receive(self):
        """Read one datagram from a server and pass it to the client. Drop it if its host was never called."""
        try:
            data, sender = self.socket.recvfrom(65_536)
        except OSError:  # an ICMP error for an earlier datagram may be queued
            self.pass_on_error()
            return

        if flow := self.flows.get(sender[:2]):  # host and port; an IPv6 address has two more fields
            flow.send(data)
            return

        # A host that the client has called may answer from another port.
        for flow in self.flows.values():
            if flow.destination[0] == sender[0]:
                flow.send(data, sender=sender)
                return

    def pass_on_error(self):
        """Take one ICMP error from the socket's error queue, if any, and report it to the client."""
        with suppress(BlockingIOError):
            # The error is in the ancillary data (up to 256 bytes). The failed payload is not needed.
            _, ancillary, _, destination = self.socket.recvmsg(0, 256, socket.MSG_ERRQUEUE)
            [(_, _, extended_error)] = ancillary
            (code,) = struct.unpack_from("I", extended_error)  # sock_extended_err begins with the errno

            flow = self.flows.get(destination[:2])
            if flow and code != errno.EMSGSIZE:  # one oversized datagram is no reason to end the flow
                flow.refuse(reason(code))

    def close(self):
        asyncio.get_running_loop().remove_reader(self.socket)
        self.socket.close()


mappings = {}  # by source


async def udp(flow):
    """Relay a client's datagrams to one destination, through the socket that all flows of its port share.

    The stack cancels this task when the flow has been idle for `UDP_IDLE_S`.
    """
    if flow.source not in mappings:
        mappings[flow.source] = Mapping(flow.source)
    mapping = mappings[flow.source]
    mapping.flows[flow.destination] = flow

    # End DNS flows early. Each lookup has a new port, so they would fill the flow table and displace others.
    is_dns = flow.destination[1] == 53
    idle_s = 10 if is_dns else None
    try:
        while True:
            async with asyncio.timeout(idle_s):
                data = await flow.receive()
            mapping.send(data, flow.destination)
    except TimeoutError:
        pass
    finally:
        if mapping.flows.get(flow.destination) is flow:  # a newer flow may have replaced it
            del mapping.flows[flow.destination]
            if not mapping.flows:
                mappings.pop(flow.source).close()


async def main():
    """Run the proxy until SIGTERM."""
    # Each TCP connection and UDP mapping takes a file descriptor. Allow as many as possible, and leave at
    # least half of them for TCP.
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    limits = Limits(udp_sockets=min(max_files // 2, 16_384))

    async with open_stack("192.0.2.2", "fd00::2", fd=open_tun("tun0"), limits=limits) as stack:
        forwarder = stack.forward(tcp=tcp, udp=udp, udp_idle_s=UDP_IDLE_S)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, forwarder.close)
        await forwarder.wait_closed()


asyncio.run(main())
