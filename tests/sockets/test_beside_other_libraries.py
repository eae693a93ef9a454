"""The patches of the test kit, `through` and a worker hold beside those of real libraries, in any order."""

import asyncio
import inspect
import json
import socket
import socketserver
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import gevent.resolver.thread
import pytest

from juneau.netstack.aio import open_stack
from juneau.tunnel import Resolver, through
from juneau.tunnel.scope import tunnel_scope
from juneau.worker.servers.open_servers import OpenServers
from juneau.worker.servers.process import prepare

pytestmark = pytest.mark.slow


def results_beside(library):
    """Return where a new `socket.socket` has connected, or its error, by user and time of the patch."""
    script = Path(__file__).with_name("beside_other_libraries.py")
    output = subprocess.check_output([sys.executable, script, library], text=True)
    results = {(user, when): result for user, when, result in map(json.loads, output.splitlines())}
    assert len(results) == 12
    return results


@pytest.mark.parametrize("library", ["truststore", "freezegun", "spy"])
def test_sockets_use_the_stack(library):
    assert set(results_beside(library).values()) == {"stack"}


def test_pysocks_connects_where_a_socket_may_block():
    for (user, when), result in results_beside("PySocks").items():
        if user == "kit" or when == "ends during":
            assert result == "stack"
        else:
            assert "cannot block" in result or "a blocking socket" in result


def test_the_fake_sockets_of_mocket_stay_until_it_ends():
    for (_, when), result in results_beside("mocket").items():
        assert result == ("stack" if when == "ends during" else "MocketSocket")


def test_pytest_socket_blocks_all_but_the_hosts_of_a_later_run():
    for (user, when), result in results_beside("pytest-socket").items():
        if when == "ends during" or (user == "kit" and when != "during"):
            assert result == "stack"
        else:
            assert result.startswith("SocketBlockedError")


def test_gevent_is_refused_by_name():
    for (user, _), result in results_beside("gevent").items():
        assert result.startswith("NotImplementedError" if user == "kit" else "OSError")
        assert "gevent" in result


@pytest.fixture
async def resolver():
    async with open_stack("10.7.0.2", read=asyncio.Queue().get, write=len, linger_s=0) as stack:
        yield Resolver(stack)


async def test_a_lookup_of_gevent_stays_inside_through(resolver):
    with through(resolver), pytest.raises(socket.gaierror, match="inside `through`"):
        gevent.resolver.thread.Resolver(mock.MagicMock()).getaddrinfo("far.test", 7)


async def test_through_renews_a_patch_that_another_library_has_removed(resolver, monkeypatch):
    with through(resolver):
        monkeypatch.setattr(ThreadPoolExecutor, "submit", inspect.unwrap(ThreadPoolExecutor.submit))

    with through(resolver), ThreadPoolExecutor() as pool:
        assert pool.submit(tunnel_scope).result() is tunnel_scope()


async def test_a_worker_calls_earlier_patches_but_hides_other_tasks_from_a_service():
    with (
        mock.patch("socketserver.TCPServer.server_bind") as server_bind,
        mock.patch("asyncio.all_tasks", return_value={"of another VPC"}),
        prepare(None),
        socketserver.TCPServer(("127.0.0.1", 0), None, bind_and_activate=False) as server,
    ):
        server.server_bind()
        server_bind.assert_called_once_with()

        assert asyncio.all_tasks() == {"of another VPC"}
        with OpenServers(None).entered():
            assert asyncio.all_tasks() == {asyncio.current_task()}
