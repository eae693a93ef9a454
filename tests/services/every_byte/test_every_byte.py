"""Through a service, every byte arrives or the reader gets an error.

The same transfers run in a real worker with real upstream sockets, and in the test kit. Both must give the
result that `check` demands, so a difference between the two fails too.
"""

import asyncio
import importlib
import os
import signal
import socket
import ssl
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import product

import httpx
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from juneau.services.built_in.proxy.service import ProxyService
from juneau.testing.services import ServiceNetwork
from tests.harness.example_counts import scaled
from tests.lab.real_worker import (
    CREDENTIAL_PROXY_SETTINGS,
    STORAGE_KEY,
    UPSTREAM,
    CredentialProxyFiles,
    real_worker,
)
from tests.programs.credential_proxy_package import SOURCE
from tests.services.every_byte import forwarding_service
from tests.services.every_byte.forwarding_service import PORTS, Forwarding, ForwardingWithH11, PlannedFailure
from tests.services.every_byte.peers import ANSWER, DATA, Place, Run, Transfer
from tests.services.proxy.proxy_network import add_cluster_addresses

pytestmark = pytest.mark.slow

WAYS_WITHOUT_HTTP = ("streams", "own reader", "start_server", "relay", "HTTP proxy's tunnel")
WAYS = (*WAYS_WITHOUT_HTTP, "HTTP proxy", "credential proxy", "web application")
SERVICES = ("forwarding", "forwarding-with-h11", "proxy", "credential-proxy")
SETTINGS = CREDENTIAL_PROXY_SETTINGS | {"proxy": {"enabled": True, "allow": [UPSTREAM], "idleSeconds": 600}}
WORKER_PAUSE_S = 0.3
"""Longer than the shutdown of TLS, the least retransmission timeout, and the delay of a reset."""
BUFFER_SIZES = [kib * 1024 for kib in (4, 16, 32, 64, 128, 256, 512, 1024, 2048, 4096)]
"""The sizes of TLS records, of reads, and of the buffers of streams, transports and sockets."""


@st.composite
def transfers(draw, way, *, may_end_drain):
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
        # httpx does TLS with anyio, and tells it to take any FIN for an orderly end.
        if not (way == "web application" and framing == "close"):
            endings.append("dies in a record")
    if way in ("streams", "own reader", "start_server", "web application"):
        endings.append("service raises")
    if may_end_drain:
        endings.append("drain ends")
    if framing != "close":
        endings.append("stays")
    if framing in ("length", "chunks"):
        endings.append("closes early")

    ending = draw(st.sampled_from(endings))

    around_a_buffer = st.builds(int.__add__, st.sampled_from(BUFFER_SIZES), st.integers(-100, 100))
    large = st.integers(1, 50).map(lambda count: count * 100_000)
    size = draw(st.integers(0, 2000) | around_a_buffer | large)
    if ending == "service raises" or (way, ending) == ("relay", "half-closes"):
        size = max(size, 1)  # the first byte shows that both peers are connected
    return Transfer(
        way,
        is_upload,
        client_tls,
        server_tls,
        size=size,
        framing=framing,
        ending=ending,
        long_pauses=tuple(draw(st.lists(st.sampled_from([0, 0.1, 0.5, 0.8, 0.99]), max_size=3))),
        is_receiver_slow=draw(st.booleans()),
        is_service_slow=draw(st.booleans()),
        read_limit=draw(st.sampled_from([None, 65536, 1_000_000])),
        is_http_1_0=way == "web application" and not is_upload and draw(st.booleans()),
        worker_pause=draw(st.sampled_from([None, None, None, None, None, 0, 0.9])),
    )


def check(run):
    transfer = run.transfer
    data, error = run.received
    is_prefix = DATA[: transfer.size].startswith(data)
    assert is_prefix, "wrong bytes"

    if not transfer.is_complete:
        assert error is not None, f"{len(data)} bytes, and no error"
        if transfer.way == "relay" and transfer.ending == "dies in a record":
            assert len(data) == transfer.size, repr(error)
        return

    if transfer.is_abandoned and error is not None:
        return

    assert len(data) == transfer.size, repr(error)
    # `relay` passes on that close_notify was missing, and other services may. asyncio takes it for an EOF.
    lacks_close_notify = transfer.ending == "omits close_notify"
    if lacks_close_notify and transfer.way == "relay" and transfer.client_tls and transfer.server_tls:
        assert isinstance(error, ssl.SSLError)
    elif not (lacks_close_notify and isinstance(error, ssl.SSLError)):
        assert error is None
    if transfer.has_answer:
        assert ANSWER in run.answer


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    files = CredentialProxyFiles(tmp_path_factory.mktemp("every-byte"))
    files.upstream_context.num_tickets = 0  # a client that closes with unread tickets resets its connection
    files.client_context = ssl.create_default_context(cafile=files.ca)
    files.client_context.load_verify_locations(files.upstream_certificate)
    for context in files.client_context, files.upstream_context:
        context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF  # early versions of Python 3.11 set it
    return files


def listen(stack):
    listeners = {port: stack.enter_context(socket.create_server((UPSTREAM, port))) for port in (80, 443)}
    for listener in listeners.values():
        listener.setblocking(False)
    return listeners


