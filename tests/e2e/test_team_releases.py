"""docs/services/deploy.md: a team with the role `edit` releases a web service, and nobody else notices."""

import json
import re
import shutil
import statistics
import time
from contextlib import contextmanager

import pytest
import yaml

from bench.peers.postgres import find_programs
from tests.docs.doc_blocks import ROOT
from tests.e2e import faults, images, traffic
from tests.e2e.doc_commands import follow
from tests.e2e.objects import ours, pod
from tests.e2e.packages import pods_of
from tests.stand_ins.installed_package import distribution
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1800)]

PAGE = "docs/services/deploy.md"
PROXY = ROOT / "examples/pgproxy"
TENANT = "buyer"
POSTGRES = "localhost/postgres:1"
VERSION = """
@app.post("/version")
async def version() -> int:
    return {}
"""
BROKEN = """
async def start(self):
    raise KeyError("DATABASE_URL")
Tally.start = start
"""
CLIENTS = """
import collections, http.client, json, sys, threading
must_end, outcomes = threading.Event(), []

def client(keeps_connection):
    connection = http.client.HTTPConnection("tally.juneau.cluster.local", 8000, timeout=60)
    while not must_end.wait(0.05):
        try:
            connection.request("POST", "/version")
            outcomes.append(connection.getresponse().read().decode())
        except (OSError, http.client.HTTPException) as error:
            outcomes.append(repr(error))
            connection.close()
        if not keeps_connection:
            connection.close()

threads = [threading.Thread(target=client, args=(number % 2,)) for number in range(4)]
for thread in threads:
    thread.start()
print("started", flush=True)
sys.stdin.readline()
must_end.set()
for thread in threads:
    thread.join()
print(json.dumps(collections.Counter(outcomes)))
"""
PGBENCH = """
pgbench --client=4 --rate=50 --time=1500 2>&1 &
echo started; read _
kill -ALRM $!  # with which --time ends
wait $!; echo status $?
"""


def build(packages, tag, more_code):
    code = (ROOT / "examples/tally-web/tally.py").read_text() + more_code
    files = {"tally.py": code} | distribution("tally", tag, tally="tally:Tally")
    return packages.build(f"tally:{tag}", files, "fastapi")


def postgres_image(work):
    programs = find_programs()
    for folder in (programs.parent, f"/usr/share/postgresql/{programs.parent.name}"):
        shutil.copytree(folder, f"{work}/top{folder}", ignore=shutil.ignore_patterns("bitcode"))
    below = images.tools_with(
        "localhost/pgbench:1", work, *(programs / name for name in ("pgbench", "postgres"))
    )
    return images.pack(POSTGRES, work / "top", *images.layers(below, work))


@pytest.fixture(scope="module")
def tenant(juneau, packages, tmp_path_factory):
    """A Pod on each node, which reaches PostgreSQL through the package pgproxy."""
    juneau.load(postgres_image(tmp_path_factory.mktemp("postgres")))
    *_, server, service = yaml.safe_load_all((PROXY / "lab.yaml").read_text().replace("blue", TENANT))
    server["spec"]["containers"][0]["image"] = POSTGRES
    server["spec"]["containers"][0]["command"][2] = server["spec"]["containers"][0]["command"][2].replace(
        "-h 0.0.0.0", "-h 0.0.0.0 -c fsync=off"
    )
    juneau.make_namespace("data")
    juneau.apply(server, service)

    files = {name: (PROXY / name).read_text() for name in ("pgproxy.py", "postgres_login.py")}
    files |= distribution("pgproxy", "1.0", pgproxy="pgproxy:PgProxy")
    packages.deploy("pgproxy", packages.build("pgproxy:1", files))
    packages.set_secret("pgproxy", **{TENANT: f"{TENANT}-password"})

    juneau.make_namespace(TENANT)
    juneau.apply(ours("Vpc", TENANT), ours("Subnet", TENANT, vpc=TENANT, cidr="10.80.0.0/24"))
    juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{TENANT}")
    client = {"name": "main", "image": POSTGRES, "command": ["sleep", "infinity"]}
    # Without CPU time, a client could pause for longer than a server keeps an idle connection.
    client["resources"] = {"requests": {"cpu": "50m"}}
    for number, node in enumerate(juneau.nodes):
        juneau.apply(pod(f"client{number}", node.name, TENANT, subnet=TENANT, containers=[client]))
    for namespace in ("data", TENANT):
        juneau.kubectl("wait", "--for=condition=Ready", "pod", "--all", f"-n={namespace}")
    wait_until(lambda: "done in" in run(juneau, "pgbench", "--initialize"))
    yield juneau
    juneau.delete_namespace(TENANT)
    juneau.kubectl("delete", "namespace/data", f"subnet/{TENANT}", f"vpc/{TENANT}")
    packages.remove("pgproxy")


