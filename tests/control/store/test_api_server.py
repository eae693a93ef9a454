"""The paths and the JSON are those of a Kubernetes API server."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from asyncio.subprocess import PIPE, STDOUT
from contextlib import aclosing

import pytest
from aiohttp import ClientSession, ClientTimeout, UnixConnector, web

from juneau.control.api.resources import (
    Condition,
    ObjectMeta,
    Pod,
    ServiceReference,
    Subnet,
    Vpc,
    VpcEndpoint,
    VpcEndpointSpec,
    VpcEndpointStatus,
)
from juneau.control.store import api_requests as connection_module
from juneau.control.store.api_requests import SocketConnection
from juneau.control.store.client import ApiStore
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.interface import (
    AlreadyExists,
    BadRequest,
    Busy,
    Conflict,
    Expired,
    NotFound,
    Refused,
    StoreError,
    UnknownPath,
)
from juneau.control.store.server import ApiServer
from tests.timing.steady_loops import SteadyAsyncio

JUNEAU = "/apis/juneau.loutres.me/v1alpha1"
PODS = "/api/v1/namespaces/red/pods"


@pytest.fixture
async def http(socket):
    async with ClientSession("http://localhost", connector=UnixConnector(str(socket))) as session:
        yield session


async def ask(http, method, path, body=None):
    async with http.request(method, path, json=body) as response:
        return response.status, await response.json()


async def test_objects_have_the_paths_and_the_json_of_kubernetes(http):
    code, created = await ask(http, "POST", f"{JUNEAU}/vpcs", {"metadata": {"name": "blue"}})
    assert code == 201
    assert (created["apiVersion"], created["kind"]) == ("juneau.loutres.me/v1alpha1", "Vpc")
    version = created["metadata"]["resourceVersion"]
    assert isinstance(version, str)
    assert "namespace" not in created["metadata"]
    assert await ask(http, "GET", f"{JUNEAU}/vpcs/blue") == (200, created)
    code, listing = await ask(http, "GET", f"{JUNEAU}/vpcs")
    assert listing == {
        "apiVersion": "juneau.loutres.me/v1alpha1",
        "kind": "VpcList",
        "metadata": {"resourceVersion": version},
        "items": [created],
    }
    reported = created | {"status": {"vpcID": 3}}
    assert (await ask(http, "PUT", f"{JUNEAU}/vpcs/blue/status", reported))[1]["status"] == {"vpcID": 3}


async def test_a_namespaced_object_gets_the_namespace_of_the_path(http):
    code, created = await ask(http, "POST", PODS, {"metadata": {"name": "web"}})
    assert (code, created["metadata"]["namespace"]) == (201, "red")
    for path, count in ((PODS, 1), ("/api/v1/pods", 1), ("/api/v1/namespaces/blue/pods", 0)):
        assert len((await ask(http, "GET", path))[1]["items"]) == count
    code, slices = await ask(http, "GET", "/apis/discovery.k8s.io/v1/endpointslices")
    assert (code, slices["items"]) == (200, [])


async def test_errors_are_status_objects(http):
    await ask(http, "POST", PODS, {"metadata": {"name": "web"}})
    uid = {"preconditions": {"uid": "another"}}
    named_x, old, versioned = {"name": "x"}, {"resourceVersion": "1"}, {"name": "x", "resourceVersion": "1"}
    of_go_project = {"metadata": named_x, "spec": {"vpc": "blue", "externalNetwork": "outside"}}
    cases = [
        ("GET", f"{PODS}/x", None, 404, "NotFound", "Pod red/x not found"),
        ("POST", PODS, {"metadata": {"name": "web"}}, 409, "AlreadyExists", "Pod red/web already exists"),
        ("PUT", f"{PODS}/web", {"metadata": old}, 409, "Conflict", "has changed"),
        ("DELETE", f"{PODS}/web", uid, 409, "Conflict", "made again"),
        ("DELETE", f"{PODS}/web", {"preconditions": old}, 409, "Conflict", "has changed"),
        ("PUT", f"{PODS}/web", {"metadata": named_x}, 403, "Forbidden", "metadata.name is x, but the path"),
        ("POST", PODS, {"metadata": {"name": "A"}}, 422, "Invalid", "metadata.name: "),
        ("POST", f"{JUNEAU}/natgateways", of_go_project, 422, "Invalid", "or with spec.egressAddress)"),
        ("POST", PODS, {"metadata": 1}, 403, "Forbidden", "metadata: not an object"),
        ("POST", PODS, {"metadata": versioned}, 403, "Forbidden", "must not be set"),
        ("POST", PODS, [], 403, "Forbidden", "not a JSON object"),
        ("GET", "/api/v1/pods?labelSelector=a", None, 403, "Forbidden", "labelSelector is not supported"),
    ]
    for method, path, body, code, reason, message in cases:
        answered, status = await ask(http, method, path, body)
        found = (answered, status["kind"], status["status"], status["code"], status["reason"])
        assert found == (code, "Status", "Failure", code, reason)
        assert message in status["message"]


async def test_a_deletion_returns_the_remaining_object(http):
    await ask(http, "POST", PODS, {"metadata": {"name": "web", "finalizers": ["x"]}})
    _, left = await ask(http, "DELETE", f"{PODS}/web")
    assert "deletionTimestamp" in left["metadata"]
    left["metadata"]["finalizers"] = []
    await ask(http, "PUT", f"{PODS}/web", left)
    await ask(http, "POST", PODS, {"metadata": {"name": "web"}})
    assert (await ask(http, "DELETE", f"{PODS}/web"))[1]["status"] == "Success"


async def test_a_watch_is_a_line_of_json_for_each_event(http, embedded):
    start = embedded.version
    for name in ("one", "two"):
        await embedded.create(Vpc(metadata=ObjectMeta(name=name)))
    query = f"watch=1&resourceVersion={start}&fieldSelector=metadata.name%3Dtwo"
    async with http.get(f"{JUNEAU}/vpcs?{query}") as response:
        event = json.loads(await response.content.readline())
    assert (event["type"], event["object"]["metadata"]["name"]) == ("ADDED", "two")
    async with http.get(f"{JUNEAU}/vpcs?watch=true&resourceVersion=1") as response:
        event = json.loads(await response.content.readline())
    assert (event["type"], event["object"]["code"], event["object"]["reason"]) == ("ERROR", 410, "Expired")


async def test_each_change_is_encoded_once_for_all_watchers(client, embedded, monkeypatch):
    encoded, original = [], Vpc.to_json
    monkeypatch.setattr(Vpc, "to_json", lambda self: encoded.append(self.name) or original(self))
    start = embedded.version

    async def read():
        async with aclosing(client.watch(Vpc, start)) as events:
            return [(await anext(events)).resource.name for _ in range(20)]

    readers = [asyncio.create_task(read()) for _ in range(5)]
    names = [(await embedded.create(Vpc(metadata=ObjectMeta(name=f"v{n}")))).name for n in range(20)]
    assert await asyncio.gather(*readers) == [names] * 5
    assert encoded == names


async def test_only_root_can_open_the_socket(socket):
    assert socket.stat().st_mode & 0o777 == 0o600


async def test_further_routes_report_errors_in_the_same_way(embedded, tmp_path):
    async def hello(request):
        if request.query:
            raise Conflict("not now")
        return web.json_response("hello")

    server = ApiServer(embedded, [web.get("/lab/hello", hello)])
    await server.start(tmp_path / "x")
    async with ClientSession("http://localhost", connector=UnixConnector(str(tmp_path / "x"))) as http:
        assert await ask(http, "GET", "/lab/hello") == (200, "hello")
        assert (await ask(http, "GET", "/lab/hello?x=1"))[0] == 409
    await server.stop()


@pytest.fixture
async def kubectl(embedded, tmp_path):
    """Return the output of kubectl with these arguments."""
    if shutil.which("kubectl") is None:
        pytest.skip("no kubectl")
    runner = web.AppRunner(ApiServer(embedded).app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    port = runner.addresses[0][1]
    environment = {"HOME": str(tmp_path), "KUBECONFIG": "/dev/null", "PATH": os.environ["PATH"]}

    async def run(*arguments):
        command = ("kubectl", f"--server=http://127.0.0.1:{port}", *arguments)
        process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=STDOUT, env=environment)
        output, _ = await process.communicate()
        return output.decode()

    yield run
    await runner.cleanup()


async def test_kubectl_prints_the_table_of_the_document(kubectl, embedded):
    reference = ServiceReference(namespace="default", name="nginx")
    spec = VpcEndpointSpec(vpc="guest-vpc", service=reference)
    endpoint = await embedded.create(VpcEndpoint(metadata=ObjectMeta(name="nginx"), spec=spec))
    ready = Condition(type="Ready", status="True", reason="Ready")
    status = VpcEndpointStatus(address="10.80.255.2", conditions=(ready,))
    await embedded.update_status(endpoint.model_copy(update={"status": status}))
    lines = (await kubectl("get", "vpcendpoint")).splitlines()
    assert [line.split() for line in lines] == [
        ["NAME", "VPC", "ADDRESS", "READY"],
        ["nginx", "guest-vpc", "10.80.255.2", "True"],
    ]
    assert "kind: VpcEndpoint" in await kubectl("get", "vpce", "nginx", "-o", "yaml")


async def test_kubectl_deletes_and_waits(kubectl, embedded):
    await embedded.create(Pod(metadata=ObjectMeta(name="web", namespace="red")))
    assert "web" in await kubectl("get", "pods", "-A")
    assert await kubectl("delete", "pod", "web", "-n", "red") == 'pod "web" deleted\n'
    assert "not found" in await kubectl("get", "pod", "web", "-n", "red")


# The client


async def test_a_lost_connection_is_an_error(tmp_path):
    server, path = ApiServer(EmbeddedStore()), tmp_path / "x"
    async with ApiStore(SocketConnection(path)) as client:
        with pytest.raises(StoreError, match=r"GET /apis/.*/vpcs at /.*/x: .*is its server running"):
            await client.list(Vpc)
        await server.start(path)
        async with aclosing(client.watch(Vpc, (await client.list(Vpc)).resource_version)) as events:
            waiting = asyncio.create_task(anext(events))
            await asyncio.sleep(0.05)
            async with asyncio.timeout(30):  # aiohttp would wait for the watch for a minute
                await server.stop()
            with pytest.raises(StoreError, match="is its server running"):
                await waiting


async def serve(path, text, code=200, content_type="application/json", *, stays=False, rest=b""):
    """Answer every request with `text`, as a server that is not ours. `rest` follows later, as it is."""

    async def answer(request):
        response = web.StreamResponse(status=code, headers={"Content-Type": content_type})
        await response.prepare(request)
        await response.write(text.encode())
        if rest:
            await asyncio.sleep(0.05)
            request.transport.write(rest)
        await asyncio.sleep(10 if stays else 0)
        return response

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0)
    await runner.setup()
    await web.UnixSite(runner, str(path)).start()
    return runner


@pytest.mark.parametrize("rest", [b"", b"HTTP/1.1 503 Service Unavailable\r\n\r\n"])
def test_a_silent_watch_ends(tmp_path, monkeypatch, rest):
    """Also after a proxy has written its own answer into the one of the server."""
    monkeypatch.setattr(connection_module, "_WATCH", ClientTimeout(total=None, sock_read=0.1))
    event = {"type": "ADDED", "object": {"metadata": {"name": "blue", "resourceVersion": "5"}}}

    async def watch():
        runner = await serve(tmp_path / "x", json.dumps(event) + "\n", stays=True, rest=rest)
        async with ApiStore(SocketConnection(tmp_path / "x")) as client:
            found = [(each.type, each.resource_version) async for each in client.watch(Vpc, 4)]
        await runner.cleanup()
        return found

    with asyncio.Runner(loop_factory=SteadyAsyncio) as steady:
        assert steady.run(watch()) == [("ADDED", 5)]


@pytest.mark.parametrize(
    ("code", "reason", "error"),
    [
        (400, "BadRequest", BadRequest),
        (401, "Unauthorized", StoreError),
        (403, "Forbidden", Refused),
        (404, "NotFound", NotFound),
        (409, "AlreadyExists", AlreadyExists),
        (409, "Conflict", Conflict),
        (410, "Gone", Expired),
        (422, "Invalid", Refused),
        (429, "TooManyRequests", StoreError),
        (500, "InternalError", StoreError),
    ],
)
async def test_errors_of_any_api_server_are_understood(tmp_path, code, reason, error):
    status = {"kind": "Status", "code": code, "reason": reason, "message": "the cause"}
    runner = await serve(tmp_path / "x", json.dumps(status), code)
    async with ApiStore(SocketConnection(tmp_path / "x")) as client:
        with pytest.raises(StoreError, match=r"^the cause$") as caught:
            await client.get(Vpc, "blue")
    assert type(caught.value) is error
    await runner.cleanup()


async def test_retry_after_becomes_a_busy_error(tmp_path):
    async def answer(request):
        return web.Response(status=429, text="too many requests", headers={"Retry-After": "7"})

    app = web.Application()
    app.router.add_get(f"{JUNEAU}/vpcs/blue", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "x")).start()
    async with ApiStore(SocketConnection(tmp_path / "x")) as client:
        with pytest.raises(Busy) as caught:
            await client.get(Vpc, "blue")
    assert caught.value.seconds == 7
    await runner.cleanup()


async def test_a_server_without_our_kinds_is_not_an_empty_one(tmp_path):
    runner = await serve(tmp_path / "x", "404 page not found", 404, "text/plain")
    async with ApiStore(SocketConnection(tmp_path / "x")) as client:
        with pytest.raises(StoreError, match="CRDs") as caught:
            await client.get(Vpc, "blue")
    assert type(caught.value) is UnknownPath
    await runner.cleanup()


async def test_objects_of_other_versions_and_of_any_size_can_be_read(tmp_path, caplog):
    """A newer API server may have fields that we do not know; typed lists have no `kind` in their items."""
    large = "x" * 1_000_000
    items = [{"metadata": {"name": "blue", "annotations": {"a": large}}, "spec": {"new": 1}, "new": 1}]
    listing = {"metadata": {"resourceVersion": "5"}, "items": items}
    runner = await serve(tmp_path / "x", json.dumps(listing))
    async with ApiStore(SocketConnection(tmp_path / "x")) as client:
        assert (await client.list(Vpc)).items[0].metadata.annotations["a"] == large
        assert (await client.list(Subnet)).items == []  # one unreadable object does not hide the others
    assert "read Subnet blue: spec.vpc: Field required" in caplog.text
    await runner.cleanup()


@pytest.mark.parametrize(
    "event",
    [
        {"type": "ERROR", "object": {"code": 500, "message": "cannot decode"}},
        {"type": "DELETED", "object": {"metadata": {"name": "a", "resourceVersion": "5"}, "spec": {}}},
    ],
)
async def test_after_an_event_that_cannot_be_read_the_watcher_lists_again(tmp_path, event):
    """Otherwise it would get the same error for ever, or keep a deleted object."""
    runner = await serve(tmp_path / "x", json.dumps(event) + "\n")
    async with ApiStore(SocketConnection(tmp_path / "x")) as client:
        with pytest.raises(Expired):
            await anext(client.watch(Subnet, 4))
    await runner.cleanup()


async def test_long_lists_come_in_pages(tmp_path):
    asked = []

    async def answer(request):
        asked.append(request.query.get("continue"))
        number = len(asked)
        metadata = {"resourceVersion": "5"} | ({"continue": f"page {number + 1}"} if number < 3 else {})
        return web.json_response({"metadata": metadata, "items": [{"metadata": {"name": f"v{number}"}}]})

    app = web.Application()
    app.router.add_get(f"{JUNEAU}/vpcs", answer)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "x")).start()
    async with ApiStore(SocketConnection(tmp_path / "x")) as client:
        assert [vpc.name for vpc in (await client.list(Vpc)).items] == ["v1", "v2", "v3"]
    assert asked == [None, "page 2", "page 3"]
    await runner.cleanup()


async def test_a_lean_client_leaves_out_what_juneau_does_not_use(socket, client):
    spec = {"hostname": "web", "tolerations": [{"key": "x" * 1000}] * 10}
    created = await client.create(Pod.model_validate({"metadata": {"name": "web"}, "spec": spec}))
    async with ApiStore(SocketConnection(socket), lean=True) as lean:
        (found,) = (await lean.list(Pod)).items
        assert found.to_json()["spec"] == {"hostname": "web"}
        with pytest.raises(AssertionError):
            await lean.update(found)
    assert (await client.get(Pod, "web", "default")).to_json() == created.to_json()


async def test_versions_of_all_namespaces_keep_equal_names_apart(client):
    made = [await client.create(Pod(metadata=ObjectMeta(name="web", namespace=each))) for each in ("a", "b")]
    first, second = (int(each.metadata.resource_version) for each in made)
    assert (await client.versions(Pod, "")).by_name == {"a/web": first, "b/web": second}
    assert (await client.versions(Pod, "a")).by_name == {"web": first}


async def test_large_objects_can_be_watched(client):
    start = (await client.list(Pod)).resource_version
    large = {"a": "x" * 1_000_000}
    await client.create(Pod(metadata=ObjectMeta(name="web", annotations=large)))
    async with aclosing(client.watch(Pod, start)) as events:
        assert (await anext(events)).resource.metadata.annotations == large


async def test_a_deeply_nested_object_does_not_break_its_list(http):
    """At this depth, pydantic converts the object, but refuses to encode the result."""
    nested = json.loads('{"a":' * 253 + "{}" + "}" * 253)
    code, _ = await ask(http, "POST", PODS, {"metadata": {"name": "deep"}, "spec": {"unknown": nested}})
    assert code == 201
    _, listing = await ask(http, "GET", PODS)
    assert [pod["spec"]["unknown"] for pod in listing["items"]] == [nested]
