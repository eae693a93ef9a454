"""What a node has applied, for `kubectl juneau audit`, which compares it with the API server's objects.

`audit` asks the nodes, and they do not report by themselves: a status with each node's versions would cause a
write by every node for every change. A node answers with the versions in its cache, and with what differs
between its view and a view that it builds anew. It compares its maps with the view by itself, every 30
seconds.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from juneau.base.time_slices import paced
from juneau.control.store.informer import Informer
from juneau.model.cluster import ClusterView
from juneau.node.features.registry import KINDS
from juneau.node.sync import view_builder


async def rows(informer: Informer, view: ClusterView, empty: ClusterView) -> AsyncIterator[dict[str, Any]]:
    """Yield the selectors of the watches, the version of each cached object, and the stale objects of `view`.

    An object is stale if it differs from the view of a daemon that starts now. That view is built in `empty`.
    """
    selectors = list(informer.selectors())
    for kind, selector in selectors:
        labels = None if selector.labels is None else sorted(selector.labels)
        yield {"watches": kind.__name__, "node": selector.node, "labels": labels}
    for kind in dict.fromkeys(kind for kind, _ in selectors):
        async for each in paced(informer.objects.all(kind)):
            yield {"has": each.key, "version": each.metadata.resource_version}
    await view_builder.fill(empty, informer.objects)
    for part in KINDS:
        applied = view.all(part.item)
        wanted = empty.all(part.item)
        async for name in paced(applied.keys() | wanted.keys()):
            one = applied.get(name)
            other = wanted.get(name)
            if one is not other and (one is None or other is None or not part.is_same(one, other)):
                name_and_namespace = [name] if isinstance(name, str) else name[::-1]
                yield {"differs": [part.resource.__name__, *name_and_namespace]}
