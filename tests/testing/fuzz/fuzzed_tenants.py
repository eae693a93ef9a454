"""Services that mix up their tenants or have a race, and correct ones that look as if they did."""

import asyncio
import itertools
import random
import secrets
import time
import uuid

from juneau.services import VirtualService, VpcService
from tests.testing.fuzz.fuzzed_servers import PORT, read_line

SET_AND_GET = [b"set a 1\n", b"get a\n"]


class Lines:
    tcp_ports = (PORT,)
    session = (b"ask\n",)

    async def handle_tcp(self, reader, writer):
        while (line := await read_line(reader)).endswith(b"\n"):
            answer = await self.answer(line.decode("latin-1").split(), writer.get_extra_info)
            writer.write(f"{answer}\n".encode())
            await writer.drain()


class Store(Lines, VpcService):
    session = SET_AND_GET

    def __init__(self):
        self.own = {}

    def notes(self, info):
        return self.own

    async def answer(self, words, info):
        match words:
            case "set", key, value:
                self.notes(info)[key] = value
            case "get", key:
                return self.notes(info).get(key, "none")
            case "del", key:
                self.notes(info).pop(key, None)
        return "ok"


SHARED = {}


class SharedStore(Store):
    def notes(self, info):
        return SHARED


class CleansUp(SharedStore):
    session = (*SET_AND_GET, b"del a\n")


class KeyedByIds(Store):
    def notes(self, info):
        return SHARED.setdefault((self.vpc.name, info("tenant")), {})


class KeyedByPod(Store):
    def notes(self, info):
        return SHARED.setdefault((info("pod").namespace, info("pod").name, info("peername")), {})


class ClearsAllAtStop(Store):
    def notes(self, info):
        return SHARED.setdefault(self.vpc.storage_key, {})

    async def stop(self):
        SHARED.clear()


class CachesValues(Store):
    """Only a VPC that has the key gets the cached value, so the other VPC must store another one."""

    async def answer(self, words, info):
        if words[:1] == ["get"] and words[-1] in self.own:
            return SHARED.setdefault(words[-1], self.own[words[-1]])
        return await super().answer(words, info)


class ReusesBuffer(Lines, VpcService):
    buffer = bytearray(b"." * 10)

    async def answer(self, words, info):
        self.buffer[: len(words[0])] = words[0].encode()
        return self.buffer.decode()


class KeepsFirstVpc(Lines, VpcService):
    async def start(self):
        SHARED.setdefault("owner", self.vpc.name)

    async def answer(self, words, info):
        return SHARED["owner"]


class KeepsCallerInSelf(Lines, VirtualService):
    async def answer(self, words, info):
        self.caller = info("vpc")
        await asyncio.sleep(0.005)
        return self.caller


class SharesToken(Lines, VpcService):
    async def answer(self, words, info):
        return "token " + SHARED.setdefault("token", secrets.token_urlsafe())


class Tickets(Store):
    async def answer(self, words, info):
        if words == ["login"]:
            ticket = secrets.token_hex()
            self.notes(info)[ticket] = "welcome"
            return ticket
        return self.notes(info).get(words[-1], "denied")


class SharedTickets(Tickets, SharedStore):
    pass


class SharesAfterLogin(Tickets):
    visits = itertools.count()

    async def answer(self, words, info):
        return next(self.visits) if words[-1] in self.own else await super().answer(words, info)


async def use_ticket(host, port):
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(b"login\n")
    writer.write(b"use " + await reader.readline())
    await reader.readline()
    writer.close()


class Counts(Store):
    requests = itertools.count()

    async def answer(self, words, info):
        return f"request={next(self.requests)} value={await super().answer(words, info)}"


class CountsAndShares(Counts, SharedStore):
    pass


class Varies(Lines, VpcService):
    """Its reply has all that may differ between two correct runs, or between two VPCs."""

    async def start(self):
        await asyncio.sleep(0.3)
        self.secret = secrets.token_urlsafe()

    async def answer(self, words, info):
        caller = self.vpc.name, self.vpc.uid, info("tenant"), info("pod"), info("peername"), info("subnet")
        chance = self.secret, uuid.uuid4(), random.choice(["heads", "tails, once more"])
        return f"{caller} {chance} {time.time()} {time.ctime()}"


class StartsOnlyOnce(Store):
    async def start(self):
        assert SHARED.setdefault("only", self) is self


async def shared_handler(reader, writer):
    await SharedStore().handle_tcp(reader, writer)


async def shared_program():
    await asyncio.start_server(shared_handler, "0.0.0.0", PORT)


class LosesUpdates(Lines, VpcService):
    session = b"add\n", b"sum\n"
    total = 0

    async def answer(self, words, info):
        total = self.total
        if words != ["add"]:
            return total
        await asyncio.sleep(0.002)
        self.total = total + 1
        return f"ok {uuid.uuid4()} {time.time()}"


class LocksUpdates(LosesUpdates):
    def __init__(self):
        self.lock = asyncio.Lock()

    async def answer(self, words, info):
        async with self.lock:
            return await super().answer(words, info)
