"""If a server is slow, silent or failing for one family or both, the resolver finds what glibc finds."""

import asyncio
import itertools
import json
import socket
import sys
from contextlib import closing

import dns.flags
import dns.message
import dns.rcode
import pytest

from juneau.tunnel import Resolver
from tests.stand_ins.linked_stacks import two_stacks
from tests.stand_ins.name_server import NameServer
from tests.stand_ins.own_namespace import new_namespace

pytestmark = [pytest.mark.root, pytest.mark.slow]

TIMEOUT_S, ATTEMPTS = 2, 2
BEHAVIOURS = ["answer", "late", "second", "empty", "lame", "servfail", "refused", "silent"]
"""`second`: only the second query is answered. `lame`: an empty reply without recursion."""
NAMES = [f"{a}.{aaaa}.test" for a, aaaa in itertools.product(BEHAVIOURS, repeat=2)]
ZONE = {name: [f"{name} 60 A 192.0.2.7", f"{name} 60 AAAA 2001:db8::7"] for name in NAMES} | {
    "alias.test": ["alias.test 60 CNAME other.test.", "other.test 60 A 192.0.2.8"],
    "many.test": [f"many.test 60 A 192.0.2.{n}" for n in range(60)],
}
ASKED = [*ZONE, "missing.test", "ALIAS.test."]
GLIBC = """
import concurrent.futures, json, socket, sys

def look_up(name):
    try:
        return sorted({row[4][0] for row in socket.getaddrinfo(name, 80)})
    except socket.gaierror as error:
        return error.errno

print(json.dumps(list(concurrent.futures.ThreadPoolExecutor(100).map(look_up, sys.argv[1:]))))
"""


class Moody(NameServer):
    """The first label of a name says what it does with A, and the second with AAAA."""

    def __init__(self):
        super().__init__(ZONE | {"ALIAS.test": ZONE["alias.test"]})
        self._seen = set()
        self.change = self._change

    def answer(self, data):
        reply = super().answer(data)
        reply.flags |= dns.flags.RA
        return reply

    def _change(self, reply):
        question = reply.question[0]
        behaviour = question.name.labels[question.rdtype.name == "AAAA"].decode()
        is_first = (question.name, question.rdtype) not in self._seen
        self._seen.add((question.name, question.rdtype))
        if behaviour == "lame":
            reply.flags &= ~dns.flags.RA
        if behaviour in ("empty", "lame", "servfail", "refused"):
            reply.answer = []
        if behaviour in ("servfail", "refused"):
            reply.set_rcode(dns.rcode.from_text(behaviour))
        return [] if behaviour == "silent" or (behaviour == "second" and is_first) else [reply]

    def datagram_received(self, data, addr):
        question = dns.message.from_wire(data).question[0]
        is_late = question.name.labels[question.rdtype.name == "AAAA"] == b"late"
        asyncio.get_running_loop().call_later(0.4 if is_late else 0, super().datagram_received, data, addr)


async def of_glibc(folder):
    (folder / "resolv.conf").write_text(
        f"nameserver 127.0.0.1\noptions timeout:{TIMEOUT_S} attempts:{ATTEMPTS}\n"
    )
    names, script = Moody(), f'mount --bind {folder}/resolv.conf /etc/resolv.conf && exec "$@"'
    with new_namespace():
        udp, tcp = socket.socket(type=socket.SOCK_DGRAM), socket.create_server(("127.0.0.1", 53))
        udp.bind(("127.0.0.1", 53))
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(lambda: names, sock=udp)
        with closing(transport), closing(await asyncio.start_server(both_over_tcp(names), sock=tcp)):
            command = "unshare", "--mount", "sh", "-c", script, "-", sys.executable, "-c", GLIBC, *ASKED
            process = await asyncio.create_subprocess_exec(*command, stdout=-1)
            return json.loads((await process.communicate())[0])


def both_over_tcp(names):
    """glibc sends both queries on one connection."""

    async def serve(reader, writer):
        with closing(writer):
            while size := await reader.read(2):
                query = await reader.readexactly(int.from_bytes(size))
                writer.write(names.answer(query).to_wire(max_size=65_535, prepend_length=True))

    return serve


async def of_ours():
    async def look_up(name):
        try:
            return sorted(await resolver.lookup(name))
        except socket.gaierror as error:
            return error.errno

    async with two_stacks(linger_s=0) as (client, server):
        _, names = await server.create_datagram_endpoint(Moody, ("10.0.0.2", 53))
        await server.start_server(names.over_tcp, "10.0.0.2", 53)
        resolver = Resolver(client, "10.0.0.2", timeout_s=TIMEOUT_S, attempts=ATTEMPTS)
        return await asyncio.gather(*map(look_up, ASKED))


async def test_the_resolver_finds_what_glibc_finds(tmp_path):
    theirs, ours = await asyncio.gather(of_glibc(tmp_path), of_ours())
    theirs = [socket.EAI_NONAME if each == socket.EAI_NODATA else each for each in theirs]
    for name, of_libc, own in zip(ASKED, theirs, ours, strict=True):
        labels = name.split(".")[:2]
        if "empty" in labels and set(labels) & {"lame", "servfail", "refused", "silent"}:
            assert own == socket.EAI_AGAIN, "glibc denies the name, although one family is unknown"
        elif labels[0] == "silent" and labels[1] in ("answer", "late", "second"):
            assert own == ["2001:db8::7"], "glibc drops it, when it has asked for IPv4 alone in vain"
        else:
            assert own == of_libc, name
