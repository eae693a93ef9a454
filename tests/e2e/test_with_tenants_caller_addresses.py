"""Caller addresses on two nodes with strict tenancy. The team's user has only the role `edit`."""

import json
import subprocess
from contextlib import ExitStack

import pytest

from tests.e2e import caller_backends as backends
from tests.e2e.objects import ours, pod
from tests.e2e.phases import Phase
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1500)]
PHASE = Phase.STRICT_TENANCY

TENANTS = ("red", "blue")
JOBS = 100
JOB = r"""
set -ex
test "$(curl -sS -m 60 http://whoami.example.com/)" = "hello $TENANT/$NAME of Vpc $TENANT"
head -c 5 /dev/zero | curl -sS -m 60 --http2-prior-knowledge --data-binary @- -H te:trailers \
  -H content-type:application/grpc http://whoami.example.com:9000/test.Callers/Who >/tmp/reply
test "$(tail -c +6 /tmp/reply)" = "$TENANT $TENANT/$NAME $POD_UID"
"""
LOG_IN = r"""
import socket, struct, sys
link = socket.create_connection(("db.example.com", 5432), 60)
fields = f"user\0{sys.argv[1]}\0database\0pgbouncer\0\0".encode()
link.sendall(struct.pack("!II", 8 + len(fields), 3 << 16) + fields)
print({b"R": "admitted", b"E": "refused"}[link.recv(1)])
"""
STEADY = """
import collections, json, select, sys, urllib.request
answers = collections.Counter()
print("started", flush=True)
while not select.select([sys.stdin], [], [], 0.05)[0]:
    try:
        answers[urllib.request.urlopen("http://whoami.example.com/", timeout=60).read().decode().strip()] += 1
    except OSError as error:
        answers[repr(error)] += 1
print(json.dumps(answers))
"""


def as_team(cluster, *objects, options=()):
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    return cluster.kubectl("apply", "--as=team", *options, "-f", "-", text=text)


def in_pod(cluster, tenant, name, *command):
    return cluster.kubectl("exec", "--quiet", f"-n={tenant}", name, "--", *command, check=False).strip()


def greeting(cluster, tenant, name):
    return in_pod(cluster, tenant, name, "curl", "-sS", "-m", "10", "http://whoami.example.com/")


def wait_for_release(cluster):
    cluster.kubectl("rollout", "status", "-n=platform", "daemonset/whoami")
    wait_until(
        lambda: len(cluster.kubectl("get", "pods", "-n=platform", "-l=app=whoami", "-o=name").split()) == 2
    )


@pytest.fixture(scope="module")
def platform(juneau, strict_tenancy, tmp_path_factory):
    """On each node, the Pods `client-NODE` of both tenants have the address of that node's backend."""
    juneau.load(backends.image(tmp_path_factory.mktemp("servers")))
    operators = [each for each in backends.EXAMPLE if each["kind"] not in ("Service", "ConfigMap", "Pod")]
    for tenant in TENANTS:
        target = {"namespace": "platform", "name": "db"}
        operators.append(
            ours("VpcEndpoint", f"{tenant}-db", vpc=tenant, service=target, dnsNames=["db.example.com"])
        )
    juneau.apply(*operators)
    juneau.kubectl("wait", "--for=condition=Ready", "subnet", "platform", *TENANTS)
    juneau.kubectl("create", "rolebinding", "team", "-n=platform", "--clusterrole=edit", "--user=team")
    service = backends.service("whoami", {80: 8080, 9000: 9000}, internalTrafficPolicy="Local")
    assert "Warning" not in as_team(juneau, service, *backends.whoami("hello"))
    wait_for_release(juneau)
    for backend in json.loads(juneau.kubectl("get", "pods", "-n=platform", "-o=json"))["items"]:
        node = backend["spec"]["nodeName"]
        for tenant in TENANTS:
            juneau.apply(pod(f"client-{node}", node, tenant, address=backend["status"]["podIP"]))
    for tenant in TENANTS:
        juneau.kubectl("wait", "--for=condition=Ready", f"-n={tenant}", "pod", "--all")
    yield juneau
    juneau.kubectl("delete", "namespace", "platform", *TENANTS)
    juneau.kubectl(
        "delete", "vpcendpoint", *(f"{vpc}-{name}" for vpc in TENANTS for name in ("whoami", "db"))
    )
    for kind in ("subnet", "vpc"):
        juneau.kubectl("delete", kind, "platform", *TENANTS)


