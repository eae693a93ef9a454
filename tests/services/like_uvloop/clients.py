"""Ways to download from an upstream server. Each passes the body to a `Download` of `programs`."""

import asyncio
import socket
from contextlib import closing

import aiohttp
import httpx

REQUEST = b"GET / HTTP/1.1\r\n\r\n"
MESSAGE_BYTES = 256
READER_LIMIT = 16 * 1024
"""A stream of asyncio or aiohttp pauses its socket when it holds twice as many bytes."""
RECEIVE_BUFFER = (socket.SOL_SOCKET, socket.SO_RCVBUF, 32 * 1024)
"""Otherwise Linux would grow the buffer, and with it the size of a read, depending on timing."""


def new_socket(_address_info=None):
    sock = socket.socket()
    sock.setsockopt(*RECEIVE_BUFFER)
    sock.setblocking(False)
    return sock


def connected_socket(download):
    sock = new_socket()
    sock.connect_ex(download.address)  # on loopback, the kernel completes this without the server's help
    return sock


# Clients whose task asks for data. They may wait for the lock, because they then pause their socket.


async def with_streams(download):
    reader, writer = await asyncio.open_connection(sock=connected_socket(download), limit=READER_LIMIT)
    with closing(writer):
        writer.write(REQUEST)
        while data := await reader.read(READER_LIMIT):
            await download.process_in_task(data)


async def with_httpx(download):
    transport = httpx.AsyncHTTPTransport(verify=False, socket_options=[RECEIVE_BUFFER])
    client = httpx.AsyncClient(transport=transport, timeout=None, trust_env=False)
    async with client, client.stream("GET", download.url) as response:
        async for data in response.aiter_raw():
            await download.process_in_task(data)


async def with_aiohttp(download):
    connector = aiohttp.TCPConnector(socket_factory=new_socket)
    session = aiohttp.ClientSession(connector=connector, read_bufsize=READER_LIMIT)
    async with session, session.get(download.url) as response:
        async for data in response.content.iter_any():
            await download.process_in_task(data)


# Protocols that never pause their socket. Only the order of the loop's callbacks slows their server down.


class Subscriber(asyncio.Protocol):
    def __init__(self, on_data, on_end):
        self.data_received = on_data
        self.connection_lost = lambda error: on_end()


async def subscribe(download, on_data, on_end):
    loop = asyncio.get_running_loop()
    subscriber = Subscriber(on_data, on_end)
    transport, _ = await loop.create_connection(lambda: subscriber, sock=connected_socket(download))
    transport.write(REQUEST)
    return closing(transport)


async def for_each_message(download, schedule):
    def split(data):
        for start in range(0, len(data), MESSAGE_BYTES):
            schedule(data[start : start + MESSAGE_BYTES])

    ended = asyncio.Event()
    with await subscribe(download, split, ended.set):
        await ended.wait()


async def with_a_callback_for_each_message(download):
    """asyncpg does this for LISTEN."""
    loop = asyncio.get_running_loop()
    await for_each_message(download, lambda message: loop.call_soon(download.process, message))


async def with_a_task_for_each_message(download):
    async def handle(message):
        await asyncio.sleep(0)
        download.process(message)

    async with asyncio.TaskGroup() as tasks:
        await for_each_message(download, lambda message: tasks.create_task(handle(message)))


async def with_a_future_for_each_read(download):
    """This loses data unless the task replaces the future before the socket is read again."""
    loop = asyncio.get_running_loop()
    next_read = loop.create_future()

    def resolve(data=b""):
        if not next_read.done():
            next_read.set_result(data)
        elif data and not next_read.cancelled() and not download.task.cancelling():
            download.task.cancel("a read has overtaken the task")

    with await subscribe(download, resolve, resolve):
        while data := await next_read:
            next_read = loop.create_future()
            download.process(data)


async def with_callbacks_from_task_and_socket(download):
    """The task schedules the first data, and the Protocol the rest. `call_soon` must keep their order."""
    loop = asyncio.get_running_loop()
    first_reads = []
    has_data = asyncio.Event()
    ended = asyncio.Event()
    is_task_done = False

    def on_data(data):
        if is_task_done:
            loop.call_soon(download.process, data)
        else:
            first_reads.append(data)
            has_data.set()

    with await subscribe(download, on_data, ended.set):
        await has_data.wait()
        loop.call_soon(download.process, b"".join(first_reads))
        is_task_done = True
        await ended.wait()
        await asyncio.sleep(0)  # the server may have closed before the first callback


HTTP_CLIENTS = [with_httpx, with_aiohttp]
CLIENTS = [
    with_streams,
    *HTTP_CLIENTS,
    with_a_callback_for_each_message,
    with_a_task_for_each_message,
    with_a_future_for_each_read,
    with_callbacks_from_task_and_socket,
]
