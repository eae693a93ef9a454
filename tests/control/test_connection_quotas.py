"""Connection quotas on the ports of the webhooks and of the controller."""

from __future__ import annotations

import asyncio
import json
import resource
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from juneau.base.certificates import CertificateAuthority
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Pod
from juneau.control.controllers import process
from juneau.control.webhooks import connection_quotas, server
from juneau.control.webhooks.connection_quotas import ClientQuotas
from tests.node.observe.scraped_metrics import total
from tests.stand_ins.ports import reserved_port
from tests.timing.waiting import until

API_SERVER, POD, UNKNOWN = "127.0.0.1", "127.0.1.1", "127.0.2.1"
PODS = [f"127.0.1.{number}" for number in range(1, 41)]
PROBE = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n"
REVIEW = json.dumps({"apiVersion": "admission.k8s.io/v1", "request": {"uid": "7", "object": None}}).encode()


def post(body: bytes, length: int = 0) -> bytes:
    return b"POST /validate HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%s" % (length or len(body), body)


def pod(address: str, name: str = "p", spec: Any = None, phase: str = "Running", **metadata: Any) -> Pod:
    found = {"metadata": {"name": name, "namespace": "shop"} | metadata, "spec": spec or {}}
    return Pod.model_validate(found | {"status": {"podIP": address, "phase": phase}})


async def status(reader: asyncio.StreamReader) -> int:
    async with asyncio.timeout(60):
        head = await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
    return int(head[9:12])


async def has_ended(reader: asyncio.StreamReader) -> bool:
    with suppress(ConnectionError):
        return not await asyncio.wait_for(reader.read(), 60)
    return True


class WebhookPort:
    def __init__(self, port: int) -> None:
        self.address = "127.0.0.1", port
        self.timeouts: list[float] = []
        self.tls: ssl.SSLContext | None = None
        self.quotas, self.answers, self.reviews = ClientQuotas(), asyncio.Event(), 0
        self.writers: list[asyncio.StreamWriter] = []

    async def send(self, source: str, data: bytes, *, tls: bool = True) -> asyncio.StreamReader:
        options = {"local_addr": (source, 0), "ssl": self.tls if tls else None}
        reader, writer = await asyncio.open_connection(*self.address, **options)
        self.writers.append(writer)
        writer.write(data)
        return reader

    async def review(self, *_: object, mutates: bool, timeout_s: float, tenant: object) -> dict[str, Any]:
        self.timeouts.append(timeout_s)
        self.reviews += 1
        try:
            await self.answers.wait()
        finally:
            self.reviews -= 1
        return {}

    @asynccontextmanager
    async def clients(self) -> AsyncIterator[WebhookPort]:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(4096, hard)), hard))
        try:
            yield self
        finally:
            for writer in self.writers:
                writer.transport.abort()
            await until(lambda: not len(self.quotas.pods) and not len(self.quotas.others))
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.fixture
def number() -> Iterator[int]:
    with reserved_port() as reserved:
        yield reserved


@pytest.fixture
async def port(number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[WebhookPort]:
    """The webhooks' port. Reviews wait for `answers`."""
    made, authority = WebhookPort(number), CertificateAuthority("test", timedelta(days=1))
    (tmp_path / "pem").write_bytes(b"".join(authority.issue("webhook", ["127.0.0.1"])))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "pem")
    made.tls = ssl.create_default_context(cadata=authority.certificate.decode())
    for address in PODS:
        made.quotas.on_change(None, pod(address, address))
    monkeypatch.setattr(server.Reviewer, "review", made.review)
    informer, rotation = (
        SimpleNamespace(has_synced=True, objects=Objects()),
        SimpleNamespace(context=context, metrics=str),
    )
    async with server.serving(informer, None, made.address, rotation, quotas=made.quotas), made.clients():
        yield made
    assert made.quotas.pods.held == made.quotas.others.held == 0


async def test_pods_do_not_use_the_quota_of_a_busy_api_server(port: WebhookPort):
    """It has more connections than any Pod, and more than all of them may have."""
    waiting = await asyncio.gather(*(port.send(API_SERVER, post(REVIEW)) for _ in range(300)))
    for address in PODS * 10:
        await port.send(address, b"\x16\x03\x01", tls=False)  # the beginning of a handshake
    await until(
        lambda: port.quotas.pods.evicted == 400 - connection_quotas.POD_CONNECTIONS and port.reviews == 300
    )
    assert await status(await port.send(API_SERVER, PROBE)) == 200
    port.answers.set()
    assert {await status(each) for each in waiting} == {200}
    metrics = await (await port.send(POD, PROBE.replace(b"healthz", b"metrics"))).read()
    text = metrics.partition(b"\r\n\r\n")[2].decode()
    assert total(text, "webhook_evictions_total") == 401 - connection_quotas.POD_CONNECTIONS


