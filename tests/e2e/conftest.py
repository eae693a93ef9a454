"""Two nodes of Kubernetes, started once for all tests: `cluster`, and `juneau` with juneau installed."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from e2e.cluster.cilium import CiliumCluster
from e2e.cluster.client import LOGS, Client, made_by
from e2e.cluster.cluster import Cluster
from e2e.kind.cluster import KindCluster
from tests.docs.doc_blocks import block
from tests.e2e import (
    earlier_release,
    greeting_service,
    images,
    node_state,
    phases,
    shards,
    shop_example,
    tenants,
)
from tests.e2e.deleted_pods import wait_for_deleted_pods
from tests.e2e.doc_commands import VALUES_OF_PHASE, follow
from tests.e2e.packages import Packages

_PROJECT: Final = Path(__file__).parents[2]
_LOGS: Final = LOGS / os.environ.get("PYTEST_XDIST_WORKER", "")
"""Each worker has its own cluster."""


def pytest_itemcollected(item: pytest.Item) -> None:
    shards.assign(item)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Sort this folder's tests by phase. Other tests keep their places."""
    folder = Path(__file__).parent
    places = [index for index, item in enumerate(items) if item.path.parent == folder]
    by_phase = sorted((items[index] for index in places), key=phases.phase_of)
    for index, item in zip(places, by_phase, strict=True):
        items[index] = item


def pytest_runtest_setup(item: pytest.Item) -> None:
    VALUES_OF_PHASE["tenancy"] = {} if phases.phase_of(item).is_strict else {"strict": False}
    if item.get_closest_marker("conformance") and not (made_by("e2e/binaries") / "ginkgo").exists():
        pytest.fail("it needs Kubernetes from source (set JUNEAU_KUBERNETES=newest)", pytrace=False)


def pytest_exception_interact(
    node: pytest.Item | pytest.Collector, report: pytest.TestReport | pytest.CollectReport
) -> None:
    """Show each error at once. At the first, keep the logs before fixtures delete their Pods."""
    # pytest shows them only at the end of the run, which may be half an hour away.
    errors = (line for line in report.longreprtext.splitlines() if line.startswith("E "))
    print("", *errors, sep="\n", file=sys.stderr, flush=True)

    fixtures = getattr(node, "funcargs", None) or {}
    if node.session.testsfailed == 1 and "cluster" in fixtures:
        with suppress(FileNotFoundError):  # An error in this hook would end the whole run.
            fixtures["cluster"].keep_logs(_LOGS / "first-failure")


def _chosen_cluster() -> Cluster | KindCluster:
    if os.environ.get("JUNEAU_KIND") == "1":
        return KindCluster()
    if os.environ.get("JUNEAU_CILIUM") == "1":
        return CiliumCluster(block("docs/operate/install.md", "values of Cilium", "yaml"))
    return Cluster()


@pytest.fixture(scope="session")
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster | KindCluster]:
    began = time.monotonic()
    with _chosen_cluster() as running:
        _say(request, f"cluster up in {time.monotonic() - began:.0f} s")
        yield running
        if request.session.testsfailed:
            running.keep_logs(_LOGS / "end")
            _say(request, f"logs of the cluster: {_LOGS}")
        began = time.monotonic()
    _say(request, f"cluster down in {time.monotonic() - began:.0f} s")


@pytest.fixture(scope="session")
def image(cluster: Client) -> Path:
    """The archive of juneau's image, which all nodes have imported."""
    made = _PROJECT / subprocess.check_output([_PROJECT / "scripts" / "image"], text=True).strip()
    cluster.load(made)
    return made


@pytest.fixture(scope="session")
def earlier_image(
    request: pytest.FixtureRequest, cluster: Client, image: Path, tmp_path_factory: pytest.TempPathFactory
) -> Path:
    """The archive of the latest release, which all nodes have imported as `juneau:earlier`."""
    work = tmp_path_factory.mktemp("earlier")
    commit = earlier_release.check_out(work / "source")
    _say(request, f"the earlier release is {commit}")

    top = earlier_release.top_layer(work / "source", work / "layer")
    below = images.layers(image, work)[:-1]
    made = images.pack("juneau:earlier", top, *below)
    cluster.load(made)
    return made


