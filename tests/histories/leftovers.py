"""What must be the same before a history and after all its objects are deleted."""

from collections import Counter
from contextlib import closing

from juneau.control.api import resources as res
from juneau.packetplane.bpf import abi
from juneau.packetplane.bpf.maps import BpfMap

_NODES = "one", "two"
"""The third may run the previous release, whose maps differ."""


def inventory(cluster):
    """Count objects, and the map entries that daemons write. Flows and grants expire only after minutes."""
    found = cluster.call(_count_objects(cluster.store))
    for node in _NODES:
        for spec in abi.RECONCILED:
            with closing(BpfMap.open(cluster.plane(node).pin_path, spec, read_only=True)) as opened:
                found[f"{spec.name} on {node}"] = sum(1 for _ in opened.keys())  # noqa: SIM118 - no dict
    return found


async def _count_objects(store):
    found = Counter()
    for kind in set(res.ALL) - {res.Namespace}:
        for each in store.objects.all(kind):
            # A caller range is not reused, so its lease outlives its Vpc.
            if not (each.kind.startswith("Allocation") and "caller" in each.name):
                found[str(each.key)] += 1
    return found
