"""Two teams' packages on one cluster: each has its own library, variables, limits and metrics."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import pytest
from prometheus_client.parser import text_string_to_metric_families

from e2e.cluster.client import Client
from tests.e2e import greeting_service, images
from tests.e2e.doc_commands import follow
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, run
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]
PHASE = Phase.OWN_VALUES

_MODULE: Final = """
import json, os, resource, shutil, subprocess, sys
import database_client
from prometheus_client import Counter
from juneau.services import VirtualService

URL = os.environ["DATABASE_URL"]  # describers import this too
assert database_client.VERSION == "{version}"
CALLS = Counter("calls", "Connections.")

subprocess.run([sys.executable, "-c", "import database_client"], env=dict(), check=True)
try:
    open("/var/run/secrets/kubernetes.io/serviceaccount/token").close()
    TOKEN = "readable"
except OSError as error:
    TOKEN = error.strerror

class Service(VirtualService):
    name, tcp_ports = "{name}", (7000,)
    pod_env = dict(SEEN_BY_{name}="%s, %d MiB" % (TOKEN, resource.getrlimit(resource.RLIMIT_DATA)[0] >> 20))

    async def handle_tcp(self, reader, writer):
        CALLS.inc()
        memory, disk = resource.getrlimit(resource.RLIMIT_DATA)[0], shutil.disk_usage("/tmp").total
        writer.write(json.dumps([database_client.VERSION, URL, memory >> 27, round(disk / 2**27)]).encode())
"""
_RECORDS: Final = (
    "-n=juneau-system",
    "configmap/juneau-webhook-packages",
    "configmap/juneau-controller-packages",
)
_VERSIONS: Final = {"alpha": "4.6", "beta": "8.2"}
_VALUES: Final = {
    "serviceEnv": {"alpha": {"DATABASE_URL": "db://a/$(NODE)"}, "beta": {"DATABASE_URL": 'db://b/"x"'}},
    "serviceMemoryMiB": {"alpha": 256},
    "serviceTmpMiB": {"alpha": 256},
    "serviceMetrics": {"alpha": True, "beta": True},
}


def _install(site: Path, name: str, version: str) -> None:
    files = {
        "service.py": _MODULE.format(name=name, version=version),
        "database_client.py": f'VERSION = "{version}"',
        f"{name}-1.0.dist-info/METADATA": f"Name: {name}\nVersion: 1.0\n",
        f"{name}-1.0.dist-info/entry_points.txt": f"[juneau.services]\n{name} = service:Service\n",
    }
    if name == "beta":
        files["pydantic-1.10.dist-info/METADATA"] = "Name: pydantic\nVersion: 1.10\n"
    for path, text in files.items():
        (site / path).parent.mkdir(parents=True, exist_ok=True)
        (site / path).write_text(text)


@pytest.fixture(scope="module")
def packages(vpcs: Client, image: Path, tmp_path_factory: pytest.TempPathFactory) -> Client:
    work = tmp_path_factory.mktemp("packages")
    for name, version in _VERSIONS.items():
        _install(work / "layer/opt/juneau/services" / name, name, version)
    if not greeting_service.is_mounted(vpcs):
        image = greeting_service.on_top_of(image, tmp_path_factory.mktemp("greeting"))
    vpcs.load(images.pack("juneau:packages", work / "layer", *images.layers(image, work)))
    vpcs.kubectl("patch", *_RECORDS, '-p={"data": {"no-landlock.gone": "from before the upgrade"}}')
    follow(vpcs, "upgrade", image={"repository": "juneau", "tag": "packages"}, **_VALUES)
    return vpcs


def _ask(cluster: Client, name: str) -> list[object]:
    command = "curl", "-s", "--max-time", "10", f"telnet://{name}.juneau.cluster.local:7000"
    answer: list[object] = json.loads(wait_until(lambda: run(cluster, f"{BLUE}1", *command, check=False)))
    return answer


def test_each_answers_with_its_own_library_variables_and_limits(packages: Client) -> None:
    """The limits are in units of 128 MiB."""
    assert _ask(packages, "alpha") == ["4.6", "db://a/$(NODE)", 2, 2]
    assert _ask(packages, "beta") == ["8.2", 'db://b/"x"', 8, 8]


def test_the_control_plane_imports_each_without_its_token_and_with_its_limit(packages: Client) -> None:
    for config_map in json.loads(packages.kubectl("get", *_RECORDS, "-o=json"))["items"]:
        recorded = " ".join(config_map["data"].values())
        assert '"SEEN_BY_alpha":"Permission denied, 256 MiB"' in recorded
        assert '"SEEN_BY_beta":"Permission denied, 1024 MiB"' in recorded
        assert "from before the upgrade" in recorded  # Helm keeps the data


def test_each_has_its_own_series_of_one_metric(packages: Client) -> None:
    node = packages.nodes[0]
    path = '-o=jsonpath={.status.addresses[?(@.type=="InternalIP")].address}'
    url = f"http://{packages.kubectl('get', 'node', node.name, path).split()[0]}:9477/metrics"

    def calls() -> dict[str, float]:
        text = node.run("curl", "-s", "--max-time", "60", url, check=False).stdout
        samples = (each for family in text_string_to_metric_families(text) for each in family.samples)
        return {each.labels["package"]: each.value for each in samples if each.name == "calls_total"}

    wait_until(lambda: calls().keys() == _VERSIONS.keys())
    before = calls()
    for name in ("alpha", "beta", "beta"):
        _ask(packages, name)
    wait_until(lambda: calls() == {"alpha": before["alpha"] + 1, "beta": before["beta"] + 2})


def test_a_condition_names_both_versions_of_a_library_that_juneau_has_too(packages: Client) -> None:
    path = r'-o=jsonpath={.items[0].status.conditions[?(@.type=="package.juneau.loutres.me/beta")].message}'
    daemons = "get", "pods", "-n=juneau-system", "-l=app=juneau-node", path
    wait_until(lambda: "replaces the package's 1.10) runs" in packages.kubectl(*daemons))
    assert "version 1.0 (juneau's pydantic 2." in packages.kubectl(*daemons)