@pytest.fixture(scope="session")
def untouched(cluster: Client) -> set[str]:
    """The state of the nodes before juneau is installed."""
    return node_state.read(cluster)


@pytest.fixture(scope="session")
def packages(cluster: Client, tmp_path_factory: pytest.TempPathFactory) -> Packages:
    return Packages(cluster, tmp_path_factory.mktemp("packages"))


@pytest.fixture(scope="session")
def juneau(
    request: pytest.FixtureRequest, cluster: Client, image: Path, untouched: set[str], packages: Packages
) -> Client:
    """Install juneau as docs/operate/install.md says, and deploy a package of services."""
    subprocess.run([_PROJECT / "scripts" / "helm", "version"], check=True)  # the cluster cannot download it
    began = time.monotonic()
    follow(cluster, "install")
    _say(request, f"juneau installed in {time.monotonic() - began:.0f} s")
    packages.deploy("greeting", packages.build("greeting:1", greeting_service.FILES, "aiohttp"), "--state")
    return cluster


@pytest.fixture(scope="session")
def shop_image(cluster: Client, tmp_path_factory: pytest.TempPathFactory) -> None:
    """All nodes have imported the image of examples/shop."""
    cluster.load(shop_example.image(tmp_path_factory.mktemp("shop")))


@pytest.fixture(scope="module", autouse=True)
def strict_tenancy(request: pytest.FixtureRequest) -> None:
    """Turn `tenancy.strict` on or off, if the file uses `juneau` and its phase needs the other setting."""
    items = [item for item in request.session.items if item.path == request.path]
    if not any("juneau" in item.fixturenames for item in items):
        return

    juneau = request.getfixturevalue("juneau")
    phase = phases.phase_of(items[0])
    is_strict = bool(
        juneau.kubectl("get", "configmap/juneau-tenancy", "-n=juneau-system", "--ignore-not-found")
    )
    if phase is phases.Phase.REMOVAL:  # it works with either setting
        return
    if is_strict != phase.is_strict:
        follow(juneau, "upgrade")
    elif phase is not phases.Phase.STRICT_TENANCY:
        return

    wait_for_deleted_pods(juneau, "-n=juneau-system")  # Helm returns while old daemons still drain


@pytest.fixture(scope="module")
def vpcs(request: pytest.FixtureRequest, juneau: Client) -> Iterator[Client]:
    """The VPCs and Pods of tenants.py. phases.py says which files share them."""
    if tenants.exist(juneau):
        tenants.reset(juneau)
    else:
        tenants.create(juneau)
    failures_before = request.session.testsfailed

    yield juneau

    may_be_damaged = request.session.testsfailed > failures_before
    items = shards.items_on_the_cluster_of(request.path, request.session.items)
    if may_be_damaged or not phases.is_vpcs_needed_after(request.path, items):
        tenants.delete(juneau)


def _say(request: pytest.FixtureRequest, text: str) -> None:
    """Print a line between those of the tests."""
    capture = request.config.pluginmanager.getplugin("capturemanager")
    with capture.global_and_fixture_disabled():
        print(f"\n{text}", file=sys.stderr, flush=True)  # xdist discards a worker's stdout


@pytest.fixture
def say(request: pytest.FixtureRequest) -> Callable[[str], None]:
    """Print a figure between the lines of the tests."""
    return partial(_say, request)


@pytest.fixture
def namespace(cluster: Client) -> Iterator[str]:
    """A new namespace. It is deleted after the test, with all that it has."""
    name = f"test-{time.monotonic_ns()}"
    cluster.make_namespace(name)
    yield name
    cluster.kubectl("delete", "namespace", name, "--wait=false")