async def test_an_unknown_client_with_many_connections_loses_only_its_own(port: WebhookPort):
    port.quotas.others.connections = 20
    waiting = [await port.send(API_SERVER, post(REVIEW)) for _ in range(8)]
    silent = [await port.send(UNKNOWN, b"", tls=False) for _ in range(40)]
    assert await status(await port.send(API_SERVER, PROBE)) == 200
    assert all([await has_ended(each) for each in silent[:29]])
    port.answers.set()
    assert {await status(each) for each in waiting} == {200}


@pytest.mark.parametrize("source", [POD, UNKNOWN])
async def test_unfinished_bodies_have_a_common_limit(port: WebhookPort, source: str):
    quota = port.quotas.of(source)
    quota.max_bytes = connection_quotas.POD_BYTES
    waiting = await port.send(API_SERVER, post(REVIEW))
    for _ in range(6):
        await port.send(source, post(bytes(3 << 20), 8 << 20))
    await until(lambda: quota.evicted >= 4 and quota.held <= connection_quotas.POD_BYTES)
    port.answers.set()
    assert await status(waiting) == 200


async def test_an_api_server_keeps_its_connection_for_any_amount_of_reviews(port: WebhookPort):
    port.quotas.others.max_bytes = 7 << 20
    port.answers.set()
    reader = await port.send(API_SERVER, b"")
    for _ in range(3):
        port.writers[0].write(post(REVIEW + b" " * (6 << 20)))
        assert await status(reader) == 200


@pytest.mark.parametrize(("said", "seconds"), [(b"30s", 30), (b"1s", 1), (b"31s", 5), (b"0s", 5), (b"", 5)])
async def test_a_review_has_the_time_for_which_the_api_server_waits(
    port: WebhookPort, said: bytes, seconds: int
):
    port.answers.set()
    request = post(REVIEW).replace(b" HTTP/", b"?timeout=%s HTTP/" % said, 1)
    assert await status(await port.send(API_SERVER, request)) == 200
    assert port.timeouts == [seconds]


async def test_a_pod_gets_no_keep_alive(port: WebhookPort):
    reader = await port.send(POD, PROBE * 2)
    assert await status(reader) == 200
    assert await has_ended(reader)


async def test_a_review_ends_with_its_connection(port: WebhookPort):
    await port.send(POD, post(REVIEW))
    await until(lambda: port.reviews == 1)
    port.writers[0].transport.abort()
    await until(lambda: port.reviews == 0)


async def test_invalid_requests_are_not_logged(port: WebhookPort, caplog: pytest.LogCaptureFixture):
    for data in (b"nonsense\r\n\r\n", *map(post, (b"\xff", b"[]", b'{"request": 1}', b"[" * 100_000))):
        assert await status(await port.send(POD, data)) == 400
    assert await has_ended(await port.send(POD, PROBE, tls=False))
    assert not [each for each in caplog.records if each.exc_info and each.levelname != "DEBUG"]


@pytest.mark.parametrize(
    "other",
    [
        pod(POD, spec={"hostNetwork": True}),
        pod(POD, namespace="kube-system"),
        pod(POD, annotations={"juneau.loutres.me/subnet": "blue"}),
        pod(POD, phase="Succeeded"),
        None,
    ],
    ids=["hostNetwork", "kube-system", "in a VPC", "ended", "deleted"],
)
def test_an_address_that_an_api_server_may_have_is_not_that_of_a_pod(other: Pod | None):
    found = ClientQuotas()
    found.on_change(None, pod(POD))
    assert found.of(POD) is found.of(f"::ffff:{POD}") is found.pods
    found.on_change(pod(POD), other)
    assert found.of(POD) is found.others


async def test_the_controller_answers_the_kubelet_beside_many_connections(number: int):
    port = WebhookPort(number)
    async with process._answering_probes(port.address[1], process.ControllerMetrics()), port.clients():
        kubelet = await port.send(API_SERVER, b"")
        silent = [await port.send(POD, b"GET /") for _ in range(process.CONNECTIONS + 10)]
        assert all([await has_ended(each) for each in silent[:11]])
        port.writers[0].write(PROBE)
        assert await status(kubelet) == await status(await port.send(API_SERVER, PROBE)) == 200
        metrics = await (await port.send(API_SERVER, PROBE.replace(b"healthz", b"metrics"))).read()
        assert b"juneau_controller_leader 0" in metrics


async def test_a_replica_that_exits_answers_one_more_review_on_each_connection(
    port: WebhookPort, monkeypatch
):
    monkeypatch.setattr(server, "_DRAIN_S", 3600)
    port.answers.set()
    reader = await port.send(API_SERVER, post(REVIEW))
    assert await status(reader) == 200

    draining = asyncio.create_task(server.drain(port.quotas))
    await asyncio.sleep(0)
    assert not draining.done()

    port.writers[-1].write(post(REVIEW))
    response = await reader.read()
    assert response.startswith(b"HTTP/1.1 200")
    assert b"Connection: close" in response
    await draining
