"""Print how many bytes the five objects of a Pod take in the caches of the controller and of the webhook.

Run it as a script, with a kubeconfig and one of these two roles.
"""

from __future__ import annotations

import asyncio
import gc
import json
import sys
import tracemalloc
from pathlib import Path
from typing import Final

from juneau.control.api import resources as res
from juneau.control.api.graph.object_index import Objects
from juneau.control.store import cached_objects
from juneau.control.store.client import ApiStore
from juneau.control.store.cluster_connection import ClusterConnection

_KINDS: Final[tuple[type[res.Resource], ...]] = (
    res.Pod,
    res.NetworkInterface,
    res.NetworkEndpoint,
    res.AllocationClaim,
    res.AllocationLease,
)


async def _bytes_per_pod(kubeconfig: Path, role: str) -> float:
    """Count the objects with their indexes, and with the parts that they share."""
    trim_pod = cached_objects.for_controller if role == "controller" else cached_objects.for_webhook
    async with ApiStore(ClusterConnection(kubeconfig), lean=True, trim_pod=trim_pod) as store:
        await store.list(res.Subnet)  # the connection must not count
        tracemalloc.start()
        objects = Objects()
        for kind in _KINDS:
            for each in (await store.list(kind)).items:
                objects.put(each)
        await store.list(res.Subnet)  # the connection keeps its last response
        gc.collect()
        size, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return size / objects.count(res.Pod)


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_bytes_per_pod(Path(sys.argv[1]), sys.argv[2]))))
