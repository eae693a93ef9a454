"""The connection to an API server uses the proxy that kubectl would use."""

import json
import os

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.interface import StoreError
from juneau.control.store.proxy_choice import choose_proxy

PROXY = "http://proxy.test:3128"


# The expected values follow Go's package httpproxy, which kubectl calls.
@pytest.mark.parametrize(
    ("server", "no_proxy", "is_direct"),
    [
        ("https://127.0.0.1:6443", "", True),
        ("https://127.8.0.1:6443", "example.com", True),
        ("https://[::1]:6443", "", True),
        ("https://localhost:6443", "", True),
        ("https://10.96.0.1", "", False),
        ("https://10.96.0.1", ".svc, 10.96.0.0/12", True),
        ("https://10.112.0.1", "10.96.0.0/12", False),
        ("https://[fd00::1]", "fd00::/8", True),
        ("https://10.96.0.1", "10.96.0.1:443", True),
        ("https://10.96.0.1:6443", "10.96.0.1:443", False),
        ("https://API.corp.test", ".Corp.test", True),
        ("https://api.corp.test", "10.0.0.0/8", False),
        ("https://api.corp.test", "*", True),
    ],
)
def test_loopback_and_the_entries_of_no_proxy_are_direct(server, no_proxy, is_direct):
    chosen = choose_proxy(server, {"https_proxy": PROXY, "no_proxy": no_proxy})
    assert (chosen is None) == is_direct


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"http_proxy": PROXY, "all_proxy": PROXY}, None),
        ({"HTTPS_PROXY": PROXY, "https_proxy": "http://other.test"}, "proxy.test"),
        ({"HTTPS_PROXY": "", "https_proxy": PROXY}, "proxy.test"),
        ({"https_proxy": "proxy.test:3128"}, "proxy.test"),
    ],
)
def test_the_variable_of_the_servers_scheme_names_the_proxy(variables, expected):
    chosen = choose_proxy("https://api.test", variables)
    assert (chosen and chosen.host) == expected


@pytest.fixture
def connect(tmp_path, monkeypatch):
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)

    def connect(cluster):
        kubeconfig = {
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": {"token": "made-up"}}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "current-context": "x",
        }
        (tmp_path / "config").write_text(json.dumps(kubeconfig))
        return ClusterConnection(tmp_path / "config")

    return connect


async def test_the_proxy_gets_its_password_and_no_error_shows_it(connect, monkeypatch):
    seen = set()

    async def refuse(request):
        seen.add((request.method, request.headers.get("Proxy-Authorization")))
        return web.Response(status=403)

    async with RawTestServer(refuse) as proxy:
        monkeypatch.setenv("https_proxy", f"http://ada:secret@127.0.0.1:{proxy.port}")
        async with connect({"server": "https://api.test"}) as connection:
            with pytest.raises(StoreError, match="403") as error:
                await connection.request("GET", "/")
    assert seen == {("CONNECT", "Basic YWRhOnNlY3JldA==")}  # ada:secret
    assert "secret" not in str(error.value)


async def test_a_proxy_that_cannot_be_used_is_an_error_only_if_the_server_needs_it(connect, monkeypatch):
    monkeypatch.setenv("https_proxy", "socks5://proxy.test:1080")
    with pytest.raises(StoreError, match="https_proxy: only a proxy whose URL begins with http://"):
        async with connect({"server": "https://api.test"}):
            pass
    assert choose_proxy("https://127.0.0.1:6443", os.environ) is None


async def test_only_the_kubeconfig_can_give_a_server_on_loopback_a_proxy(connect, monkeypatch):
    def server_called(name):
        async def answer(request):
            return web.json_response(name)

        return RawTestServer(answer)

    async with server_called("api") as api, server_called("proxy") as proxy:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.port}")
        cluster = {"server": f"http://127.0.0.1:{api.port}"}
        async with connect(cluster) as connection:
            assert await connection.request("GET", "/") == "api"
        async with connect(cluster | {"proxy-url": f"http://127.0.0.1:{proxy.port}"}) as connection:
            assert await connection.request("GET", "/") == "proxy"
