"""What each form of a service learns and logs about the calling VPC. `make test-lowest` runs this too."""

import asyncio
import io
import logging
import sys
from types import ModuleType

import pytest
import uvicorn
from uvicorn.config import LOGGING_CONFIG
from uvicorn.logging import AccessFormatter

from juneau.services import VirtualService, VpcService, get_readiness, load_service, pod_of
from juneau.testing.services import ServiceNetwork
from juneau.worker.servers import vpc_in_log


def answer(request, state):
    get_readiness().set_not_ready("no prices")
    logging.getLogger("shop").error("no price for %s", "tea")
    return f"<{pod_of(request).name} {state['storage_key']}>".encode()


async def asgi(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": answer(scope, scope["state"])})


def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [answer(environ, environ["asgi.scope"]["state"])]


def with_keyword(app):
    return type("Shop", (VpcService,), {}, app=app)


def as_object(app):
    return load_service(app, name="shop")


def as_factory(app):
    return load_service(lambda: app, name="shop")


each_form = pytest.mark.parametrize("form", [with_keyword, as_object, as_factory])


async def ask():
    reader, writer = await asyncio.open_connection("shop", 8000)
    writer.write(b"GET / HTTP/1.0\r\n\r\n")
    reply = await reader.read()
    writer.close()
    return reply.decode()


@each_form
@pytest.mark.parametrize("app", [asgi, wsgi])
def test_a_request_belongs_to_its_vpc(form, app):
    with ServiceNetwork(form(app)) as net:
        net.vpc("blue", original_uid="first")
        ann = net.pod("blue", name="ann")
        bob = net.pod("green")
        assert "<ann first>" in net.run(ask(), on=ann)
        assert (net.not_ready(ann), net.not_ready(bob)) == ({"shop": "no prices"}, {})

        net.delete_vpc("blue")
        net.vpc("blue", uid="second")
        assert "<ann second>" in net.run(ask(), on=net.pod("blue", name="ann"))


def test_also_if_uvicorn_resets_the_context():
    async def main():
        config = uvicorn.Config(asgi, "0.0.0.0", log_config=None)
        config.reset_contextvars = True  # what its versions 0.39 to 0.44 always do
        await uvicorn.Server(config).serve()

    with ServiceNetwork(load_service(main, name="shop")) as net:
        blue = net.pod("blue")
        net.run(ask(), on=blue)
        assert (net.not_ready(blue), net.not_ready(net.pod("green"))) == ({"shop": "no prices"}, {})


def test_handlers_get_the_storage_key():
    seen = []

    class Shop(VirtualService):
        tcp_ports = udp_ports = (8000,)

        async def handle_tcp(self, reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            seen.append((pod_of(writer).name, writer.get_extra_info("storage_key")))

        def handle_udp(self, request, responder):
            seen.append((pod_of(request).name, request.storage_key))

    async def send_both():
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(
            asyncio.DatagramProtocol, remote_addr=("shop", 8000)
        )
        transport.sendto(b"hello")
        await ask()
        transport.close()

    with ServiceNetwork(Shop) as net:
        net.vpc("blue", original_uid="first")
        net.run(send_both(), on=net.pod("blue", name="ann"))
    assert seen == [("ann", "first"), ("ann", "first")]


def output_of(name, monkeypatch):
    handler = logging.StreamHandler(io.StringIO())
    monkeypatch.setattr(logging.getLogger(name), "handlers", [handler])
    return handler


@each_form
@pytest.mark.parametrize("formatter", [None, AccessFormatter(LOGGING_CONFIG["formatters"]["access"]["fmt"])])
def test_access_lines_and_errors_name_the_vpc(form, formatter, caplog, monkeypatch):
    async def failing(scope, receive, send):
        if scope["type"] == "http":
            answer(scope, scope["state"])
            raise KeyError("price")

    caplog.set_level(logging.INFO, "uvicorn.access")
    access = output_of("uvicorn.access", monkeypatch)
    access.setFormatter(formatter)
    of_server = output_of("uvicorn.error", monkeypatch)
    vpc_in_log.add_to_default_format(of_server)  # it must not name the VPC a second time
    of_app = output_of("shop", monkeypatch)
    vpc_in_log.add_to_default_format(of_app)  # as a worker does with its own handler

    with ServiceNetwork(form(failing)) as net:
        net.pod("blue")
        net.run(ask(), on=net.pod("green"))

    assert access.stream.getvalue().count("vpc=green") == 1
    assert "Exception in ASGI application vpc=green\n" in of_server.stream.getvalue()
    assert of_app.stream.getvalue() == "no price for tea vpc=green\n"


AIOHTTP_PARTS = dict.fromkeys(
    ["remote_address", "request_start_time", "first_request_line", "response_status", "response_size"], "-"
)


@pytest.mark.parametrize(
    ("logger", "extra", "line"),
    [
        ("uvicorn.error", {}, "text vpc=blue"),
        # An access line in a program's own format lacks parts of the default format, or has other types.
        ("aiohttp.access", {}, "text"),
        ("aiohttp.access", AIOHTTP_PARTS | {"request_header": None}, "text"),
    ],
)
def test_a_line_of_a_web_server_in_a_handler_of_the_program(logger, extra, line, monkeypatch):
    class Shop(VpcService):
        tcp_ports = (8000,)

        async def handle_tcp(self, reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            vpc_in_log.add_to_web_servers()
            logging.getLogger(logger).warning("text", extra=extra)

    monkeypatch.setitem(sys.modules, "aiohttp", sys.modules.get("aiohttp", ModuleType("aiohttp")))
    handler = output_of(logger, monkeypatch)
    with ServiceNetwork(Shop) as net:
        net.run(ask(), on=net.pod("blue"))
    assert handler.stream.getvalue() == f"{line}\n"


def test_only_our_format_names_the_vpc_of_a_handlers_lines(caplog, monkeypatch):
    log = logging.getLogger("jump")

    class Shop(VpcService):
        tcp_ports = (8000,)

        async def handle_tcp(self, reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            log.debug("login of %s", "ann")
            log.info('{"user": "ann"}')
            log.warning(ValueError("100%"))
            log.error("denied")

    ours, reformatted, added = handlers = [logging.StreamHandler(io.StringIO()) for _ in range(3)]
    monkeypatch.setattr(log, "handlers", handlers)
    caplog.set_level(logging.DEBUG, "jump")
    ours.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    vpc_in_log.add_to_default_format(ours)
    vpc_in_log.add_to_default_format(reformatted)
    reformatted.setFormatter(logging.Formatter("%(juneau_vpc)s: %(message)s"))

    with ServiceNetwork(Shop) as net:
        net.run(ask(), on=net.pod("blue"))

    assert ours.stream.getvalue().splitlines() == [
        "DEBUG login of ann vpc=blue",
        'INFO {"user": "ann"}',
        "WARNING 100% vpc=blue",
        "ERROR denied vpc=blue",
    ]
    messages = ["login of ann", '{"user": "ann"}', "100%", "denied"]
    assert added.stream.getvalue().splitlines() == messages
    assert reformatted.stream.getvalue().splitlines() == [f"blue: {each}" for each in messages]


def test_a_failed_task_of_start_is_logged_unless_it_is_awaited(caplog):
    class Shop(VpcService):
        tcp_ports = (8000,)

        async def start(self):
            self.task = asyncio.create_task(self.refresh("lost"))
            await asyncio.gather(self.refresh("handled"), return_exceptions=True)

        async def refresh(self, text):
            raise KeyError(text)

        async def stop(self):
            self.task.exception()

    with ServiceNetwork(Shop) as net:
        net.run(asyncio.sleep(5), on=net.pod("blue"))

    [record] = caplog.records
    assert "Shop.refresh of a start has failed in VPC blue (run lasting work in `serve`" in record.message
    assert record.exc_info[1].args == ("lost",)


@pytest.mark.parametrize("has_own_factory", [False, True])
def test_a_programs_own_handler_gets_the_vpc_unless_the_program_names_one(has_own_factory, caplog):
    log = logging.getLogger("jump")

    class Shop(VpcService):
        tcp_ports = (8000,)

        async def handle_tcp(self, reader, writer):
            await reader.readuntil(b"\r\n\r\n")
            log.warning("plain")
            log.warning("with extra", extra={"juneau_vpc": "mine"})

    def own_factory(*args, **options):
        record = logging.LogRecord(*args, **options)
        record.region = "north"
        return record

    factory = logging.getLogRecordFactory()
    try:
        with ServiceNetwork(Shop) as net:
            if has_own_factory:
                logging.setLogRecordFactory(own_factory)
            net.run(ask(), on=net.pod("blue"))
            log.warning("outside a VPC")
    finally:
        logging.setLogRecordFactory(factory)

    assert [getattr(record, "juneau_vpc", None) for record in caplog.records] == ["blue", "mine", None]
    assert all(hasattr(record, "region") == has_own_factory for record in caplog.records)
