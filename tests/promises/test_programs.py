"""For each change in the behaviour of Python programs, the most ordinary program that it could break.

Each test asserts the right result, and `test_programs_on_earlier_release.py` runs it on the latest release
too. So use only public names of that release, and no helper or fixture of another file. Import a library in
the test that needs it, and mark that test `slow`. A program that fails on the release needs `right_since`.
"""

import asyncio
import contextvars
import decimal
import enum
import io
import logging
import re
import socket

import pytest
from packaging.version import Version

import juneau
from juneau.services import ServiceSettings, VirtualService, VpcService, shared
from juneau.testing.network import Network
from juneau.testing.services import ServiceNetwork


class Reason(enum.Enum):
    """The only reasons for which a program's result may change."""

    SECURITY_FIX = "a security fix"
    CORRECTED_RESULT = "a corrected result"
    RESTORED_BEHAVIOUR = "an older behaviour restored"


def right_since(version, reason, raises=AssertionError):
    """Mark a program that must fail with `raises` on the releases before `version`."""
    is_earlier = Version(juneau.__version__) < Version(version)
    return pytest.mark.xfail(is_earlier, reason=Reason(reason).value, raises=raises, strict=True)


async def ask(host, request=b"", port=7000):
    """Send `request`, and return all that the server sends until it closes."""
    reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(request)
        return await reader.read()
    finally:
        writer.close()


# Context variables


def test_handlers_see_a_string_that_start_has_set():
    region = contextvars.ContextVar("region")

    class Shop(VirtualService):
        tcp_ports = (7000,)

        async def start(self):
            region.set("north")

        async def handle_tcp(self, reader, writer):
            writer.write(region.get().encode())

    with ServiceNetwork(Shop) as net:
        assert net.run(ask("shop"), on=net.pod("blue")) == b"north"


def test_handlers_of_a_vpc_service_share_a_list_that_its_start_has_set():
    visits = contextvars.ContextVar("visits")

    class Shop(VpcService):
        tcp_ports = (7000,)

        async def start(self):
            visits.set([])

        async def handle_tcp(self, reader, writer):
            visits.get().append(self.vpc.name)
            writer.write(" ".join(visits.get()).encode())

    with ServiceNetwork(Shop) as net:
        answers = [net.run(ask("shop"), on=net.pod(vpc)) for vpc in ("blue", "green", "blue")]
    assert answers == [b"blue", b"green", b"blue blue"]


@right_since("0.8.0", Reason.SECURITY_FIX)
@pytest.mark.parametrize("first_use", ["start", "shared"])
def test_an_error_report_names_no_user_of_another_vpc(first_use):
    current_report = contextvars.ContextVar("report", default=None)

    def report():
        """Create the report at its first use, as Sentry does."""
        if current_report.get() is None:
            current_report.set({})
        return current_report.get()

    class Handler:
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            writer.write(report().setdefault("user", await reader.readline()))

    class WithStart(Handler, VirtualService):
        async def start(self):
            report()["service"] = "shop"

    class WithShared(Handler, VpcService):
        @shared
        async def pool(self):
            report()["service"] = "shop"
            yield

    service = WithStart if first_use == "start" else WithShared
    with ServiceNetwork(service) as net:
        assert net.run(ask(service.name, b"alice\n"), on=net.pod("blue")) == b"alice\n"
        assert net.run(ask(service.name, b"bob\n"), on=net.pod("green")) == b"bob\n"


@right_since("0.9.0", Reason.CORRECTED_RESULT)
def test_the_warning_of_a_withheld_variable_names_a_place_that_works(caplog):
    def round_half_up():
        decimal.setcontext(decimal.Context(rounding=decimal.ROUND_HALF_UP))

    class Shop(VpcService):
        tcp_ports = (7000,)

        @shared
        async def money(self):
            yield round_half_up()

        async def start(self):
            round_half_up()

        async def handle_tcp(self, reader, writer):
            writer.write(str(round(decimal.Decimal("2.665"), 2)).encode())

    with ServiceNetwork(Shop) as net:
        assert net.run(ask("shop"), on=net.pod("blue")) == b"2.67"
    assert "`VpcService.start`" in caplog.text


# Flow control


