"""`juneau apply` of a manifest that it has applied before."""

import pytest

from juneau.control.api.resources import Namespace, Service, Vpc
from juneau.control.apply import apply
from tests.control.cluster import parse
from tests.manifests.manifest_text import ROUTING, namespace, pod, service, subnet, vpc

LABEL = "juneau.loutres.me/subnet"


async def apply_again(cluster, text):
    [resource] = parse(text)
    outcome = await apply(cluster.store, resource)
    await cluster.settled()
    return outcome


@pytest.mark.parametrize("edit", [{}, {LABEL: "default"}], ids=["removed", "changed"])
async def test_it_restores_a_label_and_keeps_one_that_others_have_added(cluster, edit):
    manifest = namespace("drifting", "a")
    await cluster.apply(vpc("blue"), subnet("a", "blue"), manifest)
    edited = cluster.get(Namespace, "drifting").with_metadata(labels=edit | {"team": "x"})
    await cluster.store.update(edited)
    assert await apply_again(cluster, manifest) == "configured"
    labels = cluster.get(Namespace, "drifting").metadata.labels
    assert (labels[LABEL], labels["team"]) == ("a", "x")
    assert await apply_again(cluster, manifest) == "unchanged"


async def test_it_restores_a_list(cluster):
    manifest = vpc("blue", "{endpointPool: {cidrs: [10.9.0.0/28]}}")
    await cluster.apply(manifest)
    before = cluster.get(Vpc, "blue")
    edited = before.to_json()
    edited["spec"]["endpointPool"]["cidrs"].append("10.9.1.0/28")
    await cluster.store.update(Vpc.model_validate(edited))
    assert await apply_again(cluster, manifest) == "configured"
    assert cluster.get(Vpc, "blue").spec == before.spec


@pytest.mark.parametrize(
    "spec",
    [
        "{type: NodePort, ports: [{port: 80}]}",
        "{type: NodePort, clusterIP: '', selector: {}, ports: [{port: 80, nodePort: 0}]}",
    ],
    ids=["omitted", "empty"],
)
async def test_it_keeps_what_was_allocated_for_a_service(cluster, spec):
    manifest = service("web", spec)
    await cluster.apply(manifest)
    before = cluster.get(Service, "web").spec
    assert await apply_again(cluster, manifest) == "unchanged"
    assert cluster.get(Service, "web").spec == before


async def test_it_keeps_a_pod_that_admission_has_rewritten(cluster):
    manifest = pod("p", "a", spec="{dnsPolicy: ClusterFirst, containers: [{name: main, image: none}]}")
    await cluster.apply(vpc("blue", ROUTING), subnet("a", "blue"), manifest)
    assert await apply_again(cluster, manifest) == "unchanged"
