"""Two teams' packages on one cluster: what each has for itself, and what its worker may reach."""

import json

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.e2e import faults
from tests.e2e.objects import pod
from tests.e2e.packages import pods_of
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, GREEN, NAMESPACE, address, run, wait_ready
from tests.stand_ins.installed_package import distribution
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]
PHASE = Phase.OWN_VALUES

MODULE = """
import json, os, resource
import database_client, pydantic
from prometheus_client import Counter
from juneau.services import ServiceSettings, VirtualService

URL = os.environ["DATABASE_URL"]
CALLS = Counter("calls", "Connections.")

class Settings(ServiceSettings):
    size: int = 2

    @pydantic.field_validator("size")
    @classmethod
    def is_even(cls, size):
        assert size % 2 == 0, "it must be even"
        return size

class Service(VirtualService):
    name, tcp_ports, settings_class = "{name}", (7000,), Settings

    async def handle_tcp(self, reader, writer):
        CALLS.inc()
        memory = resource.getrlimit(resource.RLIMIT_DATA)[0]
        writer.write(json.dumps([database_client.VERSION, URL, memory >> 27]).encode())
"""
VERSIONS = {"alpha": "4.6", "beta": "8.2"}
URLS = {"alpha": "db://a/$(HOME)", "beta": 'db://b/"x"'}
IDENTITY, METADATA = "169.254.170.23", "169.254.169.254"
CONNECT = """
import socket, sys
for target in sys.argv[1:]:
    host, port = target.split(":")
    try:
        socket.create_connection((host, int(port)), 3)
        print(target)
    except OSError:
        pass
"""


@pytest.fixture(scope="module")
def teams(vpcs, packages):
    def limit_memory(pod_spec):
        pod_spec["containers"][0]["resources"]["limits"]["memory"] = "320Mi"

    for name, version in VERSIONS.items():
        files = {"service.py": MODULE.format(name=name), "database_client.py": f'VERSION = "{version}"'}
        image = packages.build(f"{name}:1", files | distribution(name, "1.0", **{name: "service:Service"}))
        options = "--metrics", f"--env=DATABASE_URL={URLS[name]}"
        if name == "alpha":
            packages.deploy(name, image, *options, change=limit_memory)
        else:
            packages.deploy(name, image, *options, f"--identity-service={IDENTITY}:80")
    yield vpcs
    for name in VERSIONS:
        packages.remove(name)


def call(cluster, name, caller=f"{BLUE}1"):
    url = f"telnet://{name}.juneau.cluster.local:7000"
    return run(cluster, caller, "curl", "-sS", "--max-time", "10", url, check=False)


def ask(cluster, name, **more):
    return json.loads(wait_until(lambda: (text := call(cluster, name, **more)).startswith("[") and text))


def worker_on(cluster, name, node):
    on_node = f"--field-selector=spec.nodeName={node.name}"
    return cluster.kubectl("get", "pod", *pods_of(name), on_node, "-o=jsonpath={.items[*].metadata.name}")


def test_each_answers_with_its_own_library_variables_and_memory(teams):
    """The limit is in units of 128 MiB."""
    assert ask(teams, "alpha") == ["4.6", URLS["alpha"], 2]
    assert ask(teams, "beta") == ["8.2", URLS["beta"], 8]


def test_each_has_its_own_series_of_one_metric(teams):
    node = teams.nodes[0]

    def samples(name):
        text = node.run("curl", "-s", "-m60", f"http://{node.address}:9477/metrics", check=False).stdout
        families = text_string_to_metric_families(text)
        return [each for family in families for each in family.samples if each.name == name]

    def calls():
        return {each.labels["package"]: each.value for each in samples("calls_total")}

    wait_until(lambda: calls().keys() == VERSIONS.keys())
    before = calls()
    for name in ("alpha", "beta", "beta"):
        ask(teams, name)
    wait_until(lambda: calls() == {"alpha": before["alpha"] + 1, "beta": before["beta"] + 2})
    named = {each.labels["worker_pod"] for each in samples("juneau_worker_info")}
    assert f"alpha/{worker_on(teams, 'alpha', node)}" in named


def test_the_plugin_names_the_workers_pod(teams):
    shown = faults.plugin(teams, "services")
    assert [node.name for node in teams.nodes if worker_on(teams, "alpha", node) not in shown] == []


def test_admission_checks_the_schema_and_a_validator_stops_the_service_in_one_vpc(teams):
    def configure(settings):
        patch = json.dumps({"spec": {"virtualServices": {"alpha": settings}}})
        return teams.kubectl("patch", "vpc", BLUE, "--type=merge", f"--patch={patch}", check=False)

    assert "spec.virtualServices.alpha.size" in configure({"size": "large"})
    try:
        assert "patched" in configure({"size": 3})
        wait_until(lambda: "it must be even" in " ".join(faults.plugin(teams, "audit", None).split()))
        assert "must be even" in " ".join(faults.plugin(teams, "services", None).split())
        assert "Failed to connect" in call(teams, "alpha")
        assert ask(teams, "alpha", caller=f"{GREEN}1")
    finally:
        configure(None)
    assert ask(teams, "alpha")


