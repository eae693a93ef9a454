"""A Pod that is created together with its Subnet gets the variables of services without a fixed offset."""

from __future__ import annotations

import asyncio
import base64
from contextlib import asynccontextmanager

import pytest

from juneau.control import manifest_reader
from juneau.control.api.cluster_settings import Installation
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.interface import Refused
from juneau.control.webhooks.review import Reviewer
from juneau.lab.control_plane import LabStore
from juneau.lab.kube.pod_service_emulation import LabAdmission
from juneau.model.addressing import InstalledService
from tests.manifests.manifest_text import pod, subnet, vpc

POD = manifest_reader.parse(pod("p", "a", spec="{containers: [{name: c, image: none}]}"))[0].resource
TOO_EARLY = "need the address of service tally, and Subnet a has none yet"


class Cluster:
    def __init__(self, value="{address}:7000"):
        self.installation = Installation([InstalledService("tally", pod_env={"TALLY": value})])
        self.admission = LabAdmission(self.installation)
        self.store = LabStore(self.admission, lambda: self.manager.settled(self.store.latest))
        self.manager = Manager(self.store, CONTROLLERS, self.installation)

    @asynccontextmanager
    async def with_new_subnet(self, **spec):
        await bootstrap(self.store, self.installation)
        running = asyncio.create_task(self.manager.run())
        await self.manager.settled(self.store.latest)
        network, part = (
            manifest_reader.parse(text)[0].resource for text in (vpc("blue"), subnet("a", "blue"))
        )
        await self.store.create(network)
        await self.store.create(part.model_copy(update={"spec": part.spec.model_copy(update=spec)}))
        try:
            yield self
        finally:
            running.cancel()

    async def review(self, timeout_s):
        review = {"apiVersion": "v1", "request": {"uid": "7", "object": POD.to_json()}}
        reviewer = Reviewer(self.manager.informer, self.admission)
        return (await reviewer.review(review, mutates=True, timeout_s=timeout_s))["response"]


async def test_in_a_lab_it_waits_for_the_address():
    async with Cluster().with_new_subnet() as cluster:
        created = await cluster.store.create(POD)
    assert [each.value for each in created.spec.containers[0].env] == ["10.80.0.4:7000"]


async def test_in_the_webhook_it_waits_for_the_address():
    async with Cluster().with_new_subnet() as cluster:
        assert b"10.80.0.4:7000" in base64.b64decode((await cluster.review(100))["patch"])


async def test_it_is_refused_while_the_subnet_gets_no_addresses():
    async with Cluster().with_new_subnet(route_table="missing") as cluster:
        with pytest.raises(Refused, match=TOO_EARLY):
            await cluster.store.create(POD)
        assert TOO_EARLY in (await cluster.review(0.1))["status"]["message"]


async def test_a_variable_without_the_address_needs_none():
    async with Cluster("tally.{domain}").with_new_subnet(route_table="missing") as cluster:
        created = await cluster.store.create(POD)
    assert [each.value for each in created.spec.containers[0].env] == ["tally.cluster.local"]
