"""The caller lookup: what it tells whom, its quota, and its HTTP. tests/lab runs it with real packets."""

import asyncio
import json
from collections import Counter
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from types import SimpleNamespace
from urllib.parse import parse_qsl

import h11
import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model.caller_addresses import MAX_AGE_S, RECENT_S, REUSE_DELAY_S, Call
from juneau.model.cluster import ClusterView, Vpc
from juneau.model.pod_identity import PodIdentity
from juneau.services.built_in.caller_lookup import answers, http
from juneau.services.built_in.caller_lookup.answers import PER_BACKEND, PER_CALLING_VPC, Quota
from juneau.worker.process.recent_calls import RecentCalls

ADDRESS = IPv4Address("240.1.24.9")
RED = Vpc("red", 2, uid="key-of-red", caller_range=IPv4Network("240.1.16.0/20"))
CLIENT = PodIdentity("shop", "client", "uid-1", "robot", "node1", {"app": "shop"})
BACKEND = PodIdentity("platform", "web", "uid-2", "default", "node1")
GET = f"GET /v1/callers/{ADDRESS} HTTP/1.1\r\nHost: a\r\n\r\n"


class Lookup:
    """Stands for the service and for the node, on which CLIENT has called BACKEND."""

    name = "caller-lookup"

    def __init__(self, pod=CLIENT, asker=BACKEND):
        self.pod = pod
        self.view = ClusterView({"red": RED})
        self._juneau_context = SimpleNamespace(calls=self, view=lambda: self.view)
        self.events = Counter()
        self.written = bytearray()
        self._asker = asker

    def recent(self, address, backend):
        return Call(self.pod) if (address, backend) == (ADDRESS, BACKEND) else None

    def events_of(self, tenant):
        return self.events

    def get_extra_info(self, name):
        return self._asker if name == "pod" else None

    def write(self, data):
        self.written += data

    async def drain(self):
        pass

    async def send(self, data):
        reader = asyncio.StreamReader()
        reader.feed_data(data)
        reader.feed_eof()
        await http.serve(self, Quota(), reader, self)
        return bytes(self.written)

    async def ask(self, request=GET):
        """Return status, headers and JSON, as a client's parser reads them."""
        client = h11.Connection(h11.CLIENT)
        client.send(h11.Request(method="GET", target="/", headers=[("Host", "a")]))
        client.receive_data(await self.send(request.encode()))
        head = client.next_event()
        headers = {name.decode(): value.decode() for name, value in head.headers}
        return head.status_code, headers, json.loads(client.next_event().data)


async def test_the_answer_names_the_pod_in_json_and_in_headers():
    status, headers, body = await Lookup().ask()
    assert status == 200
    assert body == {
        "address": "240.1.24.9",
        "vpc": "red",
        "storageKey": "key-of-red",
        "namespace": "shop",
        "name": "client",
        "uid": "uid-1",
        "serviceAccount": "robot",
        "node": "node1",
        "labels": {"app": "shop"},
        "maxAge": 30,
    }
    assert {name: value for name, value in headers.items() if not name.startswith("content-")} == {
        "juneau-vpc": "red",
        "juneau-storage-key": "key-of-red",
        "juneau-namespace": "shop",
        "juneau-pod": "client",
        "juneau-pod-uid": "uid-1",
        "juneau-service-account": "robot",
        "juneau-node": "node1",
        "juneau-labels": "app=shop",
        "juneau-labels-omitted": "false",
        "cache-control": "max-age=30",
    }


def test_an_address_rests_for_longer_than_an_answer_about_it_can_be_cached():
    assert REUSE_DELAY_S > RECENT_S + MAX_AGE_S


