"""`Cluster` on a real API server. Controllers and webhooks run in the test, with their own rights."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    ALL,
    BY_KIND,
    Container,
    Key,
    Namespace,
    NetworkPolicy,
    Node,
    Pod,
    Resource,
    Service,
    Vpc,
    is_namespaced,
)
from juneau.control.store import cached_objects, paths
from juneau.control.store.api_requests import MERGE
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection
from juneau.control.store.informer import Informer
from juneau.control.store.interface import AlreadyExists, NotFound, StoreError
from juneau.control.webhooks.certificate_rotation import CertificateRotation
from juneau.control.webhooks.server import KINDS, serving
from juneau.model.addressing import InstalledService
from tests.control.cluster import SERVICES, Cluster, parse
from tests.control.installed import Installed
from tests.timing.waiting import until

_TIMEOUT_S: Final = 180.0
_PAUSE_S: Final = 0.05
_DRY: Final = {"dryRun": "All"}
_CLEANED_KINDS: Final = [kind for kind in ALL if kind is not Namespace]
_SERVER: Final = Key("Service", "kubernetes", "default")
"""The API server makes it."""


class KubernetesCluster(Cluster):
    """Use it with `async with`. It begins and ends without objects."""

    def __init__(
        self,
        installed: Installed,
        controller: Path | None = None,
        services: Iterable[InstalledService] = SERVICES,
        **settings: Any,
    ) -> None:
        """`controller`: the kubeconfig of the controllers."""
        super().__init__(services, **settings)
        self._installed = installed
        self._objects = Objects()
        self._connection = ClusterConnection(installed.plane.admin)
        self.store = ApiStore(self._connection)
        self.controllers = ApiStore(
            ClusterConnection(controller or installed.controller), trim_pod=cached_objects.for_controller
        )

    @property
    def objects(self) -> Objects:
        return self._objects

    async def __aenter__(self) -> KubernetesCluster:
        self._open = AsyncExitStack()
        await self._open.enter_async_context(self.store)
        await self._open.enter_async_context(self.controllers)
        connection = ClusterConnection(self._installed.webhook)
        store = await self._open.enter_async_context(
            ApiStore(connection, trim_pod=cached_objects.for_webhook)
        )
        rotation = CertificateRotation(connection, "juneau-system", ["127.0.0.1"])
        await rotation.start()
        informer = Informer(store, KINDS, lambda old, new: None)
        self._webhook_informer = informer
        running = asyncio.create_task(informer.run())
        self._open.callback(running.cancel)
        address = "127.0.0.1", self._installed.webhook_port
        await self._open.enter_async_context(
            serving(informer, self.admit, address, rotation, connection=connection)
        )
        await informer.wait_synced()
        await until(self._is_asked)
        await self.clean()
        return self

    async def _is_asked(self) -> bool:
        """The API server trusts a new certificate of the webhooks a moment after it was stored."""
        trial = Vpc.model_validate({"metadata": {"name": "trial"}}).to_json()
        with suppress(StoreError):
            return bool(await self._connection.request("POST", paths.collection(Vpc), trial, query=_DRY))
        return False

    async def __aexit__(self, *_: object) -> None:
        await self.clean()
        await self._open.aclose()
        await asyncio.sleep(0.1)  # aiohttp does not wait until TLS connections have closed

    async def write(self, *given: str | Resource) -> None:
        for each in given:
            for resource in parse(each):
                await super().write(complete(resource))
                if isinstance(resource, Namespace):
                    await self._give_account(resource.name)

    async def _give_account(self, namespace: str) -> None:
        """Pods are refused until Kubernetes' controller has made it, which may take seconds."""
        with suppress(AlreadyExists):
            path = f"/api/v1/namespaces/{namespace}/serviceaccounts"
            await self._connection.request("POST", path, {"metadata": {"name": "default"}})

    async def settled(self) -> None:
        """Wait until the controllers have nothing left to do, and Kubernetes' own have collected garbage."""
        end, pause = asyncio.get_running_loop().time() + _TIMEOUT_S, _PAUSE_S
        leaving: set[tuple[Key, str]] = set()
        while True:
            # Listing all kinds is costly, and proves nothing while the controllers are still working.
            await until(lambda: self.manager.is_idle, _TIMEOUT_S)

            before, known = leaving, self._known()
            listings = await asyncio.gather(*(self.store.list(kind) for kind in ALL))
            found = [resource for listing in listings for resource in listing.items]
            differ = {_version(r) for r in found if not isinstance(r, NetworkPolicy)} ^ self._known()
            garbage = [str(resource) for resource in _garbage(found)]
            # An object keeps its version when it loses its last finalizer, so it may be gone since the list.
            leaving = {_version(resource) for resource in found if resource.is_deleted}
            # If the controllers did something since, the list may be older than that.
            is_idle = self.manager.is_idle and known == self._known()
            if not differ and not garbage and is_idle and leaving <= before:
                break
            state = f"idle {is_idle}, not seen {differ}, garbage {garbage}"
            assert asyncio.get_running_loop().time() < end, f"not settled: {state}"
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, 1)  # each look costs CPU time that the controllers need
        self._objects = Objects()
        for resource in found:
            self._objects.put(resource)

    def _known(self) -> set[tuple[Key, str]]:
        """What the controllers know."""
        return {_version(found) for kind in ALL for found in self.manager.informer.objects.all(kind)}

    async def clean(self) -> None:
        """Remove everything that tests have made."""
        self.admits, self.forbidden = False, None
        while found := await self._left():
            for kind, namespace in {(type(resource), resource.namespace) for resource in found}:
                if kind not in (Node, Service):
                    path = paths.collection(kind, namespace)
                    await self._connection.request("DELETE", path, {"gracePeriodSeconds": 0})
            for resource in found:
                with suppress(NotFound):
                    path = paths.item(type(resource), resource.name, resource.namespace)
                    if isinstance(resource, Node | Service):
                        await self._connection.request("DELETE", path)
                    if resource.metadata.finalizers:
                        nothing: dict[str, Any] = {"metadata": {"finalizers": None}}
                        await self._connection.request("PATCH", path, nothing, content_type=MERGE)
        await self._unlabel_namespaces()

        # The webhooks must not judge the next change by objects that are gone.
        await until(lambda: not self._left_in_webhooks())
        self.admits = True

    def _left_in_webhooks(self) -> list[Resource]:
        cached = self._webhook_informer.objects
        return _made_by_tests(resource for kind in _CLEANED_KINDS for resource in cached.all(kind))

    async def _unlabel_namespaces(self) -> None:
        """They stay, but must not put the objects of a later test into a Subnet."""
        for namespace in (await self.store.list(Namespace)).items:
            ours = [key for key in namespace.metadata.labels if key.startswith("juneau.loutres.me/")]
            if ours and namespace.name != "juneau-system":
                with suppress(NotFound):
                    path = paths.item(Namespace, namespace.name, "")
                    without = {"metadata": {"labels": dict.fromkeys(ours)}}
                    await self._connection.request("PATCH", path, without, content_type=MERGE)

    async def _left(self) -> list[Resource]:
        listings = await asyncio.gather(*(self.store.list(kind) for kind in _CLEANED_KINDS))
        return _made_by_tests(resource for listing in listings for resource in listing.items)


def _made_by_tests(resources: Iterable[Resource]) -> list[Resource]:
    return [
        resource
        for resource in resources
        if resource.key != _SERVER and resource.namespace != "juneau-system"
    ]


def _version(resource: Resource) -> tuple[Key, str]:
    return resource.key, resource.metadata.resource_version


def _garbage(found: list[Any]) -> Iterator[Resource]:
    """Yield what Kubernetes will delete soon."""
    uids = {resource.metadata.uid for resource in found}
    for resource in found:
        owners = [owner for owner in resource.metadata.owner_references if owner.kind in BY_KIND]
        if not resource.namespaced and any(is_namespaced(owner.kind) for owner in owners):
            continue
        if owners and not any(owner.uid in uids for owner in owners):
            yield resource


def complete(resource: Resource) -> Resource:
    """Add what an API server requires, but the embedded store does not."""
    if isinstance(resource, Pod) and not resource.spec.containers:
        containers = {"containers": [Container(name="main", image="none")]}
        return resource.model_copy(update={"spec": resource.spec.model_copy(update=containers)})
    return resource