def test_a_feed_that_skips_slow_readers_sends_all_lines_to_a_fast_one():
    class Feed(asyncio.Protocol):
        is_slow = False

        def connection_made(self, transport):
            for _ in range(1000):
                if not self.is_slow:
                    transport.write(b"line\n")
            transport.close()

        def pause_writing(self):
            self.is_slow = True

    async def feed():
        server = await asyncio.get_running_loop().create_server(Feed, port=7000)
        await server.serve_forever()

    with ServiceNetwork(feed) as net:
        assert net.run(ask("feed"), on=net.pod("blue")) == b"line\n" * 1000


@right_since("0.8.0", Reason.RESTORED_BEHAVIOUR)
def test_rows_of_an_export_arrive_while_it_is_written():
    written = []

    async def export(reader, writer):
        for row in range(10_000):
            writer.write(b"%d\n" % row)
            written.append(row)
            await writer.drain()
        writer.close()

    async def download():
        reader, writer = await asyncio.open_connection("server", 7000)
        await reader.readline()
        written_by_then = len(written)
        assert (await reader.read()).endswith(b"9999\n")
        writer.close()
        return written_by_then

    with Network() as net:
        net.complete(asyncio.start_server(export, port=7000), on=net.host("server"))
        assert net.run(download(), on=net.host("client")) < 10_000


def test_a_loop_of_write_and_drain_ends_when_the_peer_has_closed():
    async def upload():
        reader, writer = await asyncio.open_connection("server", 7000)
        await reader.read()
        for _ in range(20_000):
            writer.write(b"x")
            await writer.drain()

    with Network() as net:
        net.complete(asyncio.start_server(lambda _, writer: writer.close(), port=7000), on=net.host("server"))
        with pytest.raises(ConnectionError):
            net.run(upload(), on=net.host("client"))


@right_since("0.9.0", Reason.RESTORED_BEHAVIOUR, raises=TimeoutError)
def test_a_file_follows_many_small_writes():
    async def export(reader, writer):
        for _ in range(300):
            writer.write(b"row\n")
        await asyncio.get_running_loop().sendfile(writer.transport, io.BytesIO(b"file"))
        await writer.drain()
        writer.close()

    with Network() as net:
        net.complete(asyncio.start_server(export, port=7000), on=net.host("server"))
        assert net.run(asyncio.wait_for(ask("server"), 60), on=net.host("client")) == b"row\n" * 300 + b"file"


# Keepalive


def seconds_until_an_idle_connection_ends(loss):
    """The client has keepalive and a user timeout of 30 s. It gives up by itself after 600 s."""

    async def wait_for_news():
        reader, writer = await asyncio.open_connection("server", 7000)
        sock = writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 60)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 30_000)
        net.link(server, client, loss=loss)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reader.read(), 600)
        writer.close()
        return round(net.now)

    with Network() as net:
        server, client = net.host("server"), net.host("client")
        net.complete(net.loop.create_server(asyncio.Protocol, port=7000), on=server)
        return net.run(wait_for_news(), on=client)


def test_a_user_timeout_spares_an_idle_peer_that_answers_probes():
    assert seconds_until_an_idle_connection_ends(loss=0.0) == 600


@right_since("0.8.0", Reason.CORRECTED_RESULT)
def test_a_user_timeout_gives_up_a_silent_peer_as_linux_does():
    assert seconds_until_an_idle_connection_ends(loss=1.0) == 70  # one interval after the first probe


# The test kit


@right_since("0.8.0", Reason.RESTORED_BEHAVIOUR, raises=TimeoutError)
def test_a_test_may_end_while_stop_cannot_reach_its_database():
    class Shop(VpcService):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            writer.write(b"open")

        async def stop(self):
            await asyncio.wait_for(ask("database", b"save"), 2)

    with ServiceNetwork(Shop) as net:
        net.link(net.host("database"), net.node, loss=1.0)
        assert net.run(ask("shop"), on=net.pod("blue")) == b"open"


def test_a_bug_in_stop_fails_a_test():
    class Shop(VpcService):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            writer.write(b"open")

        async def stop(self):
            raise KeyError("orders")

    with pytest.raises(KeyError, match="orders"), ServiceNetwork(Shop) as net:
        net.run(ask("shop"), on=net.pod("blue"))


# The fuzzer


