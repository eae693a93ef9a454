"""However few objects a node watches, its view has all addresses that the HTTP proxy blocks."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Any, cast

from juneau.control import manifest_reader
from juneau.control.api import resources as res
from juneau.control.api.admission import Admission
from juneau.control.api.cluster_settings import Installation
from juneau.control.apply import apply
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap
from juneau.control.controllers.manager import Manager
from juneau.control.store.embedded import EmbeddedStore
from juneau.model.virtual_service_settings import read
from juneau.node.node import Node
from juneau.node.sync.reconciler import NodeReconciler
from juneau.services.built_in.proxy.errors import Failure, Reason
from juneau.services.built_in.proxy.policy import check_address
from juneau.services.built_in.proxy.settings import ProxySettings
from tests.manifests.manifest_text import service, subnet, vpc
from tests.node.recording_plane import RecordingPlane
from tests.timing.waiting import until

OBJECTS = (
    vpc("unused", "{endpointPool: {cidrs: [10.71.0.0/28]}}"),
    subnet("unused", "unused", "10.70.0.0/24"),
    service("kubernetes", "{clusterIP: 10.96.0.1, ports: [{port: 443}]}"),
    """
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: kubernetes, labels: {kubernetes.io/service-name: kubernetes}}
endpoints: [{addresses: [192.0.2.100]}]
""",
)
OTHER_NODE = {"InternalIP": "192.0.2.2", "ExternalIP": "203.0.113.2", "Hostname": "other"}
EXPECTED = {
    **dict.fromkeys(("10.96.0.1", "192.0.2.100"), Reason.API),
    **dict.fromkeys(("192.0.2.2", "203.0.113.2"), Reason.NODE),
    **dict.fromkeys(("10.70.0.9", "10.71.0.9", "10.244.9.9", "10.96.9.9"), Reason.TENANT),
    "192.0.2.3": None,
}


async def test_a_node_without_pods_has_all_addresses_that_the_proxy_blocks() -> None:
    installation, settings = Installation(), read(ProxySettings, {"allow": ["0.0.0.0/0"]})
    store, node = EmbeddedStore(Admission(installation)), Node(cast(Any, RecordingPlane()))
    await bootstrap(store, installation)

    def reason(address: str) -> Reason | None:
        try:
            check_address(settings, node.view, IPv4Address(address), 443)
        except Failure as failure:
            return failure.reason
        return None

    assert reason("192.0.2.3") is Reason.NOT_READY
    parts = Manager(store, CONTROLLERS, installation), NodeReconciler(store, node, "here", only_used=True)
    tasks = [asyncio.create_task(part.run()) for part in parts]
    try:
        for manifest in manifest_reader.parse("---\n".join(OBJECTS)):
            await apply(store, manifest.resource)
        other = await store.create(res.Node(metadata=res.ObjectMeta(name="other")))
        addresses = [res.NodeAddress(type=kind, address=address) for kind, address in OTHER_NODE.items()]
        await store.update_status(other.model_copy(update={"status": res.NodeStatus(addresses=addresses)}))
        with suppress(TimeoutError):
            await until(lambda: all(reason(address) is why for address, why in EXPECTED.items()))
        assert {address: reason(address) for address in EXPECTED} == EXPECTED
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await node.close()
