"""The packages of release 0.13.0 become DaemonSets by the steps of the manual, and are rolled back."""

import json
import os
import subprocess
from contextlib import contextmanager

import pytest

from tests.e2e import earlier_release, faults, images, node_state, traffic
from tests.e2e.doc_commands import follow, helm_command
from tests.e2e.earlier_release import list_objects, wait_for_new_controllers, wait_for_one_release
from tests.e2e.objects import ours, pod
from tests.e2e.phases import Phase
from tests.programs import credential_proxy_package
from tests.stand_ins.installed_package import distribution, write_files
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1800)]
PHASE = Phase.EARLIER_RELEASE

PAGE = "docs/operate/upgrade.md"
PROXY = "juneau-credential-proxy"
SECRETS = {"visits": "visit-keys", PROXY: "credential-proxy"}
LINK_LOCAL = "169.254.200.1"
VISITS = distribution("visits", "1.0", visits="visits:Visits")
VISITS["visits.py"] = """
import os, sqlite3
from juneau.services import VpcService

class Visits(VpcService):
    tcp_ports = (7000,)
    pod_env = {"VISITS": os.environ["STAGE"] + " at {address}"}

    async def start(self):
        self.key = self.read_secret("uid")
        self.db = sqlite3.connect(self.state_dir / "visits.db", isolation_level=None)
        self.db.execute("pragma synchronous = off")
        self.db.execute("create table if not exists visits (n)")

    async def handle_tcp(self, reader, writer):
        writer.write(b"%s %d" % (self.key, self.db.execute("insert into visits values (1)").lastrowid))
"""
CALLER = f"""
import json, select, socket, sys, urllib.error, urllib.request

def visit(host):
    with socket.create_connection((host, 7000), 30) as link:
        return link.makefile().read()

def call_proxy():
    try:
        urllib.request.urlopen("https://api.example.com/", timeout=30)
    except urllib.error.HTTPError as refusal:
        assert b"no rule allows ServiceAccount ada/default" in refusal.read()

visits, failures = [], []
print("started", flush=True)
while not visits and not failures or not select.select([sys.stdin], [], [], 0.1)[0]:
    try:
        visits += visit("visits.juneau.cluster.local"), visit("{LINK_LOCAL}")
        call_proxy()
    except Exception as error:
        failures.append(repr(error))
print(json.dumps([visits, failures]))
"""

install_earlier = earlier_release.install_earlier


@pytest.fixture
def old_values(cluster, install_earlier, earlier_image, packages, tmp_path):
    """Install the earlier release with both packages, and a tenant with a Pod. Yield the packages' values."""
    site = tmp_path / "layer/opt/juneau/services"
    write_files(site / "visits", VISITS)
    credential_proxy_package.install(site / "proxy", source=tmp_path / "source/packages/credential-proxy")
    cluster.load(images.pack("juneau:packages", tmp_path / "layer", *images.layers(earlier_image, tmp_path)))
    certificates = "certificates", "--ca=ca", "--secret=secret", "api.example.com"
    of_release = os.environ | {"PYTHONPATH": str(tmp_path / "source")}
    subprocess.run([site / "proxy/bin" / PROXY, *certificates], cwd=tmp_path, env=of_release, check=True)
    (tmp_path / "secret/rules.toml").touch()

    values = {
        "serviceSecrets": SECRETS,
        "serviceState": {"visits": True},
        "serviceAddresses": {"visits": LINK_LOCAL},
        "serviceEnv": {
            "visits": {"STAGE": "test"},
            PROXY: {"CA_CERTIFICATES": (tmp_path / "ca/ca.crt").read_text()},
        },
    }
    cluster.kubectl("apply", "-f", f"{tmp_path}/source/deploy/namespace.yaml")
    create = "create", "secret", "generic", "-n=juneau-system"
    cluster.kubectl(*create, SECRETS["visits"], "--from-literal=uid=key")  # the name of a field of metadata
    cluster.kubectl(*create, SECRETS[PROXY], f"--from-file={tmp_path}/secret")
    install_earlier(image={"repository": "juneau", "tag": "packages"}, **values)

    services = {
        "credential-proxy": {"enabled": True},
        "dns": {"aliases": {"api.example.com": "credential-proxy"}},
    }
    cluster.apply(
        ours("Vpc", "ada", virtualServices=services), ours("Subnet", "ada", vpc="ada", cidr="10.80.0.0/24")
    )
    labels = {"juneau.loutres.me/subnet": "ada", "pod-security.kubernetes.io/enforce": "baseline"}
    cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "ada", "labels": labels}})
    cluster.kubectl("wait", "--for=create", "-n=ada", "serviceaccount/default")
    cluster.kubectl("wait", "--for=condition=Ready", "subnet/ada")
    start(cluster, "client")
    refusal = "exec", "-n=ada", "client", "--", "curl", "-s", "-m5", "https://api.example.com/"
    wait_until(lambda: "no rule allows" in cluster.kubectl(*refusal, check=False))
    yield values
    for name in SECRETS:
        cluster.kubectl("delete", "--ignore-not-found", "-f", f"{tmp_path}/{name}.yaml", check=False)
        cluster.kubectl("delete", "--ignore-not-found", f"namespace/{name}")


