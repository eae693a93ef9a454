"""The work of the controllers grows with the number of objects, not faster.

A test cannot measure time and memory reliably. `python -m tests.control.test_scale 1000 10` prints them for
1000 Subnets, 10 in each Vpc.
"""

from __future__ import annotations

import asyncio
import cProfile
import sys
import time
from collections.abc import Iterator
from resource import RUSAGE_SELF, getrusage

import pytest

from juneau.base.python_gc_tuning import rare_collections
from juneau.control import manifest_reader
from juneau.control.api.resources import Resource, VpcEndpoint
from tests.control.cluster import Cluster, CountingStore
from tests.control.controller_manifests import POOL
from tests.manifests.manifest_text import backends, endpoint, subnet, vpc, with_ip


@pytest.mark.slow
@pytest.mark.parametrize("per_vpc", [1000, 10], ids=["one vpc", "many vpcs"])
def test_ten_times_the_objects_need_at_most_twelve_times_the_work(per_vpc: int):
    (few_calls, few_writes), (many_calls, many_writes) = (work(count, per_vpc) for count in (15, 150))
    assert many_writes <= 12 * few_writes
    assert many_calls <= 12 * few_calls


def work(count: int, per_vpc: int) -> tuple[int, int]:
    """Return how many functions were called, and how often the controllers wrote to the store."""
    resources, profile = subnets_and_endpoints(count, per_vpc), cProfile.Profile()
    witness = profile.runcall(asyncio.run, converge(resources))
    return sum(entry.callcount for entry in profile.getstats()), witness.writes


async def converge(resources: list[Resource]) -> CountingStore:
    """Create these objects, and return what the controllers did."""
    cluster = Cluster()
    witness = CountingStore(cluster.store)
    await cluster.start(witness)
    for resource in resources:
        await cluster.write(resource)
        await asyncio.sleep(0)
    await cluster.settled()
    assert all(found.status.is_true("Ready") for found in cluster.store.objects.all(VpcEndpoint))
    await cluster.stop()
    return witness


def subnets_and_endpoints(count: int, per_vpc: int) -> list[Resource]:
    """Return `count` Subnets and as many VpcEndpoints of one Service."""
    return [manifest.resource for text in _texts(count, per_vpc) for manifest in manifest_reader.parse(text)]


def _texts(count: int, per_vpc: int) -> Iterator[str]:
    yield from (with_ip("web"), backends("web"))
    for number in range(count):
        group, place = divmod(number, per_vpc)
        if place == 0:
            yield vpc(f"v{group}", POOL % "10.200.0.0/16")
        yield subnet(f"s{number}", f"v{group}", f"10.{place >> 8}.{place & 255}.0/24")
        yield endpoint(f"e{number}", f"v{group}")


if __name__ == "__main__":
    count, per_vpc = map(int, sys.argv[1:])
    resources = subnets_and_endpoints(count, per_vpc)
    before, started = getrusage(RUSAGE_SELF).ru_maxrss, time.process_time()
    with rare_collections():
        found = asyncio.run(converge(resources))
    seconds = time.process_time() - started
    added = (getrusage(RUSAGE_SELF).ru_maxrss - before) / 1024
    print(f"{count} Subnets, {per_vpc} in each Vpc: {seconds:.2f} s, {found.writes} writes, {added:.0f} MiB")
