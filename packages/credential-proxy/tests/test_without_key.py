"""Rules that pass a call without a key."""

import gzip

import pytest

from rig import KEY, Client, request, rule

PUBLIC = {"key_file": None, "no_key": True, "allow": ["GET /**"]}


def test_a_public_call_beside_a_private_one_gets_no_key_and_its_own_upstream_connection(world):
    async def on_one_connection():
        async with Client() as client:
            for path in ("/shop/private", "/public"):
                assert (await client.call(request(path, "Authorization: Bearer own"))).status == 200

    world.set_rules(rule(), rule(**PUBLIC))
    world.run(on_one_connection())
    private, public = world.server.heads
    assert KEY in private
    assert b"authorization" not in public.lower()
    assert world.server.connections == 2  # the answers to the public call are not masked
    assert [line["key_file"] for line in world.lines()] == ["shop-key", None]


@pytest.mark.parametrize("own", [[], ["Bearer Own-Token"]])
def test_keep_authorization_passes_the_pods_header_but_no_cookie(world, own):
    world.set_rules(rule(**PUBLIC, keep_authorization=True))
    world.call("/v2/", "Cookie: a=1", *(f"authorization: {value}" for value in own))
    assert world.server.headers("Authorization") == [value.encode() for value in own]
    assert world.server.headers("Cookie") == []


def test_an_answer_may_be_compressed_because_it_can_hide_no_key(world):
    body = gzip.compress(b"public")
    head = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n" % len(body)
    world.server.answer = head + body
    world.set_rules(rule(**PUBLIC))
    answer = world.call("/x", "Accept-Encoding: gzip, br")
    assert (answer.headers["content-encoding"], answer.body) == ("gzip", body)
    assert world.server.headers("Accept-Encoding") == [b"gzip, br"]


def test_it_allows_only_its_own_methods_and_callers(world):
    world.set_rules(rule(**PUBLIC))
    assert (world.call(method="POST").status, world.call(on=world.bank).status) == (403, 403)
