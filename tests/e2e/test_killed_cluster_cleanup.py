"""Clusters neither disturb one another nor leave anything behind."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from e2e.cluster import cgroups
from e2e.cluster.client import Client
from tests.timing.waiting import wait_until_gone

pytestmark = pytest.mark.cluster


def test_a_second_cluster_is_removed_when_it_is_killed(cluster: Client) -> None:
    script = 'dirname "$(command -v kubectl)"; kubectl get nodes -o name; node2 hostname; exec sleep infinity'
    command = [sys.executable, "-m", "e2e.cluster", "sh", "-c", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        folder, *answers = (process.stdout.readline().strip() for _ in range(4))
        process.kill()
    assert answers == ["node/node1", "node/node2", "node2"]
    places, name = [*cgroups.hierarchies(), Path(folder).parents[1]], Path(folder).parent.name
    wait_until_gone(lambda: [path for place in places for path in place.glob(f"{name}*")])
    assert cluster.nodes[1].name in cluster.kubectl("get", "nodes", "-o=name")
