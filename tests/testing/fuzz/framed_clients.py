"""Clients of a server whose replies are "VALUE id size", a line break, and the data. Most have one bug."""

import asyncio
import contextlib
import itertools


class ProtocolError(Exception):
    pass


class ServerError(Exception):
    pass


async def serve(reader, writer):
    with contextlib.suppress(OSError):
        async for line in reader:
            number, word = line.split()
            writer.write(b"VALUE %s %d\n%s" % (number, len(word), word.upper()))
    writer.close()


async def read_reply(reader):
    header = await reader.readuntil()
    match header.split():
        case [b"VALUE", number, size] if number.isdigit() and size.isdigit() and len(size) < 5:
            return number, await reader.readexactly(int(size))
        case [b"ERROR", *_]:
            raise ServerError(header)
    raise ProtocolError(header)


class Client:
    """It makes one call at a time, and drops its connection after any failure but an error reply."""

    def __init__(self, host, port, bug):
        self.address, self.bug, self.streams = (host, port), bug, None
        self.lock = asyncio.Lock()
        self.retries = 2 if bug == "retries a dead connection" else 0
        self.free_slots = 10

    async def call(self, word):
        async with self.lock:
            if self.streams and self.streams[0].exception() and self.bug == "trips over a reset":
                raise ValueError("invalid file descriptor")
            if self.streams is None:
                await self.connect()
            reader, writer = self.streams
            was_ended = reader.at_eof()
            try:
                writer.write(b"1 %s\n" % word)
                return (await read_reply(reader))[1]
            except ServerError:
                raise
            except BaseException as error:
                if was_ended and self.retries:
                    self.retries -= 1
                elif not (isinstance(error, ProtocolError) and self.bug == "keeps a damaged connection"):
                    writer.close()
                    self.streams = None
                raise

    async def connect(self):
        if self.bug == "gave up":
            raise ConnectionError("the server is down")
        if not self.free_slots:
            raise TimeoutError("the pool has no free slot")
        try:
            self.streams = await asyncio.open_connection(*self.address)
        except ConnectionRefusedError:
            if self.bug == "gives up when refused":
                self.bug = "gave up"
            if self.bug == "loses a slot when refused":
                self.free_slots -= 1
            raise


class Multiplexer:
    """A task reads the replies, and passes each to the call with its id."""

    def __init__(self, host, port, bug):
        self.address, self.bug = (host, port), bug
        self.writer, self.waiting, self.numbers = None, {}, itertools.count(100)
        self.lock = asyncio.Lock()

    async def call(self, word):
        async with self.lock:
            if self.writer is None:
                reader, self.writer = await asyncio.open_connection(*self.address)
                self.task = asyncio.create_task(self.read(reader, self.writer))
        number = b"%d" % next(self.numbers)
        self.waiting[number] = reply = asyncio.get_running_loop().create_future()
        self.writer.write(b"%s %s\n" % (number, word))
        try:
            async with asyncio.timeout(None if self.bug == "hangs without its reader" else 5):
                return await reply
        finally:
            del self.waiting[number]

    async def read(self, reader, writer):
        try:
            while True:
                number, data = await read_reply(reader)
                reply = self.waiting[number] if self.bug else self.waiting.get(number)
                if reply is not None and (self.bug or not reply.done()):
                    reply.set_result(data)
        except (EOFError, OSError, ProtocolError, ServerError, asyncio.LimitOverrunError) as error:
            self.writer = None
            writer.close()
            for reply in self.waiting.values():
                if not reply.done():
                    reply.set_exception(error)


async def reconnecting(host, port):
    """It notices a lost connection at once, and refuses calls until it has a new one, a second later."""
    client = Multiplexer(host, port, "")
    await client.call(b"hello")

    async def reconnect():
        while True:
            await client.task
            await asyncio.sleep(1)
            await client.call(b"hello")

    async def call(word):
        if client.writer is None:
            raise ConnectionError("not connected")
        return await client.call(word)

    client.reconnecting = asyncio.create_task(reconnect())
    return [lambda: call(b"one"), lambda: call(b"three")]


def __getattr__(name):
    """Scripts import a client by its name, such as `trips_over_a_reset`."""
    if name.startswith("__"):
        raise AttributeError(name)
    kind = Multiplexer if name == "multiplexer" or name.endswith("reader") else Client
    bug = "" if name in ("correct", "multiplexer") else name.replace("_", " ")

    async def calls(host, port):
        client = kind(host, port, bug)
        return [lambda: client.call(b"one"), lambda: client.call(b"three")]

    return calls