def clients(cluster):
    return [(tenant, f"client-{node.name}") for tenant in TENANTS for node in cluster.nodes]


def test_nginx_tells_pods_apart_that_all_have_its_own_address(platform):
    for tenant, name in clients(platform):
        assert greeting(platform, tenant, name) == f"hello {tenant}/{name} of Vpc {tenant}"


def test_pgbouncer_admits_each_tenant_only_as_its_own_user_from_both_nodes(platform):
    table = platform.kubectl("get", "vpcs", *TENANTS).splitlines()
    assert table[0].split()[-1] == "CALLER-RANGES"
    ranges = {line.split()[0]: json.loads(line.split()[-1])[0] for line in table[1:]}
    as_team(platform, *backends.pgbouncer(platform.nodes[0].name, ranges))
    platform.kubectl("wait", "--for=condition=Ready", "-n=platform", "pod/db")

    def log_in(tenant, name, user):
        return in_pod(platform, tenant, name, "python3", "-c", LOG_IN, user)

    for tenant, name in clients(platform):
        wait_until(lambda tenant=tenant, name=name: log_in(tenant, name, tenant) in ("admitted", "refused"))
        assert [user for user in TENANTS if log_in(tenant, name, user) == "admitted"] == [tenant]


def test_nginx_and_grpcio_name_each_of_many_short_jobs_at_its_first_try(platform):
    fields = {"TENANT": "namespace", "NAME": "name", "POD_UID": "uid"}
    env = [
        {"name": name, "valueFrom": {"fieldRef": {"fieldPath": f"metadata.{path}"}}}
        for name, path in fields.items()
    ]
    container = {"name": "main", "image": "localhost/tools:1", "command": ["sh", "-c", JOB], "env": env}
    spec = {"backoffLimit": 0, "template": {"spec": {"containers": [container], "restartPolicy": "Never"}}}

    def statuses():
        jobs = json.loads(platform.kubectl("get", "jobs", "-A", "-l=calls=whoami", "-o=json"))["items"]
        return [job["status"] for job in jobs]

    for end in range(10, JOBS + 1, 10):
        for number in range(end - 10, end):
            metadata = {
                "name": f"job-{number}",
                "namespace": TENANTS[number % 2],
                "labels": {"calls": "whoami"},
            }
            platform.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec})
        wait_until(lambda: all(each.get("succeeded") or each.get("failed") for each in statuses()))
        succeeded = sum(each.get("succeeded", 0) for each in statuses())
        assert succeeded == end, platform.kubectl("logs", "-n=red", "-l=job-name", "--tail=9")


def test_a_daemon_set_without_max_surge_gets_a_warning(platform):
    said = as_team(platform, *backends.whoami("hello", max_surge=0), options=["--dry-run=server"])
    assert "each update refuses requests" in said


def test_the_team_releases_under_traffic_and_no_request_fails(platform, say):
    def pods_of_juneau():
        fields = "{range .items[*]}{.metadata.uid} {.status.containerStatuses[*].restartCount} {end}"
        return platform.kubectl("get", "pods", "-n=juneau-system", f"-o=jsonpath={fields}")

    before = pods_of_juneau()
    kubectl = [*platform.enter, platform.programs / "kubectl", f"--kubeconfig={platform.kubeconfig}"]
    with ExitStack() as stack:
        running = {}
        for tenant, name in clients(platform):
            command = [*kubectl, "exec", "-i", f"-n={tenant}", name, "--", "python3", "-c", STEADY]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            running[tenant, name] = stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout.readline() == "started\n"
        as_team(platform, *backends.whoami("welcome"))
        wait_for_release(platform)
        for (tenant, name), process in running.items():
            answers = json.loads(process.communicate("\n", timeout=180)[0])
            say(f"answers during the release: {answers}")
            assert answers.keys() == {
                f"{word} {tenant}/{name} of Vpc {tenant}" for word in ("hello", "welcome")
            }
    assert pods_of_juneau() == before
