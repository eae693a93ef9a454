"""The simulator of docs/reference/scale.md, with a small cluster."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from bench.scale import cluster_objects, load

pytestmark = pytest.mark.api


async def test_a_pod_start_reaches_only_the_nodes_of_its_vpc():
    found = await load.measure(Path(os.environ["KUBEBUILDER_ASSETS"]), 2 * cluster_objects.BLOCK, full=1)
    # Its node: the Pod 3 times, the NetworkEndpoint twice. Its block: the interface twice, the slice once.
    # Beyond that, nodes get only the updates of Subnets that the cluster's budget allows.
    assert found["pod.all.events"] - found["pod.all.subnets"] == 5 + 3 * cluster_objects.BLOCK
    assert found["pod.all.subnets"] > 0, "light nodes have all watches of a real one"
    assert found["report.all.bytes"] / found["report.all.events"] > 8_000, "a Node has a realistic size"
    assert found["report.all.events"] == 2 * cluster_objects.BLOCK
    assert found["compare.node.calls"] == 0, "a resync reads only the informer cache"