def start(cluster, name):
    """Start a Pod of the tenant, and return its variables."""
    cluster.apply(pod(name, cluster.nodes[0].name, "ada"))
    cluster.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "-n=ada")
    return variables(cluster, name)


def variables(cluster, name):
    env = cluster.kubectl("get", f"pod/{name}", "-n=ada", "-o=jsonpath={.spec.containers[0].env}")
    return {each["name"]: each for each in json.loads(env)}


def addresses(cluster):
    return {
        each["metadata"]["name"]: each["status"].get("services") for each in list_objects(cluster, "subnets")
    }


@contextmanager
def losing_nothing(cluster, say, during, visits):
    """Call both packages all the time. `visits` gets the answers, which must count on without a gap."""
    with traffic.running(cluster, "client", "python3", "-c", CALLER, namespace="ada") as client:
        yield
        answers, failures = json.loads(client.communicate("\n", timeout=180)[0])
    say(f"{during}: {len(answers) // 2 * 3} requests were answered, and {len(failures)} failed")
    visits += answers
    assert failures == []
    assert visits == [f"key {number + 1}" for number in range(len(visits))]


def test_an_upgrade_stops_until_each_package_has_workers_and_then_loses_nothing(
    cluster, old_values, packages, say, tmp_path
):
    before, visits = addresses(cluster), []
    with losing_nothing(cluster, say, "refused upgrades", visits):
        with pytest.raises(
            RuntimeError, match=r"(?s)serviceEnv, .* the chart no longer runs packages.*5\. Remove"
        ):
            follow(cluster, "upgrade", **old_values)
        with pytest.raises(
            RuntimeError, match=r"(?s)service visits runs in Subnet ada, but no ServicePackage.*5\. Remove"
        ):
            follow(cluster, "upgrade")

    built = {
        "visits": packages.build("visits:1", VISITS),
        PROXY: packages.build("proxy:moved", credential_proxy_package.install),
    }
    with losing_nothing(cluster, say, "upgrade", visits):
        follow(cluster, "kind for packages", PAGE)
        for name, image in built.items():
            given = {"PACKAGE": name, "IMAGE": image, "SECRET": SECRETS[name]}
            follow(cluster, "move a package", PAGE, folder=tmp_path, env=given)
        follow(cluster, "upgrade")
        wait_for_one_release(cluster)
        wait_for_new_controllers(cluster)
        for name in built:
            packages.wait_for_rollout(name)
    assert addresses(cluster) == before
    assert start(cluster, "new") == variables(cluster, "client")
    assert "visits: version 1.0 runs on" in faults.plugin(cluster, "audit", None)

    with losing_nothing(cluster, say, "rollback", visits):
        rollback = "rollback", "juneau", "1", "-n=juneau-system", "--wait", "--timeout=5m"
        subprocess.run([*helm_command(cluster), *rollback], check=True)
        wait_for_one_release(cluster)
        manifests = ",".join(f"{name}.yaml" for name in built)
        follow(cluster, "remove the workers", PAGE, folder=tmp_path, env={"MANIFESTS": manifests})
    assert [line for line in node_state.read(cluster) if "_pods {" in line] == []
    assert addresses(cluster) == before
    assert start(cluster, "last") == variables(cluster, "client")
