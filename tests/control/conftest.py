"""The fixture `cluster`: a store with its controllers. After each test, `juneau audit` must find nothing.

`make test` uses the embedded store, `make e2e-api` the API server of Kubernetes.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from juneau.control.ipam_audit import audit
from tests.control import api_sample
from tests.control.cluster import Cluster
from tests.stand_ins.ports import reserved_port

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


@pytest.hookimpl(tryfirst=True)  # before `-m api` removes the cases of the embedded store
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not os.environ.get("JUNEAU_API_SAMPLE"):
        return

    left_out = api_sample.left_out(items)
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
        plane.start(with_controllers=False)
        with reserved_port() as port:  # between two tests, no webhook listens
            yield Installed(plane, port)
    finally:
        plane.stop()
