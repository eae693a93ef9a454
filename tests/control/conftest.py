"""The fixture `cluster`: a store with its controllers. After each test, `juneau audit` must find nothing.

`make test` uses the embedded store, `make e2e-api` the API server of Kubernetes.
"""

from __future__ import annotations

import logging
import os
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from juneau.control.ipam_audit import audit
from tests.control.cluster import Cluster
from tests.ports import reserved_port

if TYPE_CHECKING:
    from tests.control.installed import Installed


@pytest.fixture(params=["embedded", pytest.param("kubernetes", marks=pytest.mark.api)])
async def cluster(request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture) -> AsyncIterator[Cluster]:
    if request.param == "embedded":
        running = Cluster()
        yield await _started(running)
        await _check(running, caplog)
        return
    from tests.control.kubernetes_cluster import KubernetesCluster

    async with KubernetesCluster(request.getfixturevalue("installed")) as running:
        yield await _started(running)
        await _check(running, caplog)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """For `make e2e-api-sample`: of each file, take the first test, the ninth, and so on."""
    if not os.environ.get("JUNEAU_API_SAMPLE"):
        return
    cases = defaultdict(list)
    for item in items:
        if item.get_closest_marker("api"):
            cases[item.path].append(item)
    left_out = {item for each in cases.values() for number, item in enumerate(each) if number % 8}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


async def _started(cluster: Cluster) -> Cluster:
    await cluster.start()
    return cluster


async def _check(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    await cluster.settled()
    assert await cluster.stop() is None
    assert not audit(cluster.objects)
    assert not [r.getMessage() for r in caplog.records if r.levelno >= logging.ERROR]


@pytest.fixture(scope="session")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installed]:
    """juneau on a control plane of Kubernetes."""
    from e2e.control_plane import ControlPlane
    from tests.control.installed import Installed

    plane = ControlPlane(tmp_path_factory.mktemp("plane"), Path(os.environ["KUBEBUILDER_ASSETS"]))
    try:
        plane.start()
        with reserved_port() as port:  # between two tests, no webhook listens
            yield Installed(plane, port)
    finally:
        plane.stop()
