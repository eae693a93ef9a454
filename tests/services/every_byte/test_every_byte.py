"""Through a service, every byte arrives or the reader gets an error.

The same transfers run in a real worker with real upstream sockets, and in the test kit. Both must give the
result that `check` demands, so a difference between the two fails too.
"""

import asyncio
import importlib
import socket
import ssl
from contextlib import ExitStack
from datetime import UTC, datetime

import httpx
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from juneau.services.proxy.service import ProxyService
from juneau.testing.services import ServiceNetwork
from tests.harness.example_counts import scaled
from tests.lab.real_worker import CREDENTIAL_PROXY_SETTINGS, UPSTREAM, CredentialProxyFiles, real_worker
from tests.programs.credential_proxy_package import SOURCE
from tests.services.every_byte import forwarding_service
from tests.services.every_byte.peers import ANSWER, DATA, Place, Run, Transfer
from tests.services.proxy.proxy_network import add_cluster_addresses

pytestmark = pytest.mark.slow

WAYS_WITHOUT_HTTP = ("streams", "own reader", "relay", "HTTP proxy's tunnel")
WAYS = (*WAYS_WITHOUT_HTTP, "HTTP proxy", "credential proxy", "web application")
SERVICES = ("forwarding", "proxy", "credential-proxy")
SETTINGS = CREDENTIAL_PROXY_SETTINGS | {"proxy": {"enabled": True, "allow": [UPSTREAM], "idleSeconds": 600}}
BUFFER_SIZES = [kib * 1024 for kib in (4, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096)]
"""The sizes of TLS records, of reads, and of the buffers of streams, transports and sockets."""


@st.composite
def transfers(draw, way):
    is_upload = draw(st.booleans())
    client_tls, server_tls = draw(st.booleans()), draw(st.booleans())
    if way in ("credential proxy", "HTTP proxy"):
        client_tls = server_tls = way == "credential proxy"
    elif way == "HTTP proxy's tunnel":
        client_tls = server_tls

    framing = ""
    if way not in WAYS_WITHOUT_HTTP:
        framing = draw(st.sampled_from(["length", "chunks"] if is_upload else ["length", "chunks", "close"]))

    endings = ["closes", "half-closes", "resets"]
    if client_tls if is_upload else server_tls:
        endings.append("omits close_notify")
    if framing != "close":
        endings.append("stays")
    if framing in ("length", "chunks"):
        endings.append("closes early")

    around_a_buffer = st.builds(int.__add__, st.sampled_from(BUFFER_SIZES), st.integers(-100, 100))
    large = st.integers(1, 50).map(lambda count: count * 100_000)
    return Transfer(
        way,
        is_upload,
        client_tls,
        server_tls,
        size=draw(st.integers(0, 2000) | around_a_buffer | large),
        framing=framing,
        ending=draw(st.sampled_from(endings)),
        long_pauses=tuple(draw(st.lists(st.sampled_from([0, 0.1, 0.5, 0.8, 0.99]), max_size=3))),
        is_receiver_slow=draw(st.booleans()),
        is_service_slow=draw(st.booleans()),
        read_limit=draw(st.sampled_from([None, 65536, 1_000_000])),
    )


def check(run):
    transfer = run.transfer
    data, error = run.received
    is_prefix = DATA[: transfer.size].startswith(data)
    assert is_prefix, "wrong bytes"

    if not transfer.is_complete:
        assert error is not None, f"{len(data)} bytes, and no error"
        return

    if transfer.is_abandoned and error is not None:
        return

    assert len(data) == transfer.size, repr(error)
    # A service may pass on that close_notify was missing. asyncio takes it for an ordinary EOF.
    if not (transfer.ending == "omits close_notify" and isinstance(error, ssl.SSLError)):
        assert error is None
    if transfer.has_answer:
        assert ANSWER in run.answer


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    files = CredentialProxyFiles(tmp_path_factory.mktemp("every-byte"))
    files.upstream_context.num_tickets = 0  # a client that closes with unread tickets resets its connection
    files.client_context = ssl.create_default_context(cafile=files.ca)
    files.client_context.load_verify_locations(files.upstream_certificate)
    return files


def listen(stack):
    listeners = {port: stack.enter_context(socket.create_server((UPSTREAM, port))) for port in (80, 443)}
    for listener in listeners.values():
        listener.setblocking(False)
    return listeners


