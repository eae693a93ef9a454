"""Objects of Argo CD and Flux can be deleted in any order, once each, and work until their users are gone."""

from __future__ import annotations

import random
from contextlib import nullcontext

import pytest

from juneau.control.api import resources as res
from juneau.control.store import paths
from juneau.control.store.interface import NotFound, Refused
from tests.control.cluster import parse
from tests.control.tenant_chart import CHART, RELEASE, keys
from tests.manifests.manifest_text import ours, pod, service, subnet, vpc
from tests.timing.waiting import until


def flux(resource):
    return resource.with_metadata(labels={"kustomize.toolkit.fluxcd.io/name": "tenants"})


def argo(resource, name=""):
    tracked = f"tenants:{res.GROUP}/{resource.kind}:default/{name or resource.name}"
    annotations = resource.metadata.annotations | {"argocd.argoproj.io/tracking-id": tracked}
    return resource.with_metadata(annotations=annotations)


def managed(by, *documents):
    return [by(resource) for each in documents for resource in parse(each)]


def without_helm(resource):
    annotations = {key: text for key, text in resource.metadata.annotations.items() if key not in RELEASE}
    return resource.with_metadata(annotations=annotations)


@pytest.mark.parametrize(("by", "seed"), [(flux, 0), (argo, 1), (flux, 2), (argo, 3)])
async def test_any_order_leaves_nothing(cluster, by, seed):
    await cluster.settled()
    before, objects = keys(cluster), managed(by, *map(without_helm, CHART), pod("p", "a"))
    await cluster.apply(*objects)
    random.Random(seed).shuffle(objects)
    for each in objects:
        try:
            await cluster.store.delete(type(each), each.name, each.namespace)
        except NotFound:
            assert each.key == res.Key("RouteTable", "blue")  # the main table goes with its Vpc
    await cluster.settled()
    assert keys(cluster) == before


async def test_a_deleted_network_works_until_its_pods_are_gone(cluster):
    network = vpc("blue", "{service: {internal: true}}"), subnet("a", "blue", more=", routeTable: extra")
    await cluster.apply(*managed(flux, *network, ours("RouteTable", "extra", "{vpc: blue}")), pod("p", "a"))
    for kind, name in ((res.Vpc, "blue"), (res.RouteTable, "extra"), (res.Subnet, "a")):
        await cluster.delete(kind, name)
    await cluster.apply(pod("next", "a"), service("web", vpc="blue"))
    await cluster.delete(res.Pod, "p")
    assert cluster.get(res.NetworkInterface, "next.eth0").status.address
    assert {route.state for route in cluster.get(res.RouteTable, "extra").status.routes} == {"Active"}
    for kind, name, user in ((res.Vpc, "blue", "Subnet a"), (res.Subnet, "a", "Pod default/next")):
        state = cluster.state(kind, name)
        assert (state.status, state.reason) == ("True", "Deleting")
        assert state.message.startswith(f"waits until {user} is deleted")
    with pytest.raises(Refused, match="Vpc blue is being deleted"):
        await cluster.write(subnet("b", "blue", "10.81.0.0/24"))
    await cluster.delete(res.Pod, "next")
    assert res.Key("Vpc", "blue") not in keys(cluster)


async def test_a_vpc_does_not_wait_for_a_table_that_argo_cd_prunes_after_it(cluster):
    [table] = parse(ours("RouteTable", "extra", "{vpc: blue}"))
    last = table.with_metadata(annotations={"argocd.argoproj.io/sync-options": "PruneLast=true"})
    await cluster.apply(*managed(argo, vpc("blue"), last, subnet("a", "blue", more=", routeTable: extra")))
    await cluster.delete(res.Vpc, "blue")
    await cluster.delete(res.Subnet, "a")
    assert res.Key("Vpc", "blue") not in keys(cluster)


async def test_a_copied_tracking_id_does_not_allow_a_deletion(cluster):
    await cluster.apply(*managed(lambda each: argo(each, "original"), vpc("blue"), subnet("a", "blue")))
    with pytest.raises(Refused, match="used by Subnet a"):
        await cluster.delete(res.Vpc, "blue")


async def test_a_tracking_id_of_another_api_group_does_not_allow_a_deletion(cluster):
    tracked = {"argocd.argoproj.io/tracking-id": "tenants:kubeovn.io/Vpc:default/blue"}
    await cluster.apply(parse(vpc("blue"))[0].with_metadata(annotations=tracked), subnet("a", "blue"))
    with pytest.raises(Refused, match="used by Subnet a"):
        await cluster.delete(res.Vpc, "blue")


@pytest.mark.parametrize(
    ("by", "field", "key", "value", "is_kept"),
    [
        (argo, "annotations", "argocd.argoproj.io/sync-options", "Prune=false", True),
        (argo, "annotations", "argocd.argoproj.io/sync-options", "Validate=false, Delete=false", True),
        (argo, "annotations", "argocd.argoproj.io/sync-options", "Prune=confirm", False),
        (flux, "annotations", "kustomize.toolkit.fluxcd.io/prune", "disabled", True),
        (flux, "labels", "kustomize.toolkit.fluxcd.io/prune", "Disabled", True),
        (flux, "annotations", "kustomize.toolkit.fluxcd.io/reconcile", "disabled", True),
        (flux, "annotations", "kustomize.toolkit.fluxcd.io/prune", "enabled", False),
        (flux, "annotations", "helm.sh/resource-policy", "keep", True),
    ],
)
async def test_an_object_that_opts_out_of_pruning_stays_protected(cluster, by, field, key, value, is_kept):
    [network] = managed(by, vpc("blue"))
    network = network.with_metadata(**{field: getattr(network.metadata, field) | {key: value}})
    await cluster.apply(network, subnet("a", "blue"))
    with pytest.raises(Refused, match="used by Subnet a") if is_kept else nullcontext():
        await cluster.delete(res.Vpc, "blue")
    assert cluster.get(res.Vpc, "blue").is_deleted != is_kept


@pytest.mark.api
async def test_a_foreground_deletion_frees_nothing_that_is_in_use(installed):
    """This is how Argo CD prunes."""
    from tests.control.kubernetes_cluster import KubernetesCluster

    def parts():
        kinds = res.AllocationClaim, res.AllocationPool, res.RouteTable
        return {(each.metadata.uid, each.is_deleted) for kind in kinds for each in cluster.objects.all(kind)}

    async with KubernetesCluster(installed) as cluster:
        await cluster.start()
        await cluster.settled()
        empty = keys(cluster)
        await cluster.apply(*managed(argo, vpc("blue"), subnet("a", "blue")), pod("p", "a"))
        before = parts()
        for kind, name in ((res.Vpc, "blue"), (res.Subnet, "a")):
            options = {"propagationPolicy": "Foreground"}
            await cluster._connection.request("DELETE", paths.item(kind, name), options)

            async def has_collected(kind=kind, name=name):
                return "foregroundDeletion" not in (await cluster.store.get(kind, name)).metadata.finalizers

            await until(has_collected)
        await cluster.settled()
        assert parts() == before
        await cluster.delete(res.Pod, "p")
        assert keys(cluster) == empty
        await cluster.stop()
