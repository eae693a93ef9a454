"""The fuzzer finds nothing in our services and examples: in a seeded sample, and with `make soak` in full."""

import asyncio
import contextlib

import pytest
from hypothesis import Phase, settings

from juneau.services.built_in.dns.message import build_query
from juneau.services.built_in.dns.service import DnsService
from juneau.testing.fuzz import check_tenants, fuzz, replay
from juneau.testing.strategies import Receive, Send
from tests.docs.doc_blocks import ROOT

WEB = "93.184.216.34"
"""A public address, as the proxy requires. No packet leaves the simulated network."""
QUERY = build_query(b"\x03dns\x06juneau\x07cluster\x05local\0", 1)
PUT = b"PUT %s HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"
UPGRADE = (
    b"GET /echo HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Key: anVuZWF1IGZ1enogdGVzdA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
HTTP = [PUT % b"/count", UPGRADE, b"\x81\x82\0\0\0\0hi"]
MAIL = [b"HELO a\r\n", b"MAIL FROM:<a@b>\r\n", b"RCPT TO:<c@d>\r\n", b"DATA\r\n", b"hi\r\n.\r\n", b"QUIT\r\n"]


def with_upstream(name, **service_settings):
    async def handle(reader, writer):
        with contextlib.closing(writer):
            while head := await reader.readuntil(b"\r\n\r\n"):
                if b"chunked" in head:
                    await reader.readuntil(b"0\r\n\r\n")
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    def setup(net):
        net.host("web", WEB, boot=lambda: asyncio.start_server(handle, None, 80))
        net.secrets |= {"upstream": b"http://web", "default.default": b"key"}
        net.vpc("blue", settings={name: {"enabled": True, **service_settings}})

    return {"setup": setup}


DNS = DnsService(upstreams=["192.0.2.53"], finds_loops=False)
EVERY_NAME = with_upstream("dns", allow=["*"])
SYSLOG = "juneau.services.built_in.syslog.service:SyslogService"
SINK = with_upstream("syslog", sink=f"tcp://{WEB}:80")
PROXIED = [
    PUT % f"http://{WEB}/".encode(),
    f"CONNECT {WEB}:80 HTTP/1.1\r\nHost: a\r\n\r\n".encode(),
    b"a\r\n\r\n",
]
TARGETS = {
    "dns-udp": (DNS, [QUERY], {"udp": 53, **EVERY_NAME}),
    "dns-tcp": (DNS, [len(QUERY).to_bytes(2) + QUERY] * 2, {"tcp": 53, **EVERY_NAME}),
    "ntp": ("juneau.services.built_in.ntp.service:NtpService", [b"\x23" + bytes(39) + b"12345678"], {}),
    "syslog-udp": (SYSLOG, [b'<13>1 - host app 1 - [a b="c"] text'], {"udp": 514, **SINK}),
    "syslog-tcp": (SYSLOG, [b"8 <13>text<13>app[1]: line\n"], {"tcp": 514, **SINK}),
    "proxy": (
        "juneau.services.built_in.proxy.service:ProxyService",
        PROXIED,
        with_upstream("proxy", allow=[f"{WEB}:80"]),
    ),
    "hello": (f"{ROOT}/examples/hello.py:Hello", [b"GET / HTTP/1.1\r\n\r\n"], {}),
    "caller": (f"{ROOT}/examples/caller.py:handle", [b"hi\n"], {"tcp": 7000}),
    "tally": (f"{ROOT}/examples/tally/tally.py:Tally", [b"ann\n", b"ann\n"], {}),
    # Without the upgrade: websockets raises UnicodeEncodeError when it refuses a header that is not ASCII.
    "asgi": (f"{ROOT}/examples/asgi_app.py:app", HTTP[:1], {}),
    "aiohttp": (f"{ROOT}/examples/aiohttp_app.py:AiohttpApp", HTTP, {}),
    "smtp": (f"{ROOT}/examples/smtp.py:Smtp", MAIL, {}),
    "broker": (f"{ROOT}/examples/broker/broker.py:Broker", [PUT % b"/pay"], with_upstream("broker")),
}


@pytest.mark.slow
@pytest.mark.parametrize("budget_s", [0.6, pytest.param(60, marks=pytest.mark.soak)])
@pytest.mark.parametrize("name", TARGETS)
def test_nothing_is_found(name, budget_s):
    server, session, options = TARGETS[name]
    drawn = settings() if budget_s > 1 else settings(phases=[Phase.explicit])
    report = fuzz(server, session=session, budget_s=budget_s, seed=0, settings=drawn, **options)
    assert ("has no reply" in str(report)) == name.startswith("syslog")


@pytest.mark.soak
@pytest.mark.parametrize("name", [name for name in TARGETS if not name.startswith("syslog")])  # no replies
def test_vpcs_are_kept_apart(name):
    server, session, options = TARGETS[name]
    assert not check_tenants(server, session=session, **options).is_sampled


@pytest.mark.slow
@pytest.mark.parametrize("address", [b"<", b"<@", b"a@[", b"(" * 480])
def test_the_smtp_example_refuses_an_address_that_breaks_the_parser(address):
    session = [MAIL[0], b"MAIL FROM:%s\r\n" % address]
    replay(TARGETS["smtp"][0], session=session, check=lambda conversation: b"\n553 " in conversation.received)


@pytest.mark.slow
def test_the_broker_example_ends_a_call_whose_body_never_ends():
    """After 32 invalid messages, aiohttp stops reading, and so does not notice that the client has left."""
    server, session, options = TARGETS["broker"]
    invalid_chunk = [Send(session[0].replace(b"0\r\n\r\n", b"b\r\n\r\n")), Receive(153)]
    replay(server, tcp=80, session=session, steps=invalid_chunk * 40, **options)


@pytest.mark.slow
def test_the_asgi_example_takes_an_aborted_upload_and_a_binary_message():
    app, binary = TARGETS["asgi"][0], Send(b"\x82\x82\0\0\0\0hi")
    replay(app, session=HTTP[:1], steps=[Send(HTTP[0][:-2])])
    session = [Send(UPGRADE), Receive(), binary, Receive()]
    replay(app, session=session, check=lambda conversation: conversation.received.endswith(b"\x82\x02hi"))
