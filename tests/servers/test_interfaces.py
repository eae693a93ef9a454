"""How juneau tells the interface of an application, and how a user names it."""

import asyncio
import os
import subprocess
import sys
from contextlib import closing
from wsgiref.validate import validator

import pytest

from juneau.services import LoadError, load_service
from juneau.testing.services import ServiceNetwork
from juneau.worker import load


def like_web_py(env, start_resp):
    start_resp("200 OK", [])
    return [b"found"]


def any_names(a, b):
    return like_web_py(a, b)


def generator(a, b):
    yield from like_web_py(a, b)


def decorated(*args):
    return like_web_py(*args)


class Iterable:
    def __init__(self, a, b):
        self.body = like_web_py(a, b)

    def __iter__(self):
        return iter(self.body)


async def decorated_asgi(*args):
    scope, _, send = args
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": b"found"})


def returns_coroutine(*args):
    return decorated_asgi(*args)


async def async_factory():
    return returns_coroutine


async def get():
    reader, writer = await asyncio.open_connection("web", 8000)
    with closing(writer):
        writer.write(b"GET / HTTP/1.0\r\n\r\n")
        return await reader.read()


def is_served(service):
    with ServiceNetwork(service) as net:
        pod = net.pod("blue")
        return b"found" in net.run(get(), on=pod)


PORT = {"tcp_ports": (8000,)}


@pytest.mark.parametrize(
    ("target", "options"),
    [
        (like_web_py, {}),
        (like_web_py, PORT),
        (any_names, {}),
        (generator, PORT),
        (lambda: decorated, {}),
        (lambda: decorated_asgi, {}),
        (any_names, {"interface": "wsgi", **PORT}),
        (decorated, {"interface": "wsgi"}),
        (Iterable, {"interface": "wsgi"}),
        (lambda: Iterable, {"interface": "wsgi"}),
        (decorated_asgi, {"interface": "asgi"}),
        (returns_coroutine, {"interface": "asgi"}),
        (async_factory, {"interface": "asgi"}),
        (f"{__file__}:decorated[wsgi]", {}),
    ],
)
def test_it_is_served(target, options):
    assert is_served(load_service(target, name="web", **options))


@pytest.mark.parametrize("name", ["decorated [wsgi]", "decorated [fast, wsgi]", "like_web_py [fast]"])
def test_an_entry_point_names_the_interface_as_an_extra(name):
    named = load.ServiceReference(f"{__name__}:{name}", entry_point="web")
    assert is_served(*load.load_package(load.ServicePackage("web", (named,))))


def test_a_function_that_returns_a_coroutine_is_still_a_handler():
    async def greet(writer):
        writer.write(b"found")

    assert is_served(load_service(lambda a, b: greet(b), name="web", **PORT))


@pytest.mark.parametrize(
    ("target", "options"),
    [(any_names, PORT), (decorated, PORT), (decorated, {}), (Iterable, {}), (validator(any_names), {})],
)
def test_a_wrong_guess_says_how_to_name_the_interface(target, options):
    with pytest.raises(Exception, match="--interface wsgi"):
        is_served(load_service(target, name="web", **options))


@pytest.mark.parametrize(
    ("target", "interface", "message"),
    [
        (any_names, "cgi", "allowed asgi or wsgi"),
        (any_names, "asgi", "cannot be called with the 3 arguments of ASGI"),
        (3, "wsgi", "int is no WSGI application"),
        (decorated_asgi, "wsgi", "is not `async`"),
    ],
)
def test_a_wrong_interface_is_refused(target, interface, message):
    with pytest.raises(LoadError, match=message):
        load_service(target, interface=interface)


@pytest.mark.slow
def test_the_flag_names_the_interface(tmp_path):
    (tmp_path / "web.py").write_text("def app(*args):\n args[1]('200 OK', [])\n return [b'found']")
    client = "--exec=curl -s --noproxy '*' 127.0.0.1:$JUNEAU_PORT"
    command = ["serve", "web.py:app", "--interface=wsgi", "--local", "--local-port=0", client]
    done = subprocess.run(
        [sys.executable, "-m", "juneau", *command],
        cwd=tmp_path,
        env=os.environ | {"XDG_STATE_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert done.stdout == "found", done.stderr
