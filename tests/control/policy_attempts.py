"""Requests that the chart's ValidatingAdmissionPolicies must admit or refuse, for any API server.

Writes are dry runs. A proxy request that is admitted dials nothing, because its Pod has no address.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from e2e.control_plane import ControlPlane
from juneau.control.api.graph.deletion_protection import FINALIZER
from juneau.control.store.api_requests import JSON_PATCH, MERGE, Connection
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.interface import StoreError
from tests.control.strict_tenancy import WEBHOOKS_AFFINITY
from tests.timing.waiting import until

STRICT: Final = Path(__file__).parents[2] / "deploy/chart/strict-tenancy.yaml"
POD_DELETION: Final = STRICT.with_name("pod-deletion.yaml")
J: Final = "juneau.loutres.me/"
OURS: Final = f"/apis/{J}v1alpha1"
SERVICES: Final = "/api/v1/namespaces/default/services"
ADMITTED: Final = "admitted"
GONE: Final = {"apiVersion": "v1", "kind": "Namespace", "name": "gone", "uid": "0"}
"""An owner that does not exist: the garbage collector deletes what names it."""
OWNED: Final = {"metadata": {"ownerReferences": [GONE]}}
HELD: Final = {"metadata": {"finalizers": [FINALIZER, "example.com/hold"]}}
LABELLED: Final = {"metadata": {"labels": {"a": "b"}}}
ANNOTATED: Final = {"metadata": {"annotations": {"a": "b"}}}


class Attempt(NamedTuple):
    expected: str
    """ADMITTED, or a pattern for the name of the policy that refuses it."""
    method: str
    path: str
    body: Any = None


async def outcome(connection: Connection, attempt: Attempt) -> str:
    _, method, path, body = attempt
    options: dict[str, Any] = {"query": {"dryRun": "All"}} if body else {}
    if method == "PATCH":
        options["content_type"] = JSON_PATCH if isinstance(body, list) else MERGE
    try:
        await connection.request(method, path, body, **options)
    except StoreError as error:
        text = str(error)
        if "/proxy" in path and re.search('address not allowed|no endpoints available|"web" not found', text):
            return ADMITTED
        refusal = re.search(r"ValidatingAdmissionPolicy '([^']+)'", text)
        return (
            refusal[1] if refusal and "resulted in error" not in text and "compilation" not in text else text
        )
    return ADMITTED


async def _check(connection: Connection, attempts: Iterator[Attempt]) -> None:
    results = [(each, await outcome(connection, each)) for each in attempts]
    wrong = [f"{each}: {result}" for each, result in results if not re.fullmatch(each.expected, result)]
    assert not wrong, "\n".join(wrong)


@asynccontextmanager
async def _stored(admin: Connection, *objects: tuple[str, dict[str, Any]]) -> AsyncIterator[None]:
    async def remove(path: str) -> None:
        await admin.request("DELETE", path, {"gracePeriodSeconds": 0})
        if path.startswith(OURS):
            await admin.request("PATCH", path, {"metadata": {"finalizers": None}}, content_type=MERGE)

    async with AsyncExitStack() as stack:
        for path, body in objects:
            await admin.request("POST", path, body)
            stack.push_async_callback(remove, f"{path}/{body['metadata']['name']}")
        yield


def _ours(kind: str, name: str, spec: dict[str, Any], **metadata: Any) -> dict[str, Any]:
    return {"apiVersion": f"{J}v1alpha1", "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}


def _service(name: str, **metadata: Any) -> dict[str, Any]:
    return {"metadata": {"name": name, **metadata}, "spec": {"clusterIP": "None", "ports": [{"port": 80}]}}


def _slice(name: str, service: str, manager: str, *owners: dict[str, str]) -> dict[str, Any]:
    labels = {"kubernetes.io/service-name": service, "endpointslice.kubernetes.io/managed-by": manager}
    return {"metadata": {"name": name, "labels": labels, "ownerReferences": owners}, "addressType": "IPv4"}


def _pod(name: str, subnet: str = "", container: Any = None, **spec: Any) -> dict[str, Any]:
    metadata = {"name": name, "annotations": {f"{J}subnet": subnet} if subnet else {}}
    containers = [{"name": "main", "image": "none", **(container or {})}]
    return {
        "metadata": metadata,
        "spec": {"containers": containers, "affinity": WEBHOOKS_AFFINITY, **spec},
    }


# juneau's own ServiceAccounts

_ABSENT: Final = {"metadata": {"labels": {f"{J}absent": "true"}}}
_PROVEN: Final = {"metadata": {"annotations": {f"{J}proof": "uid/boot"}}}
_KEYED: Final = {"metadata": {"annotations": {f"{J}wireguard": "key 0"}}}
_KEYLESS: Final = {"metadata": {"annotations": {f"{J}wireguard": None}}}
_OWN_PODS: Final = "/api/v1/namespaces/juneau-system/pods"
_SLICES: Final = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
_EVENTS: Final = "/apis/events.k8s.io/v1/namespaces/default/events"
_EVENT: Final = {
    "metadata": {"name": "a"},
    "eventTime": "2026-01-01T00:00:00.000000Z",
    "type": "Normal",
    "reportingController": f"{J}controller",
    **dict.fromkeys(("action", "reason", "reportingInstance"), "a"),
}


async def check_roles(plane: ControlPlane) -> None:
    """The webhooks must admit everything, and no controller may run."""
    daemon = _pod("daemon", serviceAccountName="juneau-node", nodeName="own")
    web = {"namespace": "default", "name": "web"}
    entry = GONE | {"apiVersion": "unknown.example/v1", "kind": "VpcEndpoint"}  # so it is not collected
    stored = (
        ("/api/v1/nodes", {"metadata": {"name": "own"}}),
        ("/api/v1/nodes", {"metadata": {"name": "peer"}}),
        (_OWN_PODS, daemon),
        (_OWN_PODS, _pod("another", serviceAccountName="juneau-node", nodeName="other")),
        (
            f"{OURS}/subnets",
            _ours("Subnet", "a", {"vpc": "used", "cidr": "10.80.0.0/24"}, finalizers=[FINALIZER]),
        ),
        (
            f"{OURS}/vpcendpoints",
            _ours("VpcEndpoint", "e", {"vpc": "used", "service": web}, finalizers=[FINALIZER]),
        ),
        (SERVICES, _service("restored-juneau")),
        (
            SERVICES,
            _with(_service("selects-juneau"), {"spec": {"clusterIP": "None", "selector": {"a": "b"}}}),
        ),
        (SERVICES, _service("plain")),
        (_SLICES, _slice("own", "web-juneau", "juneau.loutres.me", entry)),
        (_SLICES, _slice("foreign", "web", "juneau.loutres.me", entry)),
        (_SLICES, _slice("of-another", "web-juneau", "another", entry)),
        (_SLICES, _slice("without-owner", "web-juneau", "juneau.loutres.me")),
        (_SLICES, _slice("of-a-user", "web", "juneau.loutres.me")),
        (SERVICES, _service("placed", annotations={f"{J}vpc": "used"})),
        (SERVICES, _service("waits", annotations={f"{J}vpc": "subnet:late"})),
        *((f"{OURS}/vpcs", _ours("Vpc", name, {}, finalizers=[FINALIZER])) for name in ("used", "deleted")),
        (f"{OURS}/routetables", _ours("RouteTable", "table", {"vpc": "used"}, finalizers=[FINALIZER])),
    )
    async with ClusterConnection(plane.admin) as admin, _stored(admin, *stored):
        await admin.request("DELETE", f"{OURS}/vpcs/deleted")
        vpcs = [await admin.request("GET", f"{OURS}/vpcs/{name}") for name in ("used", "deleted")]
        secret = await admin.request("GET", _SECRET)
        bound = "--bound-object-kind=Pod", "--bound-object-name=daemon"
        of_daemon = plane.service_account("juneau-node", *bound)
        async with ClusterConnection(of_daemon) as connection:
            await connection.request("PATCH", "/api/v1/nodes/own", _KEYED, content_type=MERGE)

        for kubeconfig, attempts in (
            (plane.admin, _of_others_on_keys()),
            (plane.service_account("juneau-controller"), _of_controller(*vpcs)),
            (of_daemon, _of_node()),
            (plane.service_account("juneau-webhook"), _of_webhook(secret)),
        ):
            async with ClusterConnection(kubeconfig) as connection:
                await _check(connection, attempts)


def _with(stored: dict[str, Any], change: dict[str, Any]) -> dict[str, Any]:
    return stored | change | {"metadata": stored["metadata"] | change.get("metadata", {})}


def _of_controller(used: dict[str, Any], deleted: dict[str, Any]) -> Iterator[Attempt]:
    def condition(type_: str) -> dict[str, Any]:
        fields = {
            "status": "False",
            "reason": "No",
            "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }
        return {"status": {"conditions": [{"type": type_, **fields}]}}

    yield Attempt(ADMITTED, "PATCH", "/api/v1/nodes/own", _ABSENT)
    for change in (LABELLED, _PROVEN, {"spec": {"unschedulable": True}}):
        yield Attempt("juneau-controller-nodes", "PATCH", "/api/v1/nodes/own", change)
    for path in (f"{SERVICES}/plain/status", f"{SERVICES}/waits/status", f"{SERVICES}/waits"):
        yield Attempt(ADMITTED, "PATCH", path, condition(f"{J}Ready"))
        yield from (Attempt("juneau-metadata", "PATCH", path, change) for change in (OWNED, HELD))
        yield from (Attempt("juneau-controller", "PATCH", path, change) for change in (LABELLED, ANNOTATED))
    yield Attempt("juneau-controller", "PATCH", f"{SERVICES}/plain/status", condition("OfAnother"))
    placed = {"metadata": {"annotations": {f"{J}vpc": "used"}, "labels": {f"{J}in-vpc": "used"}}}
    yield Attempt(ADMITTED, "PATCH", f"{SERVICES}/waits", placed)
    yield Attempt("juneau-controller", "PATCH", f"{SERVICES}/plain/status", placed)
    yield Attempt("juneau-controller", "PATCH", f"{SERVICES}/plain", placed)
    yield Attempt("juneau-controller", "PATCH", f"{SERVICES}/waits", {"spec": {"ports": [{"port": 81}]}})

    for name, proxy, expected in (
        ("placed", "juneau", ADMITTED),
        ("placed", "another", "juneau-controller"),
        ("plain", "juneau", "juneau-controller"),
    ):
        labels = {"service.kubernetes.io/service-proxy-name": proxy}
        yield Attempt(expected, "PATCH", f"{SERVICES}/{name}", {"metadata": {"labels": labels}})
    for change in (LABELLED, {"metadata": {"annotations": {f"{J}vpc": "another"}}}):
        yield Attempt("juneau-controller", "PATCH", f"{SERVICES}/placed", change)

    ingress_service = _service("web-juneau", ownerReferences=[GONE | {"kind": "VpcEndpoint"}])
    slice_ = _with(ingress_service, {"metadata": {"labels": {"kubernetes.io/service-name": "web-juneau"}}})
    for path, body in (
        (SERVICES, ingress_service),
        (
            _SLICES,
            {"metadata": slice_["metadata"], "addressType": "IPv4", "endpoints": []},
        ),
        (_EVENTS, _EVENT),
        (f"{OURS}/routetables", _ours("RouteTable", "new", {"vpc": "used"})),
    ):
        yield Attempt(ADMITTED, "POST", path, body)
        yield Attempt("juneau-metadata", "POST", path, _with(body, HELD))

    moved = {"endpoints": [{"addresses": ["10.79.0.9"]}]}
    yield Attempt(ADMITTED, "PATCH", f"{_SLICES}/own", moved)
    for name in ("foreign", "of-another", "without-owner"):
        yield Attempt("juneau-controller-ingress", "PATCH", f"{_SLICES}/{name}", moved)
    adopted = {"metadata": {"labels": {"kubernetes.io/service-name": "web-juneau"}}}
    yield Attempt("juneau-controller-ingress", "PATCH", f"{_SLICES}/foreign", adopted)
    for change in (LABELLED, ANNOTATED, HELD, OWNED, {"ports": [{"port": 81}]}):
        yield Attempt("juneau-controller-ingress|juneau-metadata", "PATCH", f"{_SLICES}/own", change)

    networks = "juneau-controller-networks"
    yield Attempt(ADMITTED, "PATCH", f"{OURS}/routetables/table", OWNED)
    yield Attempt("juneau-metadata", "PATCH", f"{OURS}/routetables/table", HELD)
    yield Attempt(ADMITTED, "POST", f"{OURS}/vpcs", _ours("Vpc", "default", {}))
    yield Attempt(networks, "POST", f"{OURS}/vpcs", _ours("Vpc", "another", {}))
    released, opened = {"metadata": {"finalizers": []}}, {"spec": {"apiServer": True}}
    yield Attempt(f"{networks}|juneau-metadata", "PUT", f"{OURS}/vpcs/used", _with(used, OWNED))
    for change in (released, opened, LABELLED):
        yield Attempt(networks, "PUT", f"{OURS}/vpcs/used", _with(used, change))
    yield Attempt(networks, "PUT", f"{OURS}/vpcs/deleted", _with(deleted, opened))
    yield Attempt(ADMITTED, "PUT", f"{OURS}/vpcs/deleted", _with(deleted, released))
    recorded = {"metadata": {"annotations": {f"{J}allocated": "10.80.0.9"}}}
    for path, spec in (
        (f"{OURS}/subnets/a", {"routeTable": "table"}),
        (f"{OURS}/vpcendpoints/e", {"ingress": True}),
    ):
        yield Attempt(ADMITTED, "PATCH", path, recorded)
        for change in (ANNOTATED, LABELLED, OWNED, released, recorded | {"spec": spec}):
            yield Attempt(f"{networks}|juneau-metadata", "PATCH", path, change)
    dry = {"dryRun": ["All"]}
    yield Attempt(ADMITTED, "DELETE", f"{SERVICES}/restored-juneau", dry)
    for name in ("plain", "selects-juneau"):
        yield Attempt("juneau-controller-ingress", "DELETE", f"{SERVICES}/{name}", dry)
    for name in ("own", "foreign", "of-another"):  # a VpcEndpoint owns them, whatever their labels say
        yield Attempt(ADMITTED, "DELETE", f"{_SLICES}/{name}", dry)
    yield Attempt("juneau-controller-ingress", "DELETE", f"{_SLICES}/of-a-user", dry)


def _of_others_on_keys() -> Iterator[Attempt]:
    other_key = {"metadata": {"annotations": {f"{J}wireguard": "other 0"}}}
    for path in ("own", "own/status", "peer"):
        yield Attempt("juneau-node-key", "PATCH", f"/api/v1/nodes/{path}", other_key)
    yield Attempt("juneau-node-key", "POST", "/api/v1/nodes", _with({"metadata": {"name": "new"}}, _KEYED))
    for change in (LABELLED, _KEYLESS):
        yield Attempt(ADMITTED, "PATCH", "/api/v1/nodes/own", change)


def _of_node() -> Iterator[Attempt]:
    def condition(type_: str) -> list[dict[str, Any]]:
        return [{"op": "add", "path": "/status/conditions", "value": [{"type": type_, "status": "True"}]}]

    path = f"{_OWN_PODS}/daemon/status"
    yield Attempt(ADMITTED, "PATCH", path, condition(f"package.{J}note"))
    yield Attempt("juneau-node-pod", "PATCH", f"{_OWN_PODS}/another/status", condition(f"package.{J}note"))
    for change in (condition("Ready"), LABELLED, ANNOTATED, HELD, {"status": {"podIP": "192.0.2.1"}}):
        yield Attempt("juneau-node-pod", "PATCH", path, change)
    path = "/api/v1/nodes/own"
    yield Attempt(ADMITTED, "PATCH", path, {"metadata": {"labels": {f"{J}ready": "true"}}})
    yield from (Attempt("juneau-metadata", "PATCH", path, change) for change in (OWNED, HELD))
    yield from (Attempt("juneau-node-taint", "PATCH", path, change) for change in (LABELLED, ANNOTATED))
    yield Attempt(ADMITTED, "PATCH", path, _PROVEN)
    yield Attempt("juneau-node-taint", "PATCH", path, _ABSENT)
    yield Attempt(ADMITTED, "PATCH", path, _KEYLESS)
    yield Attempt("juneau-node-taint", "PATCH", "/api/v1/nodes/peer", _KEYED)
    added_taint = {
        "op": "add",
        "path": "/spec/taints/-",
        "value": {"key": f"{J}not-ready", "effect": "NoExecute"},
    }
    yield Attempt("juneau-node-taint", "PATCH", path, [added_taint])
    for spec in ({"providerID": "other://1"}, {"podCIDR": "10.9.0.0/24"}, {"unschedulable": True}):
        yield Attempt("juneau-node-taint", "PATCH", path, {"spec": spec})
    yield Attempt(ADMITTED, "POST", _EVENTS, _EVENT)
    yield Attempt("juneau-metadata", "POST", _EVENTS, _with(_EVENT, HELD))
    spec = {"nodeName": "own", "subnet": "a", "address": "10.80.0.9", "macAddress": "02:00:0a:50:00:09"}
    endpoint = _ours("NetworkEndpoint", "p.eth0", spec | {"podRef": {"name": "p"}, "hostInterface": "a"})
    path = f"{OURS}/namespaces/default/networkendpoints"
    yield Attempt(ADMITTED, "POST", path, _with(endpoint, OWNED))
    yield Attempt("juneau-metadata", "POST", path, _with(endpoint, HELD))
    yield Attempt("juneau-metadata", "POST", path, _with(endpoint, {"metadata": {"finalizers": [FINALIZER]}}))


_SECRET: Final = "/api/v1/namespaces/juneau-system/secrets/juneau-webhook"


def _of_webhook(secret: dict[str, Any]) -> Iterator[Attempt]:
    def set_(field: str, value: Any) -> list[dict[str, Any]]:
        return [{"op": "add", "path": f"/webhooks/{field}", "value": value}]

    either = "juneau-metadata|juneau-webhook"
    yield Attempt(ADMITTED, "PUT", _SECRET, _with(secret, {"data": {"ca.crt": "YQ=="}}))
    for change in (OWNED, HELD, LABELLED, ANNOTATED, {"immutable": True}):
        yield Attempt(either, "PUT", _SECRET, _with(secret, change))
    secrets = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"], "operations": ["CREATE"]}
    for kind in ("mutating", "validating"):
        path = f"/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations/juneau"
        yield Attempt(ADMITTED, "PATCH", path, set_("1/clientConfig/caBundle", "YQ=="))
        yield from (Attempt(either, "PATCH", path, change) for change in (OWNED, HELD, LABELLED, ANNOTATED))
        for patch in (
            set_("1/rules/-", secrets),
            set_("1/clientConfig", {"url": "https://127.0.0.1:1/"}),
            set_("1/failurePolicy", "Ignore"),
            set_("1/name", "other.example.com"),
            [{"op": "remove", "path": "/webhooks/1/matchConditions"}],
            [{"op": "remove", "path": "/webhooks/1"}],
            [{"op": "remove", "path": "/webhooks"}],
            [
                {"op": "copy", "from": "/webhooks/0", "path": "/webhooks/0"},
                *set_("0/name", "new.example.com"),
            ],
        ):
            yield Attempt("juneau-webhook", "PATCH", path, patch)


# Users with the role `edit`, under tenancy.strict

_PRIORITY_CLASSES: Final = "/apis/scheduling.k8s.io/v1/priorityclasses"


async def check_tenants(plane: ControlPlane) -> None:
    """The webhooks must admit everything. Namespace `selected` has a Pod in a Subnet, but not the label."""
    places = {"labelled": {f"{J}subnet": "red"}, "selected": {}, "ordinary": {}}
    async with ClusterConnection(plane.admin) as admin, ClusterConnection(plane.kubeconfig("ada")) as ada:
        stored = [("/api/v1/namespaces/selected/pods", _pod("inside", "red"))]
        stored.append(("/api/v1/nodes", {"metadata": {"name": "own"}}))
        for name in ("juneau-worker-shop", "batch"):
            stored.append((_PRIORITY_CLASSES, {"metadata": {"name": name}, "value": 1000}))
        for name, labels in places.items():
            await admin.request("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
            plane.kubectl("create", "rolebinding", "ada", f"-n={name}", "--clusterrole=edit", "--user=ada")
            plane.kubectl("wait", "--for=create", "serviceaccount/default", f"-n={name}", "--timeout=2m")
            stored.append((f"/api/v1/namespaces/{name}/pods", _pod("web", labels.get(f"{J}subnet", ""))))
            stored.append((f"/api/v1/namespaces/{name}/services", _service("web")))
        attempts = [*_proxy_requests(), *_volumes(), *_priorities(), *_probes()]

        async def follows(expected: str) -> bool:
            return await outcome(ada, attempts[-1]) == expected

        async with _stored(admin, *stored):
            await _check(ada, (each._replace(expected=ADMITTED) for each in attempts))
            plane.kubectl("apply", "-f", str(STRICT))
            try:
                await until(lambda: follows(attempts[-1].expected))
                await _check(ada, iter(attempts))
                await _check(admin, _labels())
                node = await admin.request("GET", "/api/v1/nodes/own")
                await _check(admin, _proofs(node["metadata"]["uid"]))
                await _check_pods_outside_subnet(plane, admin)
            finally:
                plane.kubectl("delete", "-f", str(STRICT))
                await until(lambda: follows(ADMITTED))


async def _check_pods_outside_subnet(plane: ControlPlane, admin: Connection) -> None:
    """The controller may delete only `outside`. These Pods have no node, so nothing is dialled."""
    pods = "/api/v1/namespaces/labelled/pods"
    addresses = {"outside": "10.244.1.9", "right": "10.80.0.9", "waiting": "", "earlier": "10.244.1.9"}
    stored = [(pods, _pod("earlier", "red"))]
    for name in ("outside", "right", "waiting"):
        pod = _pod(name, "red", initContainers=[{"name": "juneau-address-check", "image": "none"}])
        pod["metadata"]["annotations"][f"admitted.{J}cidr"] = "10.80.0.0/24"
        stored.append((pods, pod))

    dry = {"dryRun": ["All"]}
    spared = ("right", "waiting", "earlier", "web")
    deletions = [Attempt("juneau-pod-deletion", "DELETE", f"{pods}/{name}", dry) for name in spared]
    deletions.append(Attempt(ADMITTED, "DELETE", f"{pods}/outside", dry))

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(_stored(admin, *stored))
        for name, address in addresses.items():
            status = {"status": {"podIP": address}}
            await admin.request("PATCH", f"{pods}/{name}/status", status, content_type=MERGE)
        await _check(admin, _beside_address_check(pods))

        plane.kubectl("apply", "-f", str(POD_DELETION))
        stack.callback(plane.kubectl, "delete", "-f", str(POD_DELETION))
        controller = await stack.enter_async_context(
            ClusterConnection(plane.service_account("juneau-controller"))
        )

        async def is_enforced() -> bool:
            return "juneau-pod-deletion" in await outcome(controller, deletions[0])

        await until(is_enforced)
        await _check(controller, iter(deletions))


def _beside_address_check(pods: str) -> Iterator[Attempt]:
    policy = "juneau-tenancy-address-check"
    debug = {"spec": {"ephemeralContainers": [{"name": "debug", "image": "none"}]}}
    for name, expected in (("right", ADMITTED), ("web", ADMITTED), ("outside", policy), ("waiting", policy)):
        yield Attempt(expected, "PATCH", f"{pods}/{name}/ephemeralcontainers", debug)

    for field, expected in (("containers", ADMITTED), ("initContainers", "juneau-tenancy")):
        new_image = [{"op": "add", "path": f"/spec/{field}/0/image", "value": "own"}]
        yield Attempt(expected, "PATCH", f"{pods}/right", new_image)

    run = f"{pods}/right/exec?command=true&stdout=true"
    yield Attempt(policy, "POST", f"{run}&container=juneau-address-check")
    yield Attempt(".*does not have a host assigned.*", "POST", run)


def _labels() -> Iterator[Attempt]:
    for expected, namespace, value in (
        ("juneau-tenancy-namespaces", "labelled", None),
        ("juneau-tenancy-namespaces", "labelled", ""),
        ("juneau-tenancy-namespaces", "ordinary", ""),
        (ADMITTED, "labelled", "Revoked"),
        (ADMITTED, "labelled", "default"),
    ):
        patch = {"metadata": {"labels": {f"{J}subnet": value}}}
        yield Attempt(expected, "PATCH", f"/api/v1/namespaces/{namespace}", patch)
    term = {"labelSelector": {}, "topologyKey": f"{J}ready"}
    by_label = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    for expected, affinity in (
        ("juneau-tenancy", by_label),
        (ADMITTED, WEBHOOKS_AFFINITY),
        (ADMITTED, _node_affinity({})),
        ("juneau-tenancy", _node_affinity({"matchExpressions": [{"key": "disk", "operator": "Exists"}]})),
        ("juneau-tenancy", {}),
    ):
        pod = _pod("new", "red", affinity=affinity)
        yield Attempt(expected, "POST", "/api/v1/namespaces/labelled/pods", pod)


def _priorities() -> Iterator[Attempt]:
    for expected, namespace, subnet, name in (
        ("juneau-tenancy", "labelled", "red", "juneau-worker-shop"),
        (ADMITTED, "labelled", "red", "batch"),
        (ADMITTED, "ordinary", "", "juneau-worker-shop"),
    ):
        pod = _pod("new", subnet, priorityClassName=name)
        yield Attempt(expected, "POST", f"/api/v1/namespaces/{namespace}/pods", pod)


def _node_affinity(term: dict[str, Any]) -> dict[str, Any]:
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}


def _proofs(uid: str) -> Iterator[Attempt]:
    for path in ("/api/v1/nodes/own", "/api/v1/nodes/own/status"):
        yield Attempt(ADMITTED, "PATCH", path, ANNOTATED)
        yield Attempt(ADMITTED, "PATCH", path, _PROVEN)  # of another Node
        yield Attempt(
            "juneau-tenancy-proofs", "PATCH", path, {"metadata": {"annotations": {f"{J}proof": f"{uid}/"}}}
        )


def _proxy_requests() -> Iterator[Attempt]:
    for method, form in (("GET", "{}"), ("POST", "{}:80"), ("GET", "https:{}:80")):
        for expected, namespace, kind, name in (
            ("juneau-tenancy-proxy(-pods)?", "labelled", "pods", "web"),
            ("juneau-tenancy-proxy(-pods)?", "labelled", "services", "web"),
            ("juneau-tenancy-proxy-pods", "selected", "pods", "inside"),
            ("juneau-tenancy-proxy-pods", "selected", "services", "web"),
            (ADMITTED, "selected", "pods", "web"),
            (ADMITTED, "ordinary", "pods", "web"),
            (ADMITTED, "ordinary", "services", "web"),
        ):
            yield Attempt(
                expected, method, f"/api/v1/namespaces/{namespace}/{kind}/{form.format(name)}/proxy/a"
            )


def _volumes() -> Iterator[Attempt]:
    server = "10.244.0.9"
    for expected, source in (
        (ADMITTED, {"persistentVolumeClaim": {"claimName": "a"}}),
        ("juneau-tenancy-kubelet", {"nfs": {"server": server, "path": "/"}}),
        (
            "juneau-tenancy-kubelet",
            {"iscsi": {"targetPortal": server, "iqn": "iqn.2001-04.com.example:a", "lun": 0}},
        ),
        ("juneau-tenancy-kubelet", {"gitRepo": {"repository": f"http://{server}/a"}}),
        ("juneau-tenancy-kubelet", {"cephfs": {"monitors": [server]}}),
        ("juneau-tenancy-kubelet", {"rbd": {"monitors": [server], "image": "a"}}),
        ("juneau-tenancy-kubelet", {"glusterfs": {"endpoints": "a", "path": "a"}}),
    ):
        pod = _pod("new", "red", volumes=[{"name": "a", **source}])
        yield Attempt(expected, "POST", "/api/v1/namespaces/labelled/pods", pod)


def _probes() -> Iterator[Attempt]:
    def containers(call: dict[str, Any]) -> Iterator[dict[str, Any]]:
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            yield from ({probe: {kind: call}} for kind in ("httpGet", "tcpSocket"))
        yield from ({"lifecycle": {hook: {"httpGet": call}}} for hook in ("postStart", "preStop"))

    path, named = "/api/v1/namespaces/{}/pods", {"port": 20570, "host": "10.80.0.9"}
    yield Attempt(ADMITTED, "POST", path.format("ordinary"), _pod("new", "", next(containers(named))))
    for expected, call in ((ADMITTED, {"port": 80}), ("juneau-tenancy-kubelet", named)):
        for container in containers(call):
            sidecar = {"name": "side", "image": "none", "restartPolicy": "Always", **container}
            yield Attempt(expected, "POST", path.format("labelled"), _pod("new", "red", container))
            yield Attempt(
                expected, "POST", path.format("selected"), _pod("new", "red", initContainers=[sidecar])
            )
