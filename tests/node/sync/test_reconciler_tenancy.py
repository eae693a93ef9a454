"""A node checks itself which Vpcs a namespace may use, also while no controller runs."""

from __future__ import annotations

import pytest
import yaml

from juneau.control.api.resources import EndpointSlice
from tests.manifests.manifest_text import service, subnet, vpc
from tests.node.sync.reconciled_node import SLICE, world
from tests.timing.waiting import until

BLUE = "{service: {consume: true}%s}"
TEAM = ", allowedNamespaces: {matchLabels: {team: blue}}"
NAMESPACE = "apiVersion: v1\nkind: Namespace\nmetadata: {name: default, labels: {team: %s}}\n"
WEB = service("web", "{clusterIP: 10.96.0.80, ports: [{port: 80}]}", "blue")


@pytest.mark.parametrize(
    ("narrow", "wide", "left"),
    [
        (vpc("blue", BLUE % TEAM), vpc("blue", BLUE % ""), (False, 0)),
        (subnet("a", "blue", more=TEAM), subnet("a", "blue"), (True, 0)),
    ],
    ids=["Vpc", "Subnet"],
)
async def test_services_and_their_backends_track_the_namespaces_permissions(narrow, wide, left):
    async with world() as (cluster, node, store):
        store.released.set()

        def found():
            backends = node.view.slices.get(("default", "web-1"))
            return ("default", "web") in node.view.services, len(backends.addresses) if backends else None

        await cluster.apply(vpc("blue", BLUE % ""), subnet("a", "blue"), WEB)
        await cluster.store.create(slice_of("10.80.0.9"))
        await until(lambda: found() == (True, 1) and "a" in node.view.subnets)
        await cluster.stop_controllers()
        for change, wanted in (
            (narrow, left),
            (NAMESPACE % "blue", (True, 1)),
            (NAMESPACE % "red", left),
            (wide, (True, 1)),
        ):
            await cluster.apply(change)
            await until(lambda wanted=wanted: found() == wanted)


def slice_of(address):
    return EndpointSlice.model_validate(yaml.safe_load(SLICE) | {"endpoints": [{"addresses": [address]}]})
