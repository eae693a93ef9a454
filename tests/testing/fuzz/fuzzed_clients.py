"""Clients of a server that answers each line in upper case. Each option adds one bug."""

import asyncio
import functools
import os
import socket
import sys

import anyio
import anyio.lowlevel


class Client:
    """It has one connection, which it drops after any failure."""

    def __init__(self, host, port, *, bug="", slots=1):
        self.address, self.bug, self.streams = (host, port), bug, None
        self.slots = asyncio.Semaphore(slots)

    async def call(self, line):
        await asyncio.wait_for(self.slots.acquire(), 5 if self.bug == "loses a slot, times out" else None)
        try:
            async with asyncio.timeout(5):
                reply = await self.exchange(line)
        except BaseException as error:
            is_kept = {"stale": asyncio.CancelledError, "late": TimeoutError}.get(self.bug, ())
            if self.streams and not isinstance(error, is_kept):
                self.streams[1].close()
                self.streams = None
            if self.bug == "awaits in its cleanup":
                await anyio.lowlevel.checkpoint()
            if not self.bug.startswith("loses a slot"):
                self.slots.release()
            raise
        self.slots.release()
        return reply

    async def exchange(self, line):
        reader, writer = self.streams = self.streams or await asyncio.open_connection(*self.address)
        writer.write(line)
        if self.bug == "reads once":
            return await reader.read(100)
        if self.bug == "takes a truncated reply":
            return await reader.readline()
        reply = b""
        while self.bug == "spins" and not reply.endswith(b"\n"):
            reply += await reader.read(100)
        return reply or await reader.readuntil()


def calls_with(**options):
    async def calls(host, port):
        client = Client(host, port, **options)
        return [lambda: client.call(b"one\n"), lambda: client.call(b"two\n")]

    return calls


correct, stale = calls_with(), calls_with(bug="stale")


class Timed(Client):
    """Its options concern time."""

    failed_at = used_at = None

    async def call(self, line):
        now = asyncio.get_running_loop().time
        if self.bug == "circuit breaker" and self.failed_at and now() < self.failed_at + 120:
            raise ConnectionError("the breaker is open")
        if self.bug == "never reconnects" and self.failed_at:
            raise ConnectionError("not connected")
        if self.bug == "fails after idle" and self.used_at and 7 < now() - self.used_at < 8:
            raise TimeoutError
        if self.failed_at and (self.bug == "stays slow" or (self.bug == "backs off" and not self.streams)):
            await asyncio.sleep(2)
        try:
            if self.failed_at and self.bug == "sends twice":
                await super().call(line)
            return await super().call(line)
        except (EOFError, OSError):
            self.failed_at = now()
            raise
        finally:
            self.used_at = now()

    async def exchange(self, line):
        try:
            return await super().exchange(line)
        except EOFError:
            if self.bug == "ignores the end":
                await asyncio.Future()
            if self.bug == "ends the process":
                os._exit(139)
            if self.bug == "exits in a callback":
                asyncio.get_running_loop().call_soon(sys.exit, 3)
            raise


def timed(bug):
    async def calls(host, port):
        client = Timed(host, port, bug=bug)
        return [lambda: client.call(b"one\n"), lambda: client.call(b"two\n")]

    return calls


def __getattr__(name):
    """Scripts import a client by its name, such as `stays_slow`."""
    if name.startswith("__"):
        raise AttributeError(name)
    return timed(name.replace("_", " "))


def returning(value_of):
    """Its calls return a value that depends on the error."""

    async def call(function):
        try:
            return await function()
        except (EOFError, OSError) as error:
            return value_of(error)

    async def calls(host, port):
        return [functools.partial(call, function) for function in await correct(host, port)]

    return calls


def blocking(host, port):
    """Its value for errors is None, and the server ends each reply by closing."""

    def call(line):
        try:
            with socket.create_connection((host, port), timeout=5) as sock, sock.makefile("rb") as replies:
                sock.sendall(line)
                sock.shutdown(socket.SHUT_WR)
                return replies.read()
        except OSError:
            return None

    return [lambda: call(b"one\n"), lambda: call(b"two\n")]