def run(cluster, *command, name="client0"):
    return cluster.kubectl("exec", "-q", f"-n={TENANT}", name, "--", *command, check=False)


@pytest.fixture(scope="module")
def as_team(tenant, packages, tmp_path_factory):
    """Deploy version 0. Yield a function that follows a step of the guide with the team's rights."""
    config = json.loads(tenant.kubectl("config", "view", "--flatten", "--minify", "-o=json"))
    config["users"][0]["user"] |= {"as": "ann", "as-groups": ["tally-team"]}
    (path := tmp_path_factory.mktemp("team") / "kubeconfig").write_text(json.dumps(config))

    def step(marker, image):
        return follow(tenant, marker, PAGE, env={"IMAGE": image, "KUBECONFIG": str(path)})

    image = build(packages, "0", VERSION.format(0))
    printed = follow(tenant, "declare", PAGE, env={"IMAGE": image}) + step("first release", image)
    assert "Warning" not in printed
    with pytest.raises(RuntimeError, match='User "ann" cannot'):
        step("declare", image)
    wait_until(lambda: versions(tenant) == ["0", "0"])
    yield step
    packages.remove("tally")


def versions(cluster):
    curl = "curl", "-sS", "-m30", "-XPOST", "http://tally.juneau.cluster.local:8000/version"
    return [run(cluster, *curl, name=f"client{number}") for number in range(len(cluster.nodes))]


@contextmanager
def unnoticed(cluster, say):
    """Yield a set that has the web service's answers after the block."""

    def others():
        fields = "{range .items[*]}{.metadata.uid} {.status.containerStatuses[*].restartCount} {end}"
        selector = "-l=app in (juneau-node, pgproxy)"
        return cluster.kubectl("get", "pods", "--all-namespaces", selector, f"-o=jsonpath={fields}")

    before, answers = others(), set()
    with (
        traffic.running(cluster, "client0", "python3", "-c", CLIENTS, namespace=TENANT) as first,
        traffic.running(cluster, "client1", "python3", "-c", CLIENTS, namespace=TENANT) as second,
        traffic.running(cluster, "client0", "sh", "-c", PGBENCH, namespace=TENANT) as pgbench,
    ):
        yield answers
        for client in (first, second):
            outcomes = json.loads(client.communicate("\n", timeout=180)[0])
            say(f"answers: {outcomes}")
            answers.update(outcomes)
        report = pgbench.communicate("\n", timeout=180)[0]
    assert report.endswith("status 0\n"), report
    assert "number of failed transactions: 0 " in report
    say("transactions: " + re.search(r"actually processed: ([1-9]\d*)", report)[1])
    assert others() == before


def test_ten_releases_under_load_fail_no_request(tenant, packages, as_team, say):
    seconds = []
    with unnoticed(tenant, say) as answers:
        for number in range(1, 11):
            began = time.monotonic()
            as_team("release", build(packages, str(number), VERSION.format(number)))
            assert versions(tenant) == [str(number)] * 2
            seconds.append(time.monotonic() - began)
    say(f"from an edit to the end of the rollout: {statistics.median(seconds):.0f} s")
    assert answers == {str(number) for number in range(11)}


@pytest.mark.parametrize(
    ("tag", "code", "cause"),
    [("11", BROKEN, "KeyError: 'DATABASE_URL'"), ("12", "import absent", "No module named 'absent'")],
    ids=["start", "import"],
)
def test_a_broken_version_stops_its_rollout_and_the_old_one_serves_on(
    tenant, packages, as_team, say, tag, code, cause
):
    def workers():
        return set(tenant.kubectl("get", "pod", *pods_of("tally"), "-o=name").split())

    packages.wait_for_new_pods("tally")
    image, old, [version, _] = build(packages, tag, code), workers(), versions(tenant)
    with unnoticed(tenant, say) as answers:
        tenant.kubectl("set", "image", "daemonset/tally", f"worker={image}", "-n=tally")
        wait_until(lambda: cause in packages.log("tally"))
        wait_until(lambda: cause in " ".join(faults.plugin(tenant, "audit", None).split()))
        assert (len(workers() - old), old - workers()) == (1, set())

        tenant.kubectl("rollout", "undo", "daemonset/tally", "-n=tally")
        wait_until(lambda: workers() == old)
    assert answers == {version}
