"""What operators see with kubectl while `juneau controller` and `juneau webhook` run, and when they end."""

from __future__ import annotations

import json
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import UTC, datetime

import pytest
import yaml

from juneau import __version__
from tests.control.installed import DEPLOY, Installed
from tests.control.processes import Processes
from tests.control.vpc_endpoint_example import DOCUMENT, DOCUMENT_ROUTES, is_part
from tests.harness.measurements import measure, measure_seconds
from tests.manifests.manifest_text import endpoint, ours, pod, subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.api, pytest.mark.slow]

NGINX = """
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec: {selector: {app: nginx}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: nginx, labels: {app: nginx}}
spec: {nodeName: n1, containers: [{name: nginx, image: nginx}]}
---
apiVersion: v1
kind: Node
metadata: {name: n1}
"""
READY = {"phase": "Running", "podIP": "10.244.0.9", "podIPs": [{"ip": "10.244.0.9"}]} | {
    "conditions": [{"type": "Ready", "status": "True"}]
}
"""What a kubelet would write."""
ORDINARY = (
    "apiVersion: v1\nkind: Pod\nmetadata: {name: ordinary}\nspec: {containers: [{name: c, image: i}]}\n"
)
CONTAINERS = "{containers: [{name: main, image: none}]}"


@pytest.fixture(scope="module")
def running(installed: Installed) -> Iterator[Processes]:
    processes = Processes(installed)
    try:
        processes.webhook()
        processes.controller()
        wait_until(processes.leader)
        wait_until(lambda: "default" in processes.kubectl("get", "subnets", check=False))
        yield processes
        processes.kubectl("delete", "pods,nodes", "--all", "--force")
        processes.kubectl("delete", "vpcendpoints", "--all")
        processes.kubectl("delete", "subnet", "guest-subnet", "--ignore-not-found")
        processes.kubectl("delete", "vpc", "guest-vpc", "--ignore-not-found")
    finally:
        processes.stop()


@pytest.fixture(scope="module")
def example(running: Processes) -> Processes:
    """The example of the VpcEndpoint document, as written."""
    running.kubectl("apply", "-f", "-", text=DOCUMENT + "---" + NGINX)
    running.kubectl("patch", "pod", "nginx", "--subresource=status", "-p", json.dumps({"status": READY}))
    assert "condition met" in running.kubectl(
        "wait", "--for=condition=Ready", "vpcendpoint/nginx", "--timeout=100s"
    )
    return running


def test_the_example_of_the_vpcendpoint_document(example: Processes):
    table = example.kubectl("get", "vpcendpoint")
    print(table)
    assert [line.split() for line in table.splitlines()] == [
        ["NAME", "VPC", "ADDRESS", "READY"],
        ["nginx", "guest-vpc", "10.80.255.2", "True"],
    ]
    found = example.kubectl("get", "vpcendpoint", "nginx", "-o", "yaml")
    print(found)
    status = yaml.safe_load(found)["status"]
    assert status["allocationClaim"] == "vpc-endpoint-ip-guest-vpc--vpcendpoint--nginx--status-address"
    assert {condition["type"]: condition["status"] for condition in status["conditions"]} == {
        "AddressAllocated": "True",
        "ServiceAccepted": "True",
        "Ready": "True",
    }
    assert is_part(yaml.safe_load(DOCUMENT_ROUTES), example.get("routetable", "guest-vpc"))


def test_explain_and_events(example: Processes):
    explained = example.kubectl("explain", "vpcendpoint.spec.service")
    print(explained)
    assert "The Service to reach." in explained

    def events() -> str:
        return example.kubectl("events", "--for=vpcendpoint/nginx")

    wait_until(lambda: "VpcEndpoint nginx is ready" in events())
    print(events())


def test_routes_of_users_survive_the_controllers(example: Processes):
    drop = "{dst: 10.7.0.0/16, via: {type: blackhole}}"
    table = ours("RouteTable", "guest-vpc", f"{{vpc: guest-vpc, routes: [{drop}]}}")
    print(example.kubectl("apply", "--server-side", "--field-manager=me", "-f", "-", text=table))
    example.kubectl("apply", "-f", "-", text=subnet("later", "guest-vpc", "10.80.1.0/24"))
    wait_until(lambda: len(example.get("routetable", "guest-vpc")["status"]["routes"]) == 4)
    example.kubectl("delete", "subnet", "later")
    wait_until(lambda: len(example.get("routetable", "guest-vpc")["status"]["routes"]) == 3)
    found = json.loads(
        example.kubectl("get", "routetable", "guest-vpc", "--show-managed-fields", "-o", "json")
    )
    assert [route["dst"] for route in found["spec"]["routes"]] == ["10.7.0.0/16"]
    managers = {each["manager"]: each["fieldsV1"] for each in found["metadata"]["managedFields"]}
    print({name: list(fields) for name, fields in managers.items()})
    assert "f:routes" in managers["me"]["f:spec"]
    assert "f:status" in managers["juneau-routetable"]
    text = table.replace("10.7.0.0", "10.8.0.0")  # no conflict with a controller
    example.kubectl("apply", "--server-side", "--field-manager=me", "-f", "-", text=text)


def test_a_deleted_pool_of_ids_is_created_again(example: Processes):
    pool = "allocationpool/transit-gateway-route-table-id"
    example.kubectl("delete", pool)
    example.kubectl("wait", "--for=create", pool, "--timeout=100s")


def test_a_dry_run_changes_nothing(example: Processes):
    made = example.kubectl("apply", "--dry-run=server", "-f", "-", text=vpc("dry"))
    print(made)
    assert "created (server dry run)" in made
    assert "not found" in example.kubectl("get", "vpc", "dry", check=False)
    refused = example.kubectl("delete", "vpc", "guest-vpc", "--dry-run=server", check=False)
    print(refused)
    assert "Vpc guest-vpc: used by " in refused


