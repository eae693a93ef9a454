"""What juneau writes into objects that others own comes back when it is removed or changed.

docs/reference/cluster.md lists these fields. The Node's are tested in test_rbac.py, the certificate in
test_webhooks.py, and the conditions of a daemon's Pod in tests/node/workers/test_package_conditions.py.
"""

from __future__ import annotations

import pytest

from juneau.control.api import resources as res
from juneau.control.api.mutation.service_labels import PROXY_NAME
from juneau.control.api.watch_selectors import VPC_LABEL
from tests.manifests.manifest_text import endpoint, namespace, ours, plain_service, pod, service, subnet, vpc

J = res.ANNOTATION
BLUE = vpc("blue", "{service: {internal: true}, endpointPool: {cidrs: [10.9.0.0/28]}}")
WEB, POD = res.Key("Service", "web", "shop"), res.Key("Pod", "p", "default")
UNSERVED = res.Key("Service", "unserved", "default")
OBJECTS = (
    *(BLUE, subnet("a", "blue"), namespace("shop", "a"), plain_service("shop"), pod("p", "a")),
    *(endpoint("e", "blue"), vpc("bare"), service("unserved", vpc="bare")),
    ours("RouteTable", "blue", "{vpc: blue}"),
)


def without(field, key):
    def change(found):
        values = getattr(found.metadata, field)
        assert key in values
        return found.with_metadata(**{field: {name: values[name] for name in values if name != key}})

    return change


def changed(field, key, value):
    return lambda found: found.with_metadata(**{field: getattr(found.metadata, field) | {key: value}})


def written(found):
    """Return the metadata that juneau may write, and the status without its times."""
    status = found.status.model_dump(exclude={"conditions"})
    states = {each.type: (each.status, each.reason, each.message) for each in found.status.conditions}
    metadata = found.metadata
    return (
        metadata.labels,
        metadata.annotations,
        metadata.finalizers,
        metadata.owner_references,
        status,
        states,
    )


METADATA = [
    (WEB, without("labels", PROXY_NAME)),
    (WEB, without("labels", VPC_LABEL)),
    (WEB, changed("labels", VPC_LABEL, "other")),
    (WEB, without("annotations", f"{J}vpc")),
    (POD, without("annotations", f"{J}subnet")),
    (res.Key("Subnet", "a"), without("annotations", f"{J}allocated")),
    (res.Key("VpcEndpoint", "e"), without("annotations", f"{J}allocated")),
    (res.Key("VpcEndpoint", "e"), changed("annotations", f"{J}allocated", "10.9.0.9")),
    (res.Key("Vpc", "blue"), lambda found: found.with_metadata(finalizers=())),
    (res.Key("RouteTable", "blue"), lambda found: found.with_metadata(owner_references=())),
]


async def test_metadata_is_restored(cluster):
    await cluster.apply(*OBJECTS)
    for key, change in METADATA:
        before = cluster.objects.at(key)
        await cluster.store.update(change(before))
        await cluster.settled()
        assert written(cluster.objects.at(key)) == written(before), key


async def test_a_service_that_was_written_without_the_webhooks_gets_its_labels(cluster):
    await cluster.apply(*OBJECTS)
    before, cluster.admits = cluster.objects.at(WEB), False
    for change in (without("labels", PROXY_NAME), changed("labels", VPC_LABEL, "other")):
        await cluster.store.update(change(cluster.objects.at(WEB)))
        await cluster.settled()
        assert written(cluster.objects.at(WEB)) == written(before)


async def test_a_status_is_restored(cluster):
    await cluster.apply(*OBJECTS)
    kinds = res.Vpc, res.Subnet, res.RouteTable, res.VpcEndpoint
    for key in (UNSERVED, *(each.key for kind in kinds for each in cluster.objects.all(kind))):
        before = cluster.objects.at(key)
        assert before.status.conditions
        await cluster.store.update_status(before.model_copy(update={"status": type(before.status)()}))
        await cluster.settled()
        assert written(cluster.objects.at(key)) == written(before), key


async def test_a_running_pod_gets_its_address_back_when_its_interface_is_lost(cluster):
    await cluster.apply(BLUE, subnet("a", "blue"), pod("p", "a"))
    running = res.PodStatus(phase="Running", pod_ip="10.80.0.77")
    await cluster.store.update_status(cluster.objects.at(POD).model_copy(update={"status": running}))
    await cluster.stop()
    await cluster.store.delete(res.NetworkInterface, "p.eth0", "default")
    for claim in (await cluster.store.list(res.AllocationClaim)).items:
        if claim.spec.resource_ref.kind == "NetworkInterface":
            await cluster.store.delete(res.AllocationClaim, claim.name)
    await cluster.start()
    await cluster.settled()
    assert cluster.get(res.NetworkInterface, "p.eth0").status.address == "10.80.0.77"


@pytest.mark.api
async def test_probe_ports_are_restored(installed):
    from tests.control.kubernetes_cluster import KubernetesCluster

    async with KubernetesCluster(installed) as cluster:
        await cluster.start()
        spec = "{containers: [{name: main, image: none, readinessProbe: {httpGet: {port: 80}}}]}"
        await cluster.apply(BLUE, subnet("a", "blue"), pod("p", "a", spec=spec))
        before, key = cluster.objects.at(POD), f"{J}probe-ports"
        for change in (without("annotations", key), changed("annotations", key, "20000=81")):
            assert written(await cluster.store.update(change(before))) == written(before)
        await cluster.stop()