@pytest.fixture(scope="module")
def in_a_worker(files):
    options = [*files.options, f"--service={forwarding_service.__file__}:Forwarding"]
    options += [
        f"--service-secret=forwarding-service={files.secret}",
        "--service-env=forwarding-service=TLS_SHUTDOWN_S=0.02",
    ]
    with real_worker(files.secret.parent, *options, env=files.env, settings=SETTINGS) as worker:
        addresses = {name: worker.address_of(f"{name}.juneau") for name in SERVICES}

        async def both(run):
            async with asyncio.timeout(120), asyncio.TaskGroup() as group:
                group.create_task(run.server())
                group.create_task(run.client())

        def carry_out(transfer):
            with ExitStack() as stack:
                listeners = worker.in_upstream(lambda: listen(stack))
                contexts = files.client_context, files.upstream_context
                run = Run(transfer, Place(addresses, worker.pod_socket, listeners, *contexts, 0.05))
                asyncio.run(both(run))
            return run

        yield carry_out


@pytest.fixture(scope="module")
def in_the_kit(files):
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(SOURCE)
        credential_proxy = importlib.import_module("juneau_credential_proxy.service").CredentialProxy
    services = forwarding_service.Forwarding, ProxyService, credential_proxy
    secrets = {path.name: path.read_bytes() for path in files.secret.iterdir()}

    def carry_out(transfer):
        may_fail = transfer.is_abandoned or not transfer.is_complete
        errors = (OSError, httpx.TransportError) if may_fail else ()
        with ServiceNetwork(
            *services, secrets=secrets, date=datetime.now(UTC), may_raise=errors, seed=1
        ) as net:
            add_cluster_addresses(net)
            net.vpc("shop", settings={name: SETTINGS[name] for name in SERVICES[1:]})
            pod = net.pod("shop", namespace="shop")
            server = net.host("upstream", UPSTREAM)

            async def both():
                with ExitStack() as stack:
                    addresses = {name: socket.gethostbyname(name) for name in SERVICES}
                    listeners = server.boot.run(listen, stack)
                    contexts = files.client_context, files.upstream_context
                    run = Run(transfer, Place(addresses, socket.socket, listeners, *contexts, 35))
                    await asyncio.gather(server.create_task(run.server()), run.client())
                return run

            return net.run(both(), on=pod, timeout=3000)

    return carry_out


@pytest.fixture(params=[pytest.param("in_a_worker", marks=pytest.mark.root), "in_the_kit"], scope="module")
def carry_out(request):
    return request.getfixturevalue(request.param)


def with_the_same_examples_everywhere(test):
    """Without a seed, each parameter of a test would get other examples. `make fuzz` draws new ones."""
    return seed(1)(test) if settings().derandomize else test


@pytest.mark.parametrize("way", WAYS)
@with_the_same_examples_everywhere
@settings(max_examples=scaled(20))
@given(data=st.data())
def test_every_byte_arrives_or_the_reader_gets_an_error(carry_out, way, data):
    check(carry_out(data.draw(transfers(way))))


WITH_TLS = {"client_tls": True, "server_tls": True}
KNOWN_LOSSES = {
    "a FIN behind unread TLS data": [
        Transfer("credential proxy", size=size, framing="close", is_receiver_slow=True, **WITH_TLS)
        for size in range(900_000, 1_100_000, 23_000)
    ],
    "the same with a handler's read limit": [
        Transfer("streams", server_tls=True, size=size, is_service_slow=True, read_limit=1_000_000)
        for size in (500_000, 1_000_000)
    ],
    "the timeout of the TLS shutdown": [
        Transfer(way, is_upload, size=size, long_pauses=(0.1, 0.5, 0.8), is_receiver_slow=True, **WITH_TLS)
        for way in ("relay", "streams")
        for is_upload in (False, True)
        for size in (2_000_000, 5_000_000)
    ],
    "three pauses in a row after the server has closed": [
        Transfer("relay", server_tls=True, size=2_200_000, long_pauses=(0.5, 0.5, 0.5))
    ],
    "a reused buffer": [Transfer("own reader", is_upload=True, size=100_000)],
}


@pytest.mark.parametrize("cause", KNOWN_LOSSES)
def test_transfers_that_lose_data_without_a_precaution(carry_out, cause):
    for transfer in KNOWN_LOSSES[cause]:
        check(carry_out(transfer))