@pytest.mark.slow
def test_accepted_ids_of_a_public_page_keep_working(tmp_path):
    from juneau.testing.fuzz import check_tenants

    visitors = [b"nobody"]

    class Board(VpcService):
        tcp_ports = (80,)

        async def handle_tcp(self, reader, writer):
            visitors.append((await reader.readline()).strip())
            body = b"visitor=" + visitors.pop(0)
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))

    accept = tmp_path / "accepted.txt"
    accept.write_text("tenants:content-length It is public.\ntenants:visitor It is public.\n")
    assert "tenants:visitor" in check_tenants(Board, session=[b"ann\n"], accept=accept).accepted


@pytest.mark.slow
@right_since("0.8.0", Reason.CORRECTED_RESULT)
def test_an_account_for_each_vpc_is_no_leak(tmp_path):
    from juneau.testing.fuzz import check_tenants

    orders_by_account = {}

    class Settings(ServiceSettings):
        account: str = ""

    class Shop(VpcService):
        tcp_ports = (7000,)
        settings_class = Settings

        async def handle_tcp(self, reader, writer):
            orders = orders_by_account.setdefault(self.settings_of(self.vpc).account, [])
            orders.append(await reader.readline())
            writer.write(b"%d orders\n" % len(orders))

    def setup(net):
        for vpc in ("blue", "green"):
            net.vpc(vpc, settings={"shop": {"account": vpc}})

    report = check_tenants(Shop, session=[b"tea\n"], setup=setup, output=tmp_path, run_scripts=False)
    assert report.findings == []


@pytest.mark.slow
def test_a_model_gets_no_new_fault_and_no_check_for_leaks_unless_it_asks():
    from hypothesis import settings
    from hypothesis.stateful import run_state_machine_as_test

    from juneau.testing.fuzz import NetworkMachine, rule

    async def greet(reader, writer):
        writer.write(b"hello")

    class Model(NetworkMachine):
        server, tcp = greet, 7000
        faults = "split", "loss", "delay", "pause", "reset", "outage"
        failures = 0

        @rule()
        async def visit(self):
            try:
                assert await asyncio.wait_for(ask(self.address), 5) in b"hello"
            except OSError:
                self.failures += 1
            assert self.failures <= self.breaks

        @rule()
        async def cancel_rule(self):
            self.never_ended = asyncio.create_task(asyncio.Event().wait())
            await asyncio.wait_for(asyncio.sleep(0.01), 0.02)

    run_state_machine_as_test(
        Model, settings=settings(max_examples=20, stateful_step_count=10, deadline=None)
    )

    state = Model()  # an example that Hypothesis has printed
    state.reset_connections(after_packets=0)
    state.begin_outage(direction="request")
    state.visit()
    state.teardown()
    assert (state.failures, state.breaks) == (1, 2)


@pytest.mark.slow
def test_a_model_of_a_session_that_expires_keeps_its_preconditions():
    from hypothesis import HealthCheck, settings
    from hypothesis.stateful import precondition, run_state_machine_as_test

    from juneau.testing.fuzz import NetworkMachine, rule

    async def greet(reader, writer):
        writer.write(b"hello")

    class Model(NetworkMachine):
        server, tcp = greet, 7000

        @precondition(lambda self: self.now < 30)  # afterwards, none of the model's rules can run
        @rule()
        async def visit(self):
            assert self.now < 30
            assert await ask(self.address) == b"hello"

    few = settings(max_examples=20, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    run_state_machine_as_test(Model, settings=few)


# Web applications


@pytest.mark.slow
def test_stop_can_use_a_pool_that_aiohttp_closes_in_on_shutdown():
    from aiohttp import web

    events = []

    async def close_pool(app):
        events.append("on_shutdown")

    app = web.Application()
    app.on_shutdown.append(close_pool)

    class Shop(VpcService, app=app):
        async def stop(self):
            events.append("stop")

    with ServiceNetwork(Shop) as net:
        assert b" 404 " in net.run(ask("shop", b"GET / HTTP/1.0\r\n\r\n", 8080), on=net.pod("blue"))
    assert events == ["stop", "on_shutdown"]


def test_a_class_keeps_its_own_member_and_keyword_named_app():
    class Labelled:
        def __init_subclass__(cls, app, **keywords):
            super().__init_subclass__(**keywords)
            cls.app = app

    class Shop(VpcService, Labelled, app="till"):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            writer.write(self.app.encode())

    with ServiceNetwork(Shop) as net:
        assert net.run(ask("shop"), on=net.pod("blue")) == b"till"


def test_an_application_keeps_its_own_storage_key_and_the_arguments_of_its_access_log(caplog):
    async def app(scope, receive, send):
        if scope["type"] == "lifespan":
            scope["state"]["storage_key"] = b"own"
            for _ in ("startup", "shutdown"):
                message = await receive()
                await send({"type": message["type"] + ".complete"})
        else:
            await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"3")]})
            await send({"type": "http.response.body", "body": scope["state"]["storage_key"]})

    caplog.set_level("INFO", "uvicorn.access")
    with ServiceNetwork(app) as net:
        assert net.run(ask("app", b"GET / HTTP/1.0\r\n\r\n", 8000), on=net.pod("blue")).endswith(b"own")

    [record] = [record for record in caplog.records if record.name == "uvicorn.access"]
    client, *request = record.args
    assert client.removeprefix("10.80.0.10:").isdigit()
    assert request == ["GET", "/", "1.0", 200]


