"""What RFC 9110 and RFC 9112 require of a gateway. The reference lists where the proxy differs on purpose."""

from email.utils import parsedate_to_datetime

import pytest

from rig import CHUNKED, HOST, KEY, OK, OTHER_HOST, Client, call, chunk, request, rule


def old(data):
    return data.replace(b"HTTP/1.1", b"HTTP/1.0")


@pytest.mark.parametrize(
    ("data", "target"),
    [
        pytest.param(b"\r\n" + request(), "/shop/x", id="9112 2.2: an empty line before it"),
        pytest.param(b"\n\r\n" + request(), "/shop/x", id="9112 2.2: two empty lines"),
        pytest.param(request().replace(b"\r\n", b"\n"), "/shop/x", id="9112 2.2: lines that end with LF"),
        pytest.param(request().replace(b"1.1", b"1.2"), "/shop/x", id="9110 2.5: a later minor version"),
        pytest.param(request(f"https://{HOST}/shop/x?a"), "/shop/x?a", id="9112 3.2.2: absolute form"),
        pytest.param(request(f"HTTPS://{HOST}:443?a", host="ignored"), "/?a", id="9112 3.2.2: no path"),
        pytest.param(request(host=f"{HOST}:"), "/shop/x", id="9110 4.2.3: an empty port"),
        pytest.param(b"GET /shop/x HTTP/1.0\r\n\r\n", "/shop/x", id="9112 3.3: HTTP/1.0 without Host"),
        pytest.param(request("/" + "x" * 7999), "/" + "x" * 7999, id="9110 4.1: 8000 octets"),
        pytest.param(request("/shop/x", "A: b", " c"), "/shop/x", id="9112 5.2: a folded line"),
    ],
)
def test_each_valid_form_of_a_request_reaches_the_server_in_the_usual_form(world, data, target):
    world.set_rules(rule(allow=["GET /**"]))
    assert world.run(call(data)).status == 200
    [head] = world.server.heads
    assert head.startswith(f"GET {target} HTTP/1.1\r\nHost: {HOST}\r\n".encode())
    assert b"\n " not in head


def test_an_empty_line_after_a_body_does_not_break_the_next_call(world):
    async def read_body(reader, writer):
        await reader.readexactly(4)
        writer.write(OK)

    async def two_calls():
        async with Client() as client:
            return [(await client.call(request(method="POST", body=b"body") + b"\r\n")).status for _ in "ab"]

    world.server.answer = read_body
    assert world.run(two_calls()) == [200, 200]


@pytest.mark.parametrize(
    ("data", "status"),
    [
        pytest.param(request(f"https://{OTHER_HOST}/shop/x"), 421, id="9110 7.4: another host"),
        pytest.param(request(f"http://{HOST}/shop/x"), 421, id="9110 7.4: another scheme"),
        pytest.param(request(f"https://user@{HOST}/shop/x"), 421, id="9110 4.2.4: userinfo"),
        pytest.param(request("/shop/" + "x" * 8000), 414, id="9112 3: a long path"),
        pytest.param(request("/shop/x?" + "x" * 40_000), 414, id="9112 3: a long query"),
        pytest.param(b"GET /shop/x HTTP/1.1\r\n\r\n", 400, id="9112 3.2: no Host"),
        pytest.param(request("/shop/x", "A : b"), 400, id="9112 5.1: a space before the colon"),
        pytest.param(old(request("/shop/x", "Transfer-Encoding: chunked")), 400, id="9112 6.1: in HTTP/1.0"),
        pytest.param(b"\r\n" * 20 + request(), 400, id="endless empty lines"),
        pytest.param(request("/shop/x", "Max-Forwards: 0", method="OPTIONS"), 403, id="9110 7.6.2"),
    ],
)
def test_a_request_that_must_not_be_forwarded_is_answered_with_a_date(world, data, status):
    world.set_rules(rule(allow=["GET /**", "OPTIONS /**"]))
    answer = world.run(call(data))
    assert (answer.status, world.server.connections) == (status, 0)
    assert parsedate_to_datetime(answer.headers["date"])  # RFC 9110 section 6.6.1


@pytest.mark.parametrize(("method", "forwarded"), [("OPTIONS", b"9"), ("GET", b"10")])
def test_max_forwards_is_decremented_for_options(world, method, forwarded):
    world.set_rules(rule(allow=[f"{method} /**"]))
    world.call("/x", "Max-Forwards: 10", method=method)
    assert world.server.headers("Max-Forwards") == [forwarded]


def test_via_lists_the_proxy_last_with_the_clients_version(world):
    world.run(call(old(request("/shop/x", "Via: 1.1 earlier"))))
    assert world.server.headers("Via") == [b"1.1 earlier", b"1.0 juneau"]


def test_upgrade_is_ignored_in_http_1_0_and_may_list_several_protocols(world):
    world.run(call(old(request("/shop/x", "Connection: Upgrade", "Upgrade: websocket"))))
    assert world.server.headers("Upgrade") == []
    world.call("/shop/x", "Connection: Upgrade", "Upgrade: h2c, WebSocket")
    assert world.server.headers("Upgrade") == [b"websocket"]


def test_a_client_of_http_1_0_gets_neither_chunks_nor_100_continue(world):
    world.server.answer = CHUNKED + chunk(b"text") + chunk(b"")
    answer = world.run(call(old(request("/shop/x", "Expect: 100-continue", method="POST", body=b"x"))))
    assert answer.raw.startswith(b"HTTP/1.1 200")
    assert answer.raw.endswith(b"\r\n\r\ntext")


def test_an_answer_keeps_its_date_or_gets_one(world):
    assert parsedate_to_datetime(world.call().headers["date"])
    world.server.answer = OK.replace(b"OK", b"OK\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT")
    assert world.call().headers["date"] == "Sun, 06 Nov 1994 08:49:37 GMT"


def test_a_204_has_no_length(world):
    world.server.answer = b"HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n"
    assert list(world.call().headers) == ["date"]  # RFC 9110 section 8.6


def test_an_answer_with_both_framings_loses_its_length_and_its_connection(world):
    async def two_calls():
        async with Client() as client:
            return [await client.call(request()) for _ in "ab"]

    world.server.answer = CHUNKED.replace(b"OK", b"OK\r\nContent-Length: 1") + chunk(b"text") + chunk(b"")
    for answer in world.run(two_calls()):
        assert (answer.body, answer.headers.get("content-length")) == (b"text", None)
    assert world.server.connections == 2  # RFC 9112 section 6.3


@pytest.mark.parametrize("label", ["none", "Identity, identity", "UTF-8", "binary", ",", "aws-chunked"])
def test_an_encoding_that_leaves_the_bytes_as_they_are_passes_and_is_masked(world, label):
    head = CHUNKED.replace(b"OK", b"OK\r\nContent-Encoding: " + label.encode())
    world.server.answer = head + chunk(KEY) + chunk(b"")
    assert world.call().body == b"*" * len(KEY)


@pytest.mark.parametrize("label", ["none, gzip", "x-unknown", "base64", "utf-16"])
def test_any_other_encoding_passes_only_without_a_body(world, label):
    head = b"HTTP/1.1 200 OK\r\nContent-Encoding: %s\r\nContent-Length: " % label.encode()
    world.server.answer = head + b"0\r\n\r\n"
    assert world.call().status == 200
    world.server.answer = head + b"1\r\n\r\nx"
    assert world.call().status == 502
