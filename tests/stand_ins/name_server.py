"""A name server for tests of lookups through a tunnel, built with dnspython."""

import asyncio
from contextlib import closing

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset


class NameServer(asyncio.DatagramProtocol):
    """`zone` has the answers by name, as lines of a zone file. Over UDP, it truncates above 512 bytes."""

    def __init__(self, zone):
        self.zone, self.asked = zone, []
        self.change = lambda reply: [reply]

    def answer(self, data):
        query = dns.message.from_wire(data)
        reply, question = dns.message.make_response(query), query.question[0]
        self.asked.append(name := question.name.to_text(omit_final_dot=True))
        for line in self.zone.get(name, ()):
            owner, ttl, kind, value = line.split()
            if kind in ("CNAME", dns.rdatatype.to_text(question.rdtype)):
                reply.answer.append(dns.rrset.from_text(f"{owner}.", int(ttl), "IN", kind, value))
        reply.set_rcode(dns.rcode.NOERROR if name in self.zone else dns.rcode.NXDOMAIN)
        return reply

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, addr):
        for reply in self.change(self.answer(data)):
            if len(reply.to_wire(max_size=65_535)) > 512:
                reply.answer, reply.flags = [], reply.flags | dns.flags.TC
            self.transport.sendto(reply.to_wire(), addr)

    async def over_tcp(self, reader, writer):
        with closing(writer):
            query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
            writer.write(self.answer(query).to_wire(max_size=65_535, prepend_length=True))
