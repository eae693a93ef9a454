"""One application of each framework that docs/services/web-applications.md names, for `fresh_install_suite`.

It runs in the reader's environment, so it imports nothing from `tests`.
"""

import sys

import aiohttp
import pytest

from juneau.services import VpcService, pod_of
from juneau.testing.services import ServiceNetwork


def caller(service, request):
    return f"{pod_of(request).name} of {service.vpc.name}"


def wsgi_caller(request):
    return caller(request.environ["asgi.scope"]["state"]["service"], request)


def fastapi_app():
    from fastapi import FastAPI, Request, Response, WebSocket

    app = FastAPI()

    @app.get("/")
    def index(request: Request):  # in a thread of anyio, which juneau patches
        return Response(caller(request.state.service, request))

    @app.websocket("/")
    async def socket(socket: WebSocket):
        await socket.accept()
        await socket.send_text(caller(socket.state.service, socket))
        await socket.receive()

    return app


def starlette_app():
    from starlette import applications, responses, routing

    async def index(request):
        return responses.Response(caller(request.state.service, request))

    return applications.Starlette(routes=[routing.Route("/", index)])


def litestar_app():
    from litestar import Litestar, Request, get

    @get("/")
    async def index(request: Request) -> str:
        return caller(request.state.service, request)

    return Litestar([index], logging_config=None)


def configure_django(answer):
    from django import conf, http, urls

    if not conf.settings.configured:
        conf.settings.configure(ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__)
    sys.modules[__name__].urlpatterns = [urls.path("", lambda request: http.HttpResponse(answer(request)))]
    urls.clear_url_caches()


def django_wsgi_app():
    from django.core.wsgi import get_wsgi_application

    configure_django(wsgi_caller)
    return get_wsgi_application()


def django_asgi_app():
    from django.core.asgi import get_asgi_application

    configure_django(lambda request: caller(request.scope["state"]["service"], request))
    return get_asgi_application()


def flask_app():
    import flask

    app = flask.Flask(__name__)
    app.get("/")(lambda: wsgi_caller(flask.request))
    return app


def flask_in_fastapi():
    from a2wsgi import WSGIMiddleware
    from fastapi import FastAPI

    app = FastAPI()
    app.mount("/", WSGIMiddleware(flask_app()))
    return app


def pyramid_app():
    from pyramid.config import Configurator

    with Configurator() as config:
        config.add_view(wsgi_caller, renderer="string")
        return config.make_wsgi_app()


def quart_app():
    from quart import Quart, request

    app = Quart(__name__)

    @app.get("/")
    async def index():
        return caller(request.scope["state"]["service"], request)

    return app


def aiohttp_app():
    from aiohttp import web

    async def index(request):
        return web.Response(text=caller(request["service"], request))

    app = web.Application()
    app.router.add_get("/", index)
    return app


async def get():
    async with aiohttp.ClientSession() as session, session.get("http://shop/") as response:
        return await response.text()


async def receive_message():
    async with aiohttp.ClientSession() as session, session.ws_connect("ws://shop/") as socket:
        return await socket.receive_str()


@pytest.mark.parametrize(
    ("create", "ask"),
    [
        (fastapi_app, get),
        (fastapi_app, receive_message),
        (starlette_app, get),
        (litestar_app, get),
        (django_wsgi_app, get),
        (django_asgi_app, get),
        (flask_app, get),
        (flask_in_fastapi, get),
        (pyramid_app, get),
        (quart_app, get),
        (aiohttp_app, get),
    ],
)
def test_it_knows_its_callers(create, ask):
    class Shop(VpcService, app=create()):
        tcp_ports = (80,)

    with ServiceNetwork(Shop) as net:
        assert net.run(ask(), on=net.pod("blue", name="ann")) == "ann of blue"
        assert net.run(ask(), on=net.pod("green", name="bob")) == "bob of green"
