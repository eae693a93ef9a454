"""A connection to the server belongs to one connection of a Pod, and ends with it."""

import asyncio

import pytest

from rig import CHUNKED, OK, Client, call, chunk, request


def test_each_connection_of_a_pod_has_its_own_upstream_connection_which_ends_with_it(world):
    async def two_calls():
        async with Client() as client:
            return [(await client.call(request())).status for _ in range(2)]

    for connections in (1, 2):
        assert world.run(two_calls()) == [200, 200]
        world.wait(1)
        assert (world.server.connections, world.server.open_connections) == (connections, 0)


def test_a_body_that_the_server_has_not_read_spoils_no_request_of_a_later_connection(world):
    assert world.call("/shop/x", "Connection: close", method="POST", body=b"unread").status == 200
    world.wait(1)
    assert world.call().status == 200
    assert [head.split()[0] for head in world.server.heads] == [b"POST", b"GET"]


def test_a_late_body_after_head_is_no_answer_for_a_later_connection(world):
    async def send_a_body_anyway(reader, writer):
        writer.write(OK[:-2])
        await asyncio.sleep(3)
        writer.write(OK[-2:])

    world.server.answer = send_a_body_anyway
    assert world.call("/shop/x", "Connection: close", method="HEAD").status == 200
    world.wait(1)
    answer = world.call()
    assert (answer.status, answer.body) == (200, b"ok")


@pytest.mark.parametrize("pause_s", [0, 0.2])
@pytest.mark.parametrize("is_kept", [False, True], ids=["new connection", "same connection"])
def test_bytes_after_an_answer_reach_no_other_call(world, pause_s, is_kept):
    async def answer_twice(reader, writer):
        writer.write(OK[:-2])
        await asyncio.sleep(0.1)
        writer.write(OK[-2:])
        if pause_s:
            await asyncio.sleep(pause_s)
        writer.write(OK.replace(b"ok", b"no"))

    async def two_calls():
        async with Client() as client:
            first = await client.call(request())
            await asyncio.sleep(1)
            if is_kept:
                return first.body, (await client.call(request())).body
        await asyncio.sleep(1)
        return first.body, (await call(request())).body

    world.server.answer = answer_twice
    assert world.run(two_calls()) == (b"ok", b"ok")
    assert world.server.connections == 2


def test_the_connection_of_an_unfinished_answer_is_not_kept(world):
    async def leave_early():
        async with Client() as client:
            client.writer.write(request())
            await client.reader.readuntil(b"half")

    world.server.answer = CHUNKED + chunk(b"half")
    world.run(leave_early())
    world.wait(1)
    assert world.server.open_connections == 0