def test_an_application_gets_a_token_of_60_kib():
    request = b"GET / HTTP/1.0\r\nAuthorization: Negotiate " + b"a" * (60 << 10) + b"\r\n\r\n"
    with ServiceNetwork(not_found) as net:
        assert net.run(ask("app", request, 8000), on=net.pod("blue")).startswith(b"HTTP/1.1 404")


def test_a_wsgi_export_delivers_its_rows_up_to_a_failure():
    def export(environ, start_response):
        start_response("200 OK", [])
        yield from [b"row\n" * 2000] * 3
        raise KeyError("price")

    with ServiceNetwork(export) as net:
        answer = net.run(ask("app", b"GET / HTTP/1.0\r\n\r\n", 8000), on=net.pod("blue"))
    assert answer.count(b"row\n") == 6000


async def not_found(scope, receive, send):
    assert scope["type"] == "http"
    await send({"type": "http.response.start", "status": 404})
    await send({"type": "http.response.body"})


async def serve_with_uvicorn(log, has_own_format):
    import uvicorn

    if has_own_format:
        log.handlers[0].setFormatter(uvicorn.logging.AccessFormatter("%(client_addr)s,404"))
    await uvicorn.Server(uvicorn.Config(not_found, "0.0.0.0", 7000, log_config=None)).serve()


async def serve_with_hypercorn(log, has_own_format):
    import hypercorn.asyncio

    options = {"access_log_format": "%(h)s,%(s)s"} if has_own_format else {}
    config = hypercorn.Config.from_mapping(bind="0.0.0.0:7000", accesslog=log, errorlog=None, **options)
    await hypercorn.asyncio.serve(not_found, config)


async def serve_with_aiohttp(log, has_own_format):
    from aiohttp import web

    options = {"access_log_format": "%a,%s"} if has_own_format else {}
    runner = web.AppRunner(web.Application(), **options)
    await runner.setup()
    await web.TCPSite(runner, port=7000).start()


@pytest.mark.slow
@pytest.mark.parametrize("serve", [serve_with_uvicorn, serve_with_hypercorn, serve_with_aiohttp])
@pytest.mark.parametrize(
    ("has_own_format", "line"),
    [
        (False, r".* 404 .*vpc=blue"),
        pytest.param(
            True, r"10\.80\.0\.10(:\d+)?,404", marks=right_since("0.9.0", Reason.RESTORED_BEHAVIOUR)
        ),
    ],
)
def test_an_access_line_gets_its_vpc_only_in_the_default_format(
    serve, has_own_format, line, caplog, monkeypatch
):
    log = logging.getLogger(serve.__name__.removeprefix("serve_with_") + ".access")
    caplog.set_level("INFO", log.name)
    output = io.StringIO()
    monkeypatch.setattr(log, "handlers", [logging.StreamHandler(output)])

    async def shop():
        await serve(log, has_own_format)

    with ServiceNetwork(shop) as net:
        net.run(ask("shop", b"GET / HTTP/1.0\r\n\r\n"), on=net.pod("blue"))
    assert re.fullmatch(line, output.getvalue().strip())


