"""The check that stops an upgrade before running workloads lose their network. It only reads."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from juneau.control import upgrade_losses
from juneau.control.api.graph.object_index import Objects
from juneau.control.store import paths
from juneau.control.store.api_requests import Connection
from juneau.control.store.client import ApiStore
from juneau.control.store.interface import NotFound
from juneau.model.addressing import InstalledService
from juneau.model.settings_questions import collect_questions
from juneau.model.tenant_trust import Tenancy

_POLL_S: Final = 0.5


async def check(
    connection: Connection, namespace: str, wanted: Tenancy, services: Sequence[InstalledService]
) -> str:
    """Return what an upgrade to the tenancy `wanted` would break and how to prevent that, or "" if nothing.
    Raise StoreError if the cluster's objects cannot be read.
    """
    objects = Objects()
    async with ApiStore(connection, lean=True) as store:
        path = f"{paths.version('apps/v1')}/namespaces/{namespace}/deployments/juneau-controller"
        try:
            controller = await connection.request("GET", path)
        except NotFound:  # Argo CD runs the hooks of an upgrade before the first installation too
            return ""
        # Under strict tenancy, only the operator can take a server off the list, and that is a revocation.
        if upgrade_losses.is_strict(controller) or not wanted.strict:
            return ""
        for kind in upgrade_losses.KINDS:
            for resource in (await store.list(kind)).items:
                objects.put(resource)

    # Third-party packages read their settings in other processes, so repeat until all have answered.
    while True:
        with collect_questions() as questions:
            losses = upgrade_losses.find_losses(objects, wanted, services)
        if not any(question.is_open for question in questions):
            return upgrade_losses.describe(objects, losses, wanted) if any(losses) else ""
        await asyncio.sleep(_POLL_S)
