"""The check that stops an upgrade before workloads lose their network or their services. It only reads."""

from __future__ import annotations

from juneau.control import upgrade_losses, upgrade_packages
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.manifest_errors import printable
from juneau.control.api.resources import ServicePackage
from juneau.control.store import paths
from juneau.control.store.api_requests import Connection
from juneau.control.store.client import ApiStore
from juneau.control.store.interface import NotFound, UnknownPath
from juneau.model.tenant_trust import Tenancy


async def check(connection: Connection, namespace: str, wanted: Tenancy, built_in: Installation) -> str:
    """Return what an upgrade to the tenancy `wanted` would break and how to prevent that, or "" if nothing.
    `built_in` has this release's own services. Raise StoreError if the cluster's objects cannot be read.
    """
    objects = Objects()
    async with ApiStore(connection, lean=True) as store:
        path = f"{paths.version('apps/v1')}/namespaces/{namespace}/deployments/juneau-controller"
        try:
            controller = await connection.request("GET", path)
        except NotFound:  # Argo CD runs the hooks of an upgrade before the first installation too
            return ""
        # Under strict tenancy, only the operator can take a server off the list, and that is a revocation.
        becomes_strict = wanted.strict and not upgrade_losses.is_strict(controller)
        for kind in {*upgrade_packages.KINDS, *(upgrade_losses.KINDS if becomes_strict else ())}:
            try:
                for resource in (await store.list(kind)).items:
                    objects.put(resource)
            except (NotFound, UnknownPath):
                if kind is not ServicePackage:  # 0.13.0 lacks its CRD
                    raise

    if problems := upgrade_packages.find_problems(objects, built_in):
        lines = "These services would stop:", *(f"  {printable(each)}" for each in problems)
        return "\n".join((*lines, "", upgrade_packages.STEPS))
    if not becomes_strict:
        return ""
    services = built_in.with_packages(objects.all(ServicePackage)).services
    losses = upgrade_losses.find_losses(objects, wanted, services)
    return upgrade_losses.describe(objects, losses, wanted) if any(losses) else ""