@right_since("0.10.0", Reason.RESTORED_BEHAVIOUR)
def test_each_item_of_a_wsgi_stream_is_one_http_chunk():
    rows = [b'{"row": %d}' % number for number in range(100)]

    def app(environ, start_response):
        start_response("200 OK", [("Content-Type", "application/json")])
        yield from rows

    class Shop(VpcService, app=app):
        tcp_ports = (7000,)

    with ServiceNetwork(Shop) as net:
        request = b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n"
        response = net.run(ask("shop", request), on=net.pod("blue"))

    sizes_and_chunks = response.partition(b"\r\n\r\n")[2].splitlines()
    assert sizes_and_chunks[1::2] == [*rows, b""]


# Reads


@right_since("0.12.0", Reason.RESTORED_BEHAVIOUR)
def test_a_handler_may_answer_a_buffered_batch_with_one_drain():
    class Shop(VpcService):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            for _ in range(int(await reader.readline())):
                writer.write(b"OK " + await reader.readline())
            await writer.drain()

    with ServiceNetwork(Shop) as net:
        answer = net.run(ask("shop", b"1500\n" + 1500 * b"key\n"), on=net.pod("blue"))
    assert answer == 1500 * b"OK key\n"


@right_since("0.12.0", Reason.RESTORED_BEHAVIOUR)
def test_a_protocol_may_feed_a_reader_from_a_buffer_that_it_reuses():
    data = b"".join(b"%09d\n" % number for number in range(10_000))

    async def echo(reader, writer):
        writer.write(await reader.readexactly(len(data)))
        writer.close()

    class Receiver(asyncio.StreamReaderProtocol, asyncio.BufferedProtocol):
        def __init__(self):
            self.reader = asyncio.StreamReader()
            self.view = memoryview(bytearray(8192))
            super().__init__(self.reader, echo)

        def get_buffer(self, size_hint):
            return self.view

        def buffer_updated(self, size):
            self.reader.feed_data(self.view[:size])

    class Shop(VpcService):
        async def start(self):
            self.server = await asyncio.get_running_loop().create_server(Receiver, port=7000)

    with ServiceNetwork(Shop) as net:
        assert net.run(ask("shop", data), on=net.pod("blue")) == data


# Workers


def test_a_start_may_wait_for_the_starts_of_other_vpcs():
    import dataclasses

    both_start = asyncio.Barrier(2)

    class Shop(VpcService):
        tcp_ports = (7000,)

        async def start(self):
            await both_start.wait()

        async def handle_tcp(self, reader, writer):
            writer.write(self.vpc.name.encode())

    with ServiceNetwork(Shop) as net:
        disabled = [net.vpc(name, settings={"shop": {"enabled": False}}) for name in ("blue", "green")]
        net.put(*(dataclasses.replace(vpc, settings={}) for vpc in disabled))
        assert net.run(ask("shop"), on=net.pod("green")) == b"green"


@pytest.mark.slow
def test_a_server_and_a_task_that_nothing_refers_to_survive_a_collection():
    import gc

    class Shop(VpcService):
        async def start(self):
            self.clients = asyncio.Queue()
            asyncio.create_task(self.answer())  # noqa: RUF006
            await asyncio.start_server(lambda _, writer: self.clients.put_nowait(writer), port=7000)

        async def answer(self):
            writer = await self.clients.get()
            writer.write(b"open")
            writer.close()

    with ServiceNetwork(Shop) as net:
        pod = net.pod("blue")
        gc.collect()
        assert net.run(ask("shop"), on=pod) == b"open"


# Settings in the control plane

SHOP_WITH_URL = """
from urllib.parse import urlsplit
from pydantic import field_validator
from juneau.services import ServiceSettings, VpcService

class Settings(ServiceSettings):
    url: str = ""
    model: str = ""

    @field_validator("model")
    @classmethod
    def is_known(cls, model):
        import large_library
        return large_library.known(model)

    def named_servers(self):
        if self.url:
            yield "url", urlsplit(self.url).hostname, urlsplit(self.url).port

class Shop(VpcService):
    name, tcp_ports, settings_class = "shop", (7000,), Settings

    async def handle_tcp(self, reader, writer):
        pass
"""