@given(st.dictionaries(st.text(min_size=1), st.text(), max_size=40))
def test_labels_stay_text_and_the_headers_fit_the_buffer_of_nginx(labels):
    lookup = Lookup(replace(CLIENT, labels=labels))
    _, headers, body = asyncio.run(lookup.ask())
    assert body["labels"] == labels
    assert len(headers) == 12
    assert lookup.written.index(b"\r\n\r\n") < 4096
    is_omitted = headers["juneau-labels-omitted"] == "true"
    assert dict(parse_qsl(headers["juneau-labels"], keep_blank_values=True)) == ({} if is_omitted else labels)


async def test_too_many_labels_are_left_out_of_the_headers_and_not_cut():
    labels = {f"key-{number}": "x" * 60 for number in range(40)}
    _, headers, body = await Lookup(replace(CLIENT, labels=labels)).ask()
    assert (headers["juneau-labels"], headers["juneau-labels-omitted"]) == ("", "true")
    assert body["labels"] == labels


@pytest.mark.parametrize(
    ("path", "status", "error"),
    [
        ("/v1/callers/240.1.24.10", 403, "unknown"),
        ("/v1/callers/240.1.16.4", 403, "other_node"),
        ("/v1/callers/10.80.0.1", 403, "not_a_caller_address"),
        ("/v1/callers/240.1.24.9:5000", 400, "bad_request"),
        ("/v1/callers/", 400, "bad_request"),
        ("/v1/authorize/240.1.24.9", 400, "bad_request"),
        ("/", 404, "bad_request"),
    ],
)
async def test_refusals_name_their_cause_and_must_not_be_cached(path, status, error):
    lookup = Lookup()
    found, headers, body = await lookup.ask(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n")
    assert (found, body["error"], headers["cache-control"]) == (status, error, "no-store")
    assert lookup.events == {f"caller-lookup.{error}": 1}


@pytest.mark.parametrize("asker", [replace(BACKEND, uid="uid-3"), None])
async def test_another_pod_cannot_tell_a_used_address_from_an_unused_one(asker):
    unused = GET.replace(str(ADDRESS), str(ADDRESS + 1))
    assert await Lookup(asker=asker).ask() == await Lookup(asker=asker).ask(unused)
    assert (await Lookup(asker=asker).ask())[0] == 403


@pytest.mark.parametrize(
    "request_",
    [
        f"GET /v1/callers/{ADDRESS} HTTP/1.0\r\n\r\n",
        f"GET /v1/callers/::ffff:{ADDRESS} HTTP/1.1\r\nHost: a\r\n\r\n",
        f"GET /v1/callers/{ADDRESS} HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n",
        f"PUT /v1/authorize/v1/callers/x HTTP/1.1\r\nHost: a\r\nJuneau-Caller-Address: {ADDRESS}\r\n\r\n",
    ],
    ids=["nginx by default", "dual-stack socket", "nginx without the body", "Envoy"],
)
async def test_requests_as_proxies_send_them(request_):
    status, _, body = await Lookup().ask(request_)
    assert (status, body["name"]) == (200, "client")


@pytest.mark.parametrize("origin", ["", "http://caller-lookup.juneau", "HTTP://a:80"])
@pytest.mark.parametrize(
    "query", ["", "?", "?x=1", f"?/v1/callers/{ADDRESS + 1}", "?a=http://b/v1/authorize/?"]
)
@pytest.mark.parametrize("path", [f"/v1/callers/{ADDRESS}", "/v1/authorize", "/v1/authorize/a"])
async def test_only_the_path_of_the_target_counts(origin, path, query):
    in_header = ADDRESS if "authorize" in path else ADDRESS + 1
    request = f"GET {origin}{path}{query} HTTP/1.1\r\nHost: a\r\nJuneau-Caller-Address: {in_header}\r\n\r\n"
    status, _, body = await Lookup().ask(request)
    assert (status, body["address"]) == (200, str(ADDRESS))


@pytest.mark.parametrize(
    ("target", "status"),
    [
        (f"/v1/callers/?{ADDRESS}", 400),
        (f"/v1/callers/{ADDRESS}%3Fx", 400),
        (f"http://a?/v1/callers/{ADDRESS}", 404),
        (f"//a/v1/callers/{ADDRESS}", 404),
        ("/v1/authorized", 404),
    ],
)
async def test_no_other_part_of_the_target_names_a_route_or_an_address(target, status):
    request = f"GET {target} HTTP/1.1\r\nHost: a\r\nJuneau-Caller-Address: {ADDRESS}\r\n\r\n"
    assert (await Lookup().ask(request))[0] == status


async def test_two_addresses_in_headers_are_refused():
    header = f"Juneau-Caller-Address: {ADDRESS}\r\n"
    assert (await Lookup().ask(f"GET /v1/authorize/ HTTP/1.1\r\nHost: a\r\n{header * 2}\r\n"))[0] == 400


async def test_a_connection_serves_several_requests():
    written = await Lookup().send((GET + GET.replace("GET", "HEAD") + GET).encode())
    assert (written.count(b"HTTP/1.1 200"), written.count(b'"uid-1"')) == (3, 2)


@given(st.lists(st.binary() | st.sampled_from([GET.encode(), GET.encode()[:-2], b"\r\n"]), max_size=4))
def test_any_bytes_get_an_answer_or_a_close(parts):
    written = asyncio.run(Lookup().send(b"".join(parts)))
    assert written[:9] in (b"", b"HTTP/1.1 ")


async def test_it_waits_for_a_pod_and_a_range_that_the_daemon_has_not_told_yet():
    lookup = Lookup(pod=None)
    lookup.view = ClusterView()
    asking = asyncio.create_task(lookup.ask())
    await asyncio.sleep(0)
    lookup.pod = CLIENT
    await asyncio.sleep(0.02)
    assert not asking.done()
    lookup.view = ClusterView({"red": RED})
    assert (await asking)[0] == 200


async def test_it_refuses_a_pod_that_it_never_learns(monkeypatch):
    monkeypatch.setattr(answers, "_WAIT_S", 0.02)
    assert (await Lookup(pod=None).ask())[0] == 403


def test_a_tenant_uses_up_only_its_own_share_of_a_backends_quota():
    quota = Quota()
    assert sum(quota.take(0, BACKEND, ADDRESS) for _ in range(2 * PER_BACKEND)) == PER_CALLING_VPC
    others = [ADDRESS + 4096 * number for number in range(1, 2 * PER_BACKEND)]
    assert sum(quota.take(0, BACKEND, each) for each in others) == PER_BACKEND - PER_CALLING_VPC
    assert quota.take(0, replace(BACKEND, uid="uid-3"), ADDRESS)
    assert quota.take(1, BACKEND, ADDRESS)


async def test_above_its_quota_a_backend_gets_429(monkeypatch):
    monkeypatch.setattr(answers, "PER_CALLING_VPC", 2)
    monkeypatch.setattr(answers, "time", SimpleNamespace(monotonic=lambda: 0))
    lookup = Lookup()
    assert (await lookup.send(GET.encode() * 3)).count(b"HTTP/1.1 429") == 1
    assert lookup.events == {"caller-lookup.found": 2, "caller-lookup.over_quota": 1}


def test_a_deleted_pod_is_remembered_for_as_long_as_its_call_counts():
    now = 0
    recorded = SimpleNamespace(recent_caller=lambda address, backend: 7 if backend == 8 else None)
    calls = RecentCalls(recorded, lambda: now)
    calls.on_pod(7, CLIENT)
    calls.on_pod(8, BACKEND)
    calls.on_pod(7, None)
    now = RECENT_S
    calls.on_pod(9, replace(CLIENT, uid="uid-3"))
    assert calls.recent(ADDRESS, BACKEND) == Call(CLIENT)
    assert calls.recent(ADDRESS, replace(CLIENT, uid="uid-3")) is None
    now += 1
    calls.on_pod(9, None)
    assert calls.recent(ADDRESS, BACKEND) == Call(None)
