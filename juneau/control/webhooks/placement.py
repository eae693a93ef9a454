"""With strict tenancy, refuses to bind a Pod of a Subnet to a node without juneau (decision 0098)."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Mapping
from typing import Any, Final

from juneau.control.api.admission import Refusal
from juneau.control.api.graph import node_proofs
from juneau.control.api.mutation import node_placement
from juneau.control.api.resources import Key, Node, Pod
from juneau.control.store.api_requests import Connection
from juneau.control.store.informer import Informer
from juneau.control.store.interface import StoreError
from juneau.control.webhooks.certificate_rotation import TENANCY_CONFIGURATION

log = logging.getLogger(__name__)

_NAME: Final = re.compile(r"[a-z0-9][-a-z0-9.]*")
"""The form of a name that is looked up. It becomes part of a URL, and reviews are not authenticated."""


def is_binding(request: Mapping[str, Any]) -> bool:
    return bool((request["object"] or {}).get("kind") == "Binding")


class Placement:
    def __init__(self, informer: Informer, connection: Connection | None) -> None:
        self._informer = informer
        self._connection = connection
        self._has_warned = False

    async def review_binding(self, request: Mapping[str, Any]) -> Refusal | None:
        """Return why the request's Binding is refused, or None. Raise StoreError if that cannot be told."""
        binding = request["object"]
        pod = await self._pod_of(binding, request.get("namespace", ""))
        if pod is not None and pod.is_in_cluster_network:
            return None

        name = binding.get("target", {}).get("name", "")
        if not _NAME.fullmatch(name):
            return Refusal(f"target.name: {name!r} is not the name of a node")

        node = await self.current_node(name)
        if node is not None and node_proofs.has_juneau(self._informer.objects, node):
            return None
        cause = f"juneau has not started on node {name}, so the Pod could start in the cluster network"
        return Refusal(cause, "the scheduler tries again; if juneau cannot start there, cordon the node")

    async def current_node(self, name: str) -> Node | None:
        """Read a Node into the cache, which may still have the proof of an earlier Node of that name."""
        await self._informer.refresh(Key("Node", name))
        return self._informer.objects.get(Node, name)

    async def with_fallback(self, pod: Pod, deadline: float) -> Pod:
        """Return a new Pod of a Subnet, with the Pod affinity of 0.6.0 if parts of that release are in force.

        Its policy refuses a Pod without that affinity, and its webhook blames other webhooks for the lack.
        """
        if node_proofs.has_earlier_webhook(self._informer.objects) or not await self._is_installed(deadline):
            return pod.model_copy(update={"spec": node_placement.with_earlier_affinity(pod.spec)})
        return pod

    async def _pod_of(self, binding: Mapping[str, Any], namespace: str) -> Pod | None:
        metadata = binding.get("metadata", {})
        name = metadata.get("name", "")
        if not _NAME.fullmatch(name) or not _NAME.fullmatch(namespace):
            return None

        cached = self._informer.objects.get(Pod, name, namespace)
        if cached is None or cached.metadata.uid != metadata.get("uid"):
            await self._informer.refresh(Key("Pod", name, namespace))
        return self._informer.objects.get(Pod, name, namespace)

    async def _is_installed(self, deadline: float) -> bool:
        """Return whether the API server is known to send us Bindings.

        The answer is not cached. A rollback takes away the permission for this request just before it brings
        back the earlier policy, because Helm writes roles first.
        """
        if self._connection is None:
            return True

        try:
            async with asyncio.timeout_at(deadline):
                await self._connection.request("GET", TENANCY_CONFIGURATION)
        except (StoreError, TimeoutError) as error:
            if not self._has_warned:
                cause = str(error) or "the API server does not answer"
                log.warning("new Pods trust the labels of Nodes: %s (apply strict-tenancy.yaml)", cause)
            self._has_warned = True
            return False

        self._has_warned = False
        return True