async def refusal_of_shop(folder, settings, is_final):
    """Submit the settings until they are admitted or `is_final(refusal)`. Return the refusal, or "".

    The webhook does the same. No public name leads there without an API server, so these are private.
    """
    if Version(juneau.__version__) < Version("0.11.0"):
        from juneau.cli.describers.installed import installed_services
    else:
        from juneau.describers.installed import installed_services
    from juneau.model.tenant_trust import Tenancy
    from juneau.model.virtual_service_settings import InvalidSettings, read

    (folder / "shop_with_url.py").write_text(SHOP_WITH_URL)
    tenancy = Tenancy(strict=True, servers=("api.example",))
    async with installed_services([f"{folder}/shop_with_url.py:Shop"], {}) as services:
        while True:
            try:
                read(services[-1].settings, settings, tenancy=tenancy)
            except InvalidSettings as error:
                if is_final(str(error)):
                    return str(error)
            else:
                return ""
            await asyncio.sleep(0.1)


@pytest.mark.slow
@right_since("0.11.0", Reason.RESTORED_BEHAVIOUR)
async def test_a_validator_imports_a_large_library_at_its_first_call(tmp_path, capfd):
    (tmp_path / "large_library.py").write_text(
        "import time\nprint('importing')\ntime.sleep(5.5)\nknown = str"
    )
    printed = []

    def has_begun_again(_):
        printed.extend(capfd.readouterr().out.split())
        return printed.count("importing") > 1

    assert await refusal_of_shop(tmp_path, {"model": "small"}, has_begun_again) == ""


@pytest.mark.slow
@right_since("0.11.0", Reason.RESTORED_BEHAVIOUR)
async def test_settings_name_a_server_by_a_url_without_a_port(tmp_path):
    def is_verdict(refusal):
        return "has not answered" not in refusal

    assert await refusal_of_shop(tmp_path, {"url": "https://api.example/"}, is_verdict) == ""
    assert "allowedServers" in await refusal_of_shop(tmp_path, {"url": "https://other.example/"}, is_verdict)


# The model of the cluster


def test_a_vpc_is_made_from_positional_arguments():
    from ipaddress import IPv4Network

    from juneau.model.cluster import Vpc

    pool = (IPv4Network("10.79.0.0/24"),)
    vpc = Vpc("blue", 2, "nat", True, pool, {}, True, "None", False, "first-uid")

    assert (vpc.endpoint_pool, vpc.api_server, vpc.storage_key) == (pool, True, "first-uid")


# Handlers


def test_a_handler_gets_a_whole_burst_although_its_client_resets_right_after_it():
    counted = []

    class Shop(VpcService):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            async for line in reader:
                counted.append(line)

    async def publish():
        _, writer = await asyncio.open_connection("shop", 7000)
        await asyncio.sleep(1)
        writer.write(b"1\n" * 5_000)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        writer.close()
        await asyncio.sleep(1)

    with ServiceNetwork(Shop) as net:
        net.run(publish(), on=net.pod("blue"))
    assert len(counted) == 5_000


def test_a_service_has_its_own_secret_path_and_its_own_vpc_in_the_log(caplog):
    class Paths:
        secret_path = "/etc/shop/key"

    class Shop(VpcService, Paths):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            logging.getLogger("shop").warning("login", extra={"juneau_vpc": "mine"})
            writer.write(self.secret_path.encode())

    with ServiceNetwork(Shop) as net:
        assert net.run(ask("shop"), on=net.pod("blue")) == b"/etc/shop/key"
    assert [record.juneau_vpc for record in caplog.records] == ["mine"]


@right_since("0.12.0", Reason.RESTORED_BEHAVIOUR, AttributeError)
def test_a_handler_logs_through_a_logger_whose_name_is_no_text():
    output = io.StringIO()
    log = logging.Logger(logging.INFO)
    log.addHandler(logging.StreamHandler(output))

    class Shop(VpcService):
        tcp_ports = (7000,)

        async def handle_tcp(self, reader, writer):
            log.warning("a client")
            writer.write(b"ok")

    with ServiceNetwork(Shop) as net:
        assert net.run(ask("shop"), on=net.pod("blue")) == b"ok"
    assert output.getvalue() == "a client\n"