@pytest.fixture(scope="module")
def worker(files):
    options = [
        *files.options,
        f"--service={forwarding_service.__file__}:Forwarding",
        f"--service={forwarding_service.__file__}:ForwardingWithH11",
        "--service-reload-on-secret=forwarding-service",
        f"--service-secret=forwarding-service={files.secret}",
        "--service-env=forwarding-service=TLS_SHUTDOWN_S=0.02",
    ]
    with real_worker(files.secret.parent, *options, env=files.env, settings=SETTINGS) as worker:
        worker.addresses = {name: worker.address_of(f"{name}.juneau") for name in SERVICES}
        yield worker


def place_of(worker, files, stack, **actions):
    listeners = worker.in_upstream(lambda: listen(stack))
    contexts = files.client_context, files.upstream_context
    return Place(worker.addresses, worker.pod_socket, listeners, *contexts, 0.05, **actions)


async def both_peers(run):
    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        group.create_task(run.server())
        group.create_task(run.client())


@pytest.fixture(scope="module")
def in_a_worker(worker, files):
    pids = worker.lab.pids()[1:]
    assert all(pid > 1 for pid in pids)

    def signal_workers(number):
        for pid in pids:
            os.kill(pid, number)

    def pause_worker():
        signal_workers(signal.SIGSTOP)
        asyncio.get_running_loop().call_later(WORKER_PAUSE_S, signal_workers, signal.SIGCONT)

    def carry_out(transfer):
        with ExitStack() as stack:
            stack.callback(signal_workers, signal.SIGCONT)
            run = Run(transfer, place_of(worker, files, stack, pause_worker=pause_worker))
            asyncio.run(both_peers(run))
        return run

    carry_out.may_end_drain = False  # a drain takes 20 s, so the last test ends all such transfers with one
    return carry_out


@pytest.fixture(scope="module")
def in_the_kit(files):
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(SOURCE)
        credential_proxy = importlib.import_module("juneau_credential_proxy.service").CredentialProxy
    services = Forwarding, ForwardingWithH11, ProxyService, credential_proxy
    secrets = {path.name: path.read_bytes() for path in files.secret.iterdir()}

    def carry_out(transfer):
        may_fail = transfer.is_abandoned or not transfer.is_complete
        errors = (OSError, httpx.TransportError, PlannedFailure) if may_fail else ()
        with ServiceNetwork(
            *services, secrets=secrets, date=datetime.now(UTC), may_raise=errors, seed=1
        ) as net:
            add_cluster_addresses(net)
            net.vpc("shop", uid=STORAGE_KEY, settings={name: SETTINGS[name] for name in SERVICES[2:]})
            pod = net.pod("shop", namespace="shop")
            server = net.host("upstream", UPSTREAM)

            def end_drain():
                net.node.begin_drain()
                net.node.create_task(net.node._services.close(has_grace=True))

            async def both():
                with ExitStack() as stack:
                    addresses = {name: socket.gethostbyname(name) for name in SERVICES}
                    listeners = server.boot.run(listen, stack)
                    contexts = files.client_context, files.upstream_context
                    run = Run(transfer, Place(addresses, socket.socket, listeners, *contexts, 35, end_drain))
                    await asyncio.gather(server.create_task(run.server()), run.client())
                return run

            return net.run(both(), on=pod, timeout=3000)

    carry_out.may_end_drain = True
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
    check(carry_out(data.draw(transfers(way, may_end_drain=carry_out.may_end_drain))))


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
    "a peer that dies in a record, or omits close_notify": [
        Transfer(way, is_upload, size=3_000_000, ending=ending, long_pauses=(0.1,), **WITH_TLS)
        for way in ("relay", "streams")
        for is_upload in (False, True)
        for ending in ("dies in a record", "omits close_notify")
    ],
    "an answer after a half-close with TLS": [
        Transfer("relay", is_upload, client_tls, server_tls, size=100_000, ending="half-closes")
        for is_upload, client_tls, server_tls in product((False, True), repeat=3)
    ],
    "a reused buffer": [Transfer("own reader", is_upload=True, size=100_000)],
}


@pytest.mark.parametrize("cause", KNOWN_LOSSES)
def test_transfers_that_lose_data_without_a_precaution(carry_out, cause):
    for transfer in KNOWN_LOSSES[cause]:
        check(carry_out(transfer))


@pytest.mark.root
def test_the_end_of_a_real_drain_gives_each_reader_an_error(worker, files):
    """This is the last test, because it replaces a worker."""
    cut = [
        Transfer(way, is_upload, client_tls, server_tls, 100_000, framing, "drain ends")
        for way, framing in (dict.fromkeys(PORTS, "") | {"web application": "chunks"}).items()
        for is_upload, client_tls, server_tls in product((False, True), repeat=3)
    ]
    cut.append(Transfer("web application", size=100, framing="close", ending="drain ends", is_http_1_0=True))

    async def cut_all(place):
        runs = []
        async with asyncio.TaskGroup() as group:
            for transfer in cut:  # one after the other, so that each server accepts its own connection
                has_sent = asyncio.Event()
                runs.append(Run(transfer, place._replace(end_drain=has_sent.set)))
                group.create_task(both_peers(runs[-1]))
                await has_sent.wait()
            (files.secret / "new").write_text("a changed Secret replaces the worker")
        return runs

    with ExitStack() as stack:
        runs = asyncio.run(cut_all(place_of(worker, files, stack)))
    assert [run.transfer for run in runs if run.received.error is None] == []
    assert [run.transfer for run in runs if run.received.data != DATA[: run.transfer.size]] == []
