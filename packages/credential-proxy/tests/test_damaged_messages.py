"""Whatever a Pod or a server sends, no handler fails or hangs, and the key stays where it belongs."""

import asyncio
from contextlib import suppress

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rig import CHUNKED, KEY, OK, Client, chunk, request, rule

REQUESTS = [
    request(),
    request(method="HEAD"),
    request("/shop/x", "Expect: 100-continue", method="POST", body=b"body"),
    request("/shop/x", "Transfer-Encoding: chunked", method="POST") + chunk(b"body") + chunk(b""),
    request("/shop/x", "Connection: Upgrade", "Upgrade: websocket"),
    request("/bank/x", method="POST", body=b"body"),
    request().replace(b"1.1", b"1.0"),
]
ANSWERS = [
    OK,
    CHUNKED + chunk(KEY) + chunk(b""),
    b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 " + KEY + b"\r\nContent-Length: 5\r\n\r\n",
    b"HTTP/1.0 200 OK\r\nX-Key: " + KEY + b"\r\n\r\n" + KEY,
    b"HTTP/1.1 101 X\r\nUpgrade: websocket\r\n\r\n\x81" + bytes([len(KEY)]) + KEY,
]
INSERTIONS = [b"", b"\r\n", b"\n", b"\r", b" ", b"\t", b"\0", b"\xff", b",", b":", b"../", b"-1", b"9" * 5000]
INSERTIONS += [b"\r\nContent-Length: 3", b"\r\nTransfer-Encoding: chunked", b"\r\nConnection: close"]


@st.composite
def damaged(draw, messages):
    message = draw(st.sampled_from(messages))
    for _ in range(draw(st.integers(0, 2))):
        start = draw(st.integers(0, len(message)))
        message = (
            message[:start] + draw(st.sampled_from(INSERTIONS)) + message[start + draw(st.integers(0, 2)) :]
        )
    return message


def test_damaged_requests_and_answers(world):
    async def exchange(data):
        received = b""
        async with Client() as client:
            client.writer.write(data)
            with suppress(OSError):  # also the timeout
                while piece := await asyncio.wait_for(client.reader.read(2**16), 2):
                    received += piece
        await asyncio.sleep(2)
        return received

    @settings(max_examples=150, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.lists(damaged(REQUESTS), min_size=1, max_size=2), damaged(ANSWERS))
    def check(requests, answer):
        world.server.answer = answer
        world.server.heads.clear()
        assert KEY not in world.run(exchange(b"".join(requests)))  # the kit raises a handler's error
        assert world.server.open_connections == 0

        # This server takes each body for a further head, so only those with the key are the proxy's.
        targets = [
            head.rpartition(b" HTTP/1.1\r\nHost:")[0].split()[-1]
            for head in world.server.heads
            if KEY in head
        ]
        assert all(target.startswith(b"/shop") for target in targets)

    world.set_rules(rule())
    check()