def test_a_pod_joins_the_subnet_of_its_namespace(example: Processes):
    example.kubectl("create", "namespace", "team")
    example.kubectl("label", "namespace", "team", "juneau.loutres.me/subnet=guest-subnet")
    wait_until(lambda: example.get("serviceaccounts", "-n", "team")["items"])  # Pods need one
    example.kubectl("apply", "-n", "team", "-f", "-", text=ORDINARY)
    found = example.get("pod", "ordinary", "-n", "team")
    assert found["metadata"]["annotations"]["juneau.loutres.me/subnet"] == "guest-subnet"
    assert found["spec"]["dnsConfig"]["nameservers"] == ["10.80.0.2"]
    wait_until(lambda: example.get("networkinterfaces", "-n", "team")["items"])
    text = ORDINARY.replace("name: ordinary", "name: other, annotations: {juneau.loutres.me/subnet: default}")
    example.kubectl("apply", "-n", "team", "-f", "-", text=text)
    assert "dnsConfig" not in example.get("pod", "other", "-n", "team")["spec"]
    example.kubectl("delete", "namespace", "team")


def test_without_webhooks_others_can_work_and_juneau_can_be_repaired(example: Processes):
    (webhook,) = (process for process in example.running if "webhook" in process.args)
    example.end(webhook, signal.SIGKILL)
    ours_refused = example.kubectl(
        "apply", "-f", "-", text=pod("p", "guest-subnet", spec=CONTAINERS), check=False
    )
    print(ours_refused)
    assert "failed calling webhook" in ours_refused
    example.kubectl("apply", "-f", "-", text=ORDINARY)
    example.kubectl("apply", "-n", "kube-system", "-f", "-", text=ORDINARY)
    example.kubectl("label", "pod", "ordinary", "a=b")
    example.kubectl("delete", "pod", "ordinary")
    example.kubectl("delete", "pod", "ordinary", "-n", "kube-system")
    before = {item["metadata"]["name"] for item in example.get("pods", "-n", "juneau-system")["items"]}
    assert len(before) == 4  # two of each Deployment; no kubelet starts them
    text = (DEPLOY / "control-plane.yaml").read_text().replace(f"juneau:{__version__}", "juneau:next")
    example.kubectl("apply", "--server-side", "-f", "-", text=text)

    def repaired() -> bool:
        pods = example.get("pods", "-n", "juneau-system", "-l", "app=juneau-webhook")["items"]
        return any(found["spec"]["containers"][0]["image"] == "juneau:next" for found in pods)

    wait_until(repaired)
    example.webhook()
    text = pod("p", "guest-subnet", spec=CONTAINERS)
    wait_until(lambda: "created" in example.kubectl("apply", "-f", "-", text=text, check=False))


@pytest.mark.measures
def test_another_controller_takes_over_and_does_nothing_twice(
    example: Processes, figure: Callable[[str], None]
):
    """The leader is killed while it works. Each process has a token of its own, which the audit log shows."""
    (old,) = (process for process in example.running if "controller" in process.args)
    first, earlier = example.leader(), len([*example.writes("juneau-controller")])
    log = example.plane.folder / "controller.log"
    waiting = log.read_text().count("waits until it can lead")
    example.controller(example.plane.service_account("juneau-controller"))
    wait_until(lambda: log.read_text().count("waits until it can lead") > waiting)
    many = [endpoint(f"e{number}", "guest-vpc") for number in range(12)]
    example.kubectl("apply", "-f", "-", text="---\n".join(many[:6]))
    killed = datetime.now(UTC)
    example.end(old, signal.SIGKILL)
    example.kubectl("apply", "-f", "-", text="---\n".join(many[6:]))
    wait_until(lambda: example.leader() not in ("", first))
    lease = example.get("lease", "juneau-controller", "-n", "juneau-system")
    taken = (datetime.fromisoformat(lease["spec"]["acquireTime"]) - killed).total_seconds()
    measure("leader.killed", taken)
    names = [f"vpcendpoint/e{number}" for number in range(12)]

    def addresses() -> set[str]:
        items = example.get(*names)["items"]
        return {item.get("status", {}).get("address", "") for item in items}

    wait_until(lambda: len(addresses() - {""}) == 12)
    processes, made = [], Counter[str]()
    for event in [*example.writes("juneau-controller")][earlier:]:
        processes.append(event["user"]["extra"]["authentication.kubernetes.io/credential-id"][0])
        if event["verb"] == "create" and "--vpcendpoint--e" in event["objectRef"]["name"]:
            made[event["objectRef"]["name"]] += 1
    # A request whose client is killed is logged as failed, although its object may have been stored.
    for event in example.writes("juneau-controller", codes=range(500, 600)):
        if event["verb"] == "create" and "--vpcendpoint--e" in event["objectRef"].get("name", ""):
            made.setdefault(event["objectRef"]["name"], 1)
    figure(f"writes of each process: {Counter(processes)}; AllocationClaims: {len(made)}")
    assert list(made.values()) == [1] * 12
    start = processes.index(processes[-1])
    assert set(processes[start:]) == {processes[-1]}, "the old leader wrote after the new one"


@pytest.mark.measures
def test_a_stopped_controller_releases_its_lease(example: Processes):
    """So the next one need not wait until the Lease has expired."""
    (old,) = (process for process in example.running if "controller" in process.args)
    assert example.end(old) == 0
    assert example.leader() == ""
    with measure_seconds("leader.stopped"):
        example.controller()
        wait_until(example.leader)