@pytest.fixture
def cloud(teams):
    """The router answers at the addresses of a cloud's metadata service and of its identity service."""
    serve = "python3 -m http.server 80 --directory /var/empty </dev/null >/dev/null 2>&1 & echo $!"
    for each in (IDENTITY, METADATA):
        teams.router.run("ip", "address", "add", f"{each}/32", "dev", "lo")
    server = teams.router.run("sh", "-c", f"timeout 300 {serve}").stdout.strip()
    yield
    teams.router.run("kill", server)
    for each in (IDENTITY, METADATA):
        teams.router.run("ip", "address", "del", f"{each}/32", "dev", "lo")


def test_a_worker_reaches_neither_its_node_nor_metadata_nor_a_tenants_pod(teams, cloud):
    node = teams.nodes[0]
    teams.apply(pod("ordinary", node.name, NAMESPACE))
    wait_ready(teams, "ordinary")
    ordinary = teams.kubectl("get", "pod/ordinary", f"-n={NAMESPACE}", "-o=jsonpath={.status.podIP}")
    gateway = f"{ordinary.rpartition('.')[0]}.1"
    allowed = [f"{ordinary}:8080", "kubernetes.default:443"]
    of_node = [f"{node.address}:10250", f"{gateway}:10250"]
    targets = [*allowed, *of_node, f"{IDENTITY}:80", f"{METADATA}:80"]

    def reached(namespace, name):
        command = "python3", "-c", CONNECT, *targets, f"{address(1)}:8080"
        return teams.kubectl("exec", "-q", f"-n={namespace}", name, "--", *command).split()

    wait_until(lambda: reached(NAMESPACE, "ordinary") == targets)
    assert reached("alpha", worker_on(teams, "alpha", node)) == allowed
    assert reached("beta", worker_on(teams, "beta", node)) == [*allowed, f"{IDENTITY}:80"]


def test_a_pod_of_another_namespace_cannot_get_the_socket(teams):
    """Neither through a claim of its own, nor as a path of the node."""
    spec = {"volumeName": "juneau-socket-alpha", "storageClassName": "", "accessModes": ["ReadOnlyMany"]}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
    claim["metadata"] = {"name": "other", "namespace": "beta"}
    teams.apply(claim | {"spec": spec | {"resources": {"requests": {"storage": "1Mi"}}}})
    wait_until(lambda: "already bound" in teams.kubectl("events", "-n=beta", "--for=pvc/other"))
    assert teams.kubectl("get", "pvc/other", "-n=beta", "-o=jsonpath={.status.phase}") == "Pending"

    volumes = [{"name": "socket", "hostPath": {"path": "/run/juneau/workers/alpha"}}]
    manifest = json.dumps(pod("other", teams.nodes[0].name, "beta", volumes=volumes))
    assert 'restricted volume type "hostPath"' in teams.kubectl("create", "-f=-", text=manifest, check=False)

    own = "exec", "-n=beta", worker_on(teams, "beta", teams.nodes[0]), "--", "ls", "/run/juneau/workers"
    assert teams.kubectl(*own).split() == ["beta"]


def test_a_node_without_the_worker_refuses_at_once_and_serves_once_it_runs(teams, packages):
    def select(node):
        labels = {"kubernetes.io/hostname": node and node.name}
        patch = json.dumps({"spec": {"template": {"spec": {"nodeSelector": labels}}}})
        teams.kubectl("patch", "daemonset/alpha", "-n=alpha", f"--patch={patch}")

    kept, new = teams.nodes
    select(kept)
    wait_until(lambda: not worker_on(teams, "alpha", new))
    teams.kubectl(
        "delete",
        "pod",
        "-n=juneau-system",
        "-l=app=juneau-node",
        f"--field-selector=spec.nodeName={new.name}",
    )
    teams.kubectl(
        "rollout", "status", "daemonset/juneau-node", "-n=juneau-system"
    )  # it has never seen the worker
    teams.apply(pod("first", new.name, NAMESPACE, subnet=BLUE))
    wait_ready(teams, "first")

    assert call(teams, "alpha", "first").startswith("curl: (7) Failed to connect")  # a timeout is 28
    wait_until(lambda: "alpha" in faults.plugin(teams, "audit", None))
    select(None)
    packages.wait_for_rollout("alpha")
    assert call(teams, "alpha", "first").startswith("[")
