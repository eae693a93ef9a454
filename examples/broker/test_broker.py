"""Tests of the broker in a simulated network, with an API that records its requests."""

import asyncio
import gzip
import logging

import pytest
from aiohttp import ClientSession, web
from broker import Broker

from juneau.testing.services import ServiceNetwork


@pytest.fixture
def seen():
    """The requests that reached the API: method, path, Authorization, cookies and body."""
    return []


@pytest.fixture
def net(seen):
    """A simulated network with the broker in two VPCs, and a fake API that records its requests in `seen`."""

    async def handle(request):
        keys = request.headers.getall("Authorization")
        body = await request.content.read()
        seen.append((request.method, request.path_qs, keys, dict(request.cookies), body))

        if request.path == "/headers":  # returns the request's headers as compressed JSON
            links = {
                "ETag": '"1"',
                "Location": "http://api/new",
                "Link": "<http://api/2>, <http://api.test/>",
            }
            response = web.json_response(dict(request.headers), status=206, headers=links)
            response.enable_compression()
            return response

        # A careless API: it echoes the key, and sets a cookie.
        headers = {"X-Key": keys[0], "Set-Cookie": "session=1", "Location": "/elsewhere"}
        return web.Response(text="done", status=302 if request.path == "/moved" else 200, headers=headers)

    async def api():
        server = await asyncio.get_running_loop().create_server(web.Server(handle), port=80)
        await server.serve_forever()

    # Keys are stored under NAMESPACE.SERVICEACCOUNT. The broker must strip the newline of the first.
    secrets = {"upstream": b"http://api", "shop.web": b"key-1\n", "bank.web": b"key-2"}
    with ServiceNetwork(Broker(), secrets=secrets) as net:
        net.host("api", boot=api)
        for vpc in ("blue", "green"):
            net.vpc(vpc, settings={"broker": {"enabled": True}})
        yield net


@pytest.fixture
def shop(net):
    return net.pod("blue", name="web-0", namespace="shop", service_account="web")


async def call(method="GET", path="/", **options):
    url = f"http://broker.juneau.cluster.local{path}"
    async with ClientSession() as session, session.request(method, url, **options) as reply:
        assert "key-" not in str(reply.headers)
        return reply.status, await reply.text()


def test_each_caller_gets_its_own_key_and_is_logged(net, shop, seen, caplog):
    """Two Pods with one IP address call from different VPCs. The API sees each one's key, and
    the log none.
    """
    caplog.set_level(logging.INFO)
    bank = net.pod("green", namespace="bank", service_account="web")
    assert net.run(call("POST", "/pay?a=1", data=b"5"), on=shop) == (200, "done")
    assert net.run(call(headers={"Authorization": "mine"}), on=bank) == (200, "done")

    # Each entry has method, path, Authorization, cookies and body. The bank's own header was replaced.
    assert seen == [("POST", "/pay?a=1", ["Bearer key-1"], {}, b"5"), ("GET", "/", ["Bearer key-2"], {}, b"")]
    assert "shop/web-0 (web) calls POST '/pay'" in caplog.messages
    assert "key-" not in caplog.text


def test_others_are_refused(net, shop, seen, caplog):
    """A Pod gets a key only if both its namespace and its ServiceAccount match, as in shop/web."""
    caplog.set_level(logging.INFO)
    assert net.run(call(), on=net.pod("blue", namespace="shop")) == (403, "no key for shop/default\n")
    assert net.run(call(), on=net.pod("blue", service_account="web")) == (403, "no key for default/web\n")

    # Even shop/web is refused if the node cannot tell which Pod is calling.
    net.identities[shop] = None
    assert net.run(call(), on=shop) == (403, "the caller is unknown\n")
    assert "an unknown caller got 403 for GET '/'" in caplog.messages
    assert seen == []


def test_a_rotated_key_is_used_at_once_and_no_cookie_is_kept(net, shop, seen):
    net.run(call(), on=shop)
    net.secrets["shop.web"] = b"key-3"
    net.run(call(), on=shop)
    assert seen[1] == ("GET", "/", ["Bearer key-3"], {}, b"")


def test_the_key_goes_only_to_the_api(net, shop, seen):
    assert net.run(call("TRACE"), on=shop)[0] == 405
    assert net.run(call(path="/moved", allow_redirects=False), on=shop)[0] == 302
    assert net.run(call(path="//other/x", headers={"Host": "other"}), on=shop)[0] == 200
    assert [path for _, path, *_ in seen] == ["/moved", "/other/x"]


def test_a_large_body_and_a_compressed_one_arrive_whole(net, shop, seen):
    async def body():
        yield bytes(2 << 20)  # 2 MiB, above aiohttp's default limit of 1 MiB for a buffered body

    compressed = gzip.compress(b"a" * 999, mtime=0)
    net.run(call("PUT", data=body()), on=shop)
    net.run(call("PUT", data=compressed, headers={"Content-Encoding": "gzip"}), on=shop)

    # The fake API decompresses a body before it records it.
    assert [received for *_, received in seen] == [bytes(2 << 20), b"a" * 999]


def test_end_to_end_headers_pass_and_links_lead_to_the_broker(net, shop):
    broker = "http://broker.juneau.cluster.local"
    passed = {"Range": "bytes=1-", "If-Match": '"1"', "Api-Version": "2"}
    dropped = {"Connection": "X-Hop", "X-Hop": "1", "Cookie": "a=1", "X-HTTP-Method-Override": "TRACE"}

    async def exchange():
        async with (
            ClientSession() as session,
            session.get(f"{broker}/headers", headers=passed | dropped) as reply,
        ):
            return await reply.json(), reply.headers

    # At /headers, the fake API returns the request's headers as JSON.
    arrived, returned = net.run(exchange(), on=shop)
    assert {name: arrived[name] for name in passed | dropped if name in arrived} == passed

    # Its links to itself (http://api/) are rewritten. The link to another host (api.test) is not.
    assert (returned["ETag"], returned["Location"]) == ('"1"', f"{broker}/new")
    assert returned["Link"] == f"<{broker}/2>, <http://api.test/>"


def test_an_api_that_is_down(net, shop):
    net.secrets["upstream"] = b"http://api:81"
    assert net.run(call(), on=shop) == (502, "call the API: ClientConnectorError\n")
