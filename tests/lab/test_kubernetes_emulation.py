"""A lab's emulation of Kubernetes: ClusterIPs, EndpointSlices, and checks of Services and Pods."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator

import pytest

from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.manifest.manifest_errors import ManifestError
from juneau.control.api.resources import EndpointSlice, Pod, Service
from juneau.control.apply import apply
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.control.store.interface import Refused
from juneau.lab.control_plane import keep_running
from juneau.lab.kube.pod_service_emulation import RUNTIME_FINALIZER, EndpointSliceController, LabAdmission
from juneau.lab.manifest_validation import check, installation
from tests.manifests.manifest_text import pod, service, subnet, vpc
from tests.stand_ins import node_view as node_cluster


class Objects:
    """The store and controllers of a lab, without its Pods."""

    def __init__(self) -> None:
        installation = Installation(allocate_in_default=True)
        self.store = EmbeddedStore(LabAdmission(installation))
        self.installation = installation
        self.managers = [
            Manager(self.store, each, installation) for each in (CONTROLLERS, [EndpointSliceController])
        ]

    async def create(self, *documents: str) -> None:
        for manifest in manifest_reader.parse("---\n".join(documents)):
            await self.store.create(manifest.resource)
        await self.settled()

    async def settled(self) -> None:
        for manager in self.managers * 2:
            await asyncio.wait_for(manager.settled(self.store.latest), 20)

    async def set_ready(self, name: str, ip: str, ready: bool) -> None:
        found = await self.store.get(Pod, name, "default")
        conditions = [res.CoreCondition(type="Ready", status=str(ready))]
        status = res.PodStatus(phase="Running", pod_ip=ip, conditions=conditions)
        await self.store.update_status(found.model_copy(update={"status": status}))
        await self.settled()


@pytest.fixture
async def objects() -> AsyncIterator[Objects]:
    made = Objects()
    await bootstrap(made.store, made.installation)
    tasks = [asyncio.create_task(manager.run()) for manager in made.managers]
    yield made
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def test_cluster_ips_skip_those_in_use(objects: Objects):
    given_ip = "{clusterIP: 10.96.0.2, ports: [{port: 53, protocol: UDP, targetPort: dns}]}"
    none = ("{clusterIP: None}", "{type: ExternalName, externalName: example.org}")
    specs = {
        "y": given_ip,
        "x": "{ports: [{port: 80}]}",
        "z": "{ports: [{port: 80}]}",
        "h": none[0],
        "e": none[1],
    }
    await objects.create(*(service(name, spec) for name, spec in specs.items()))
    ips = {s.name: s.spec.cluster_ip for s in objects.store.objects.all(Service)}
    assert ips == {"y": "10.96.0.2", "x": "10.96.0.1", "z": "10.96.0.3", "h": "None", "e": ""}
    view = node_cluster.view(objects.store.objects)
    assert view.services["default", "e"].external_name == "example.org"
    await objects.store.delete(Service, "x", "default")
    await objects.create(service("again"))
    assert (await objects.store.get(Service, "again", "default")).spec.cluster_ip == "10.96.0.1"


async def test_an_update_with_empty_fields_keeps_the_cluster_ip_and_the_node_port(objects: Objects):
    """tests/control/test_apply.py shows the same of Kubernetes."""
    spec = "{type: NodePort, clusterIP: '', ports: [{port: 80, nodePort: 0}]}"
    [manifest] = manifest_reader.parse(service("web", spec))
    await apply(objects.store, manifest.resource)
    before = await objects.store.get(Service, "web", "default")
    assert before.has_cluster_ip
    assert await apply(objects.store, manifest.resource) == "unchanged"
    labelled = manifest.resource.with_metadata(labels={"team": "x"})
    assert await apply(objects.store, labelled) == "configured"
    after = await objects.store.get(Service, "web", "default")
    assert after.spec == before.spec


async def test_endpoint_slices_list_the_pods_that_a_service_selects(objects: Objects):
    labelled = pod("p", "a").replace("metadata: {", "metadata: {labels: {app: web, x: y}, ")
    spec = "{selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}"
    await objects.create(vpc("blue"), subnet("a", "blue"), labelled, pod("q", "a"), service("web", spec))
    (found,) = objects.store.objects.all(EndpointSlice)
    assert (found.service, found.endpoints) == ("web", [])
    for ready in (True, False):
        await objects.set_ready("p", "10.80.0.4", ready)
        (found,) = objects.store.objects.all(EndpointSlice)
        assert [(e.addresses, e.is_ready) for e in found.endpoints or ()] == [(["10.80.0.4"], ready)]
        assert [port.port for port in found.ports or ()] == [8080]


async def test_an_endpoint_has_the_hostname_of_its_pod_if_the_pod_names_the_service(objects: Objects):
    await objects.create(vpc("blue"), subnet("a", "blue"))
    for name, subdomain in (("p", "web"), ("q", "other")):
        made = pod(name, "a", spec=f"{{hostname: {name}-0, subdomain: {subdomain}}}")
        await objects.create(made.replace("metadata: {", "metadata: {labels: {app: web}, "))
        await objects.set_ready(name, "10.80.0.4", True)
    await objects.create(service("web", "{selector: {app: web}, clusterIP: None}"))
    (found,) = objects.store.objects.all(EndpointSlice)
    assert [endpoint.hostname for endpoint in found.endpoints or ()] == ["p-0", ""]


async def test_a_pod_that_is_being_deleted_stays_listed_until_it_is_gone(objects: Objects):
    labelled = pod("p", "a").replace("metadata: {", "metadata: {labels: {app: web}, ")
    spec = "{selector: {app: web}, ports: [{port: 80}]}"
    await objects.create(vpc("blue"), subnet("a", "blue"), labelled, service("web", spec))
    await objects.set_ready("p", "10.80.0.4", True)
    await objects.store.delete(Pod, "p", "default")
    await objects.settled()
    (found,) = objects.store.objects.all(EndpointSlice)
    (endpoint,) = found.endpoints or ()
    conditions = endpoint.conditions
    assert (conditions.ready, conditions.serving, conditions.terminating) == (False, True, True)
    deleted = await objects.store.get(Pod, "p", "default")
    await objects.store.update(deleted.without_finalizer(RUNTIME_FINALIZER))
    await objects.settled()
    (found,) = objects.store.objects.all(EndpointSlice)
    assert found.endpoints == []


async def test_a_named_target_port_may_differ_between_pods(objects: Objects):
    def with_port(name: str, port: int) -> str:
        container = f"{{name: c, ports: [{{name: http, containerPort: {port}}}]}}"
        made = pod(name, "a", spec=f"{{containers: [{container}]}}")
        return made.replace("metadata: {", "metadata: {labels: {app: web}, ")

    spec = "{selector: {app: web}, ports: [{port: 80, targetPort: http}]}"
    pods = [with_port("p", 8080), with_port("q", 8081), with_port("r", 8080)]
    await objects.create(vpc("blue"), subnet("a", "blue"), *pods, service("web", spec))
    for number, name in enumerate("pqr"):
        await objects.set_ready(name, f"10.80.0.{number}", True)
    slices = objects.store.objects.all(EndpointSlice)
    assert [([p.port for p in s.ports or ()], len(s.endpoints or ())) for s in slices] == [
        ([8080], 2),
        ([8081], 1),
    ]
    await objects.set_ready("q", "", False)
    (found,) = objects.store.objects.all(EndpointSlice)
    assert len(found.endpoints or ()) == 2


@pytest.mark.parametrize(("policy", "ports"), [("restartPolicy: Always, ", [8080]), ("", [])])
async def test_a_target_port_may_name_the_port_of_a_sidecar(objects: Objects, policy, ports):
    init = f"{{name: proxy, {policy}ports: [{{name: http, containerPort: 8080}}]}}"
    made = pod("p", "a", spec=f"{{containers: [{{name: c}}], initContainers: [{init}]}}")
    made = made.replace("metadata: {", "metadata: {labels: {app: web}, ")
    spec = "{selector: {app: web}, ports: [{port: 80, targetPort: http}]}"
    await objects.create(vpc("blue"), subnet("a", "blue"), made, service("web", spec))
    await objects.set_ready("p", "10.80.0.9", True)
    (found,) = objects.store.objects.all(EndpointSlice)
    assert [each.port for each in found.ports or ()] == ports


async def test_controllers_restart_after_a_crash(objects: Objects, caplog: pytest.LogCaptureFixture):
    class Broken(EndpointSliceController):
        def related(self, changed: res.Resource) -> Iterator[res.Key | res.Resource]:
            if changed.name == "bad" and not caplog.records:
                raise RuntimeError("a defect")
            return super().related(changed)

    manager = Manager(objects.store, [Broken], objects.installation)
    running = asyncio.create_task(keep_running(manager))
    await objects.create(vpc("bad"), vpc("good"))
    await asyncio.wait_for(manager.settled(objects.store.latest), 20)
    running.cancel()
    assert [record.getMessage() for record in caplog.records] == [
        "the controllers crashed, and are restarted"
    ]


BAD = {
    "service without ports": (service("s", "{}"), "spec.ports: required"),
    "unnamed ports": (service("s", "{ports: [{port: 1}, {port: 2}]}"), "spec.ports: if there are several"),
    "port twice": (
        service("s", "{ports: [{port: 1, name: a}, {port: 1, name: b}]}"),
        "spec.ports: the same port and protocol twice",
    ),
    "cluster ip": (service("s", "{clusterIP: 1.2.3.4, ports: [{port: 1}]}"), "spec.clusterIP 1.2.3.4: not"),
    "external name": (service("s", "{type: ExternalName}"), "spec.externalName: required"),
    "containers": (
        pod("p", spec="{containers: [{name: c}, {name: c}]}"),
        "two containers have the same name",
    ),
    "unknown volume": (
        pod("p", spec="{containers: [{name: c, volumeMounts: [{name: v, mountPath: /v}]}]}"),
        "container c: there is no volume v",
    ),
    "relative mountPath": (
        pod(
            "p",
            spec="{containers: [{name: c, volumeMounts: [{name: v, mountPath: v}]}],"
            " volumes: [{name: v, emptyDir: {}}]}",
        ),
        "container c: mountPath v: not an absolute path",
    ),
    "subPath outside": (
        pod(
            "p",
            spec="{containers: [{name: c, volumeMounts: [{name: v, mountPath: /v, subPath: a/../..}]}],"
            " volumes: [{name: v, emptyDir: {}}]}",
        ),
        "container c: subPath a/../..: not inside the volume",
    ),
}


@pytest.mark.parametrize(("document", "cause"), BAD.values(), ids=BAD.keys())
async def test_bad_services_and_pods_are_refused(objects: Objects, document: str, cause: str):
    (found,) = manifest_reader.parse(document)
    with pytest.raises(Refused, match=cause.split(" (")[0].replace("(", r"\(")):
        await objects.store.create(found.resource)


def test_all_problems_of_the_manifests_are_found_at_once():
    found = manifest_reader.parse("---\n".join([vpc("blue"), subnet("a", "red"), service("s", "{}")]))
    with pytest.raises(ManifestError) as caught:
        check(found, installation([], found))
    assert len(caught.value.problems) == 2
