"""A small cache and a small pooling proxy for `bench.fuzz`, five variants of them with a planted bug, and one
model for all of these. The model knows only that an answer is the origin's file, or an excused error.

A request is a line with the name of a file. An answer is a line with its size, and then the file. The cache
and the proxy may answer with the line "error" instead.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from typing import Any, Final, TypeAlias

from hypothesis import strategies as st

from juneau.services import VpcService
from juneau.testing.fuzz import NetworkMachine, rule

Streams: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]

_ERROR: Final = b"error\n"
_TIMEOUT_S: Final = 5
_FAILURES: Final = OSError, EOFError
_NAMES: Final = st.integers(0, 9)


def file_named(name: int) -> bytes:
    """Return a file of 2 to 20,000 bytes, which differs from all others."""
    repeats = 1, 10, 100, 1_000, 10_000
    return b"%d;" % name * repeats[name % 5]


def _answer(file: bytes | bytearray) -> bytes:
    return b"%d\n%s" % (len(file), file)


async def origin() -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            async for line in reader:
                writer.write(_answer(file_named(int(line))))

    await (await asyncio.start_server(handle, port=80)).serve_forever()


class _Frontend(VpcService):
    tcp_ports = (80,)

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil()
        try:
            writer.write(_answer(await self.get(request)))
        except _FAILURES:
            writer.write(_ERROR)

    async def get(self, request: bytes) -> bytes | bytearray:
        raise NotImplementedError


class Cache(_Frontend):
    def __init__(self) -> None:
        self.files: dict[bytes, bytearray] = {}
        self.locks = defaultdict[bytes, asyncio.Lock](asyncio.Lock)

    async def get(self, request: bytes) -> bytearray:
        async with self.locks[request]:
            return await self.get_with_lock(request)

    async def get_with_lock(self, request: bytes) -> bytearray:
        if request not in self.files:
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    await self.download(request)
            except _FAILURES:
                self.discard(request)
                raise
        return self.files[request]

    async def download(self, request: bytes) -> None:
        reader, writer = await asyncio.open_connection("origin", 80)
        with contextlib.closing(writer):
            writer.write(request)
            size = int(await reader.readuntil())
            file = self.files[request] = bytearray()
            while len(file) < size:
                part = await reader.read(4096)
                if not part:
                    raise EOFError
                file += part

    def discard(self, request: bytes) -> None:
        self.files.pop(request, None)


class Proxy(_Frontend):
    def __init__(self) -> None:
        self.idle: list[Streams] = []

    async def get(self, request: bytes) -> bytes:
        async with asyncio.timeout(_TIMEOUT_S):
            streams = self.idle.pop() if self.idle else await asyncio.open_connection("origin", 80)

        reader, writer = streams
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                writer.write(request)
                file = await reader.readexactly(int(await reader.readuntil()))
        except _FAILURES as error:
            if self.is_reusable_after(error):
                self.idle.append(streams)
            else:
                writer.close()
            raise
        self.idle.append(streams)
        return file

    def is_reusable_after(self, error: Exception) -> bool:
        return False


# The planted bugs


class _KeepsCutDownload(Cache):
    def discard(self, request: bytes) -> None:
        pass


class _ServesHalfWrittenFile(Cache):
    async def get(self, request: bytes) -> bytearray:
        if request in self.files:
            return self.files[request]
        return await super().get(request)


class _KeepsLock(Cache):
    async def get(self, request: bytes) -> bytearray:
        await self.locks[request].acquire()
        file = await self.get_with_lock(request)
        self.locks[request].release()
        return file


class _PoolsBrokenConnection(Proxy):
    def is_reusable_after(self, error: Exception) -> bool:
        return not isinstance(error, TimeoutError)


class _PassesOnLateAnswer(Proxy):
    def is_reusable_after(self, error: Exception) -> bool:
        return isinstance(error, TimeoutError)


# The model


class _Downloads(NetworkMachine):
    faults = "split", "loss", "delay", "pause", "reset", "outage", "early_fin"

    def setup_network(self, network: Any) -> None:
        network.host("origin", boot=origin)

    @rule(names=st.lists(_NAMES, min_size=1, max_size=3))
    async def download(self, names: list[int]) -> None:
        await self.together(*map(self.download_and_check, names))

    @rule(name=_NAMES, clients=st.integers(1, 3))
    async def download_one_file(self, name: int, clients: int) -> None:
        await self.download([name] * clients)

    async def download_and_check(self, name: int) -> None:
        try:
            reader, writer = await asyncio.open_connection(self.address, self.port)
            with contextlib.closing(writer):
                writer.write(b"%d\n" % name)
                header = await reader.readuntil()
                if header == _ERROR:
                    assert self.excuse_error_answer(), "an error without a fault"
                else:
                    assert await reader.readexactly(int(header)) == file_named(name), "a wrong file"
        except _FAILURES as error:
            if not self.excuse_failure(error):
                raise


def _model_of(server: type[_Frontend]) -> type[NetworkMachine]:
    return type("Downloads", (_Downloads,), {"server": server})


CorrectCache: Final = _model_of(Cache)
CorrectProxy: Final = _model_of(Proxy)
KeepsCutDownload: Final = _model_of(_KeepsCutDownload)
ServesHalfWrittenFile: Final = _model_of(_ServesHalfWrittenFile)
KeepsLock: Final = _model_of(_KeepsLock)
PoolsBrokenConnection: Final = _model_of(_PoolsBrokenConnection)
PassesOnLateAnswer: Final = _model_of(_PassesOnLateAnswer)
