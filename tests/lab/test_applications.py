"""Applications in a running lab: their files, probes and restarts, and exports of them."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.labcli import LabCli
from tests.manifests import shop_chart
from tests.manifests.workload_text import manifest, pod_spec, workload
from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.root

ROOT = Path(__file__).parents[2]
KINDS = "ns,vpcs,subnets,routetables,svc,endpointslices,cm,secrets,deploy,sts,jobs,pods,networkinterfaces"


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory, require) -> Iterator[LabCli]:
    require(shop_chart.missing_helm())
    lab = LabCli(tmp_path_factory.mktemp("shop"))
    lab.ok("lab", "up", "--detach", "-f", *shop_chart.write(lab.folder))
    yield lab
    lab.ok("lab", "down")
    assert lab.leftovers() == []


def apply(lab: LabCli, text: str) -> str:
    return lab.ok("apply", "-f", "-", input=text)


def wait_for_output(lab: LabCli, pod: str, lines: list[str]) -> None:
    path = lab.state.pod_directory("default", pod) / "main.log"
    wait_until(lambda: path.exists() and path.read_text().splitlines()[: len(lines)] == lines)


def front_page(lab: LabCli, tenant: str) -> str:
    lab.ok(
        "wait", "job/migration", "-n", tenant, "--for", "condition=Complete", "--timeout", str(WAIT_TIMEOUT_S)
    )
    return lab.ok_in_pod(f"{tenant}/api-d0", "curl", "-fsS", "http://web/")


def test_a_chart_runs_in_two_vpcs(shop: LabCli):
    for tenant in shop_chart.TENANTS:
        assert front_page(shop, tenant) == f"web > api > db-0: hello {tenant}"


def test_secrets_are_not_served_to_pods_or_other_users(shop: LabCli):
    assert shop.state.pod_directory("shop-blue", "api-d0").stat().st_mode & 0o077 == 0
    apply(shop, manifest("Pod", "reader", spec=pod_spec()))
    shop.ok("wait", "pod", "reader", "--timeout", str(WAIT_TIMEOUT_S))
    urls = [
        part
        for kind in ("configmaps", "secrets")
        for part in ("-o/dev/null", f"http://kubernetes/api/v1/{kind}")
    ]
    assert shop.in_pod("reader", "curl", "-s", "-w%{http_code} ", *urls).stdout == "200 404 "


def test_an_export_changes_nothing_and_starts_a_new_lab(shop: LabCli, lab: LabCli):
    path = lab.write(shop.ok("get", KINDS, "-A", "-o", "yaml"))
    assert {line.split()[1] for line in shop.ok("apply", "-f", path).splitlines()} == {"unchanged"}
    lab.ok("lab", "up", "--detach", "-f", path)
    assert front_page(lab, "shop-green") == "web > api > db-0: hello shop-green"


def test_a_pod_waits_for_its_config_map_and_sees_changes(shop: LabCli):
    script = (
        'echo "$A $PWD"; touch /tmp/c/x 2>/dev/null || cat /tmp/c/A; until grep 2 /tmp/c/A; do sleep .1; done'
    )
    volumes = [{"name": "c", "configMap": {"name": "late"}}, {"name": "tmp", "emptyDir": {}}]
    mounts = [{"name": "c", "mountPath": "/tmp/c"}, {"name": "tmp", "mountPath": "/tmp"}]
    sources = [{"configMapRef": {"name": "late"}}]
    spec = pod_spec(
        script, {"volumes": volumes}, volumeMounts=mounts, envFrom=sources, workingDir="/of-an-image"
    )
    apply(shop, manifest("Pod", "waits", spec=spec))
    wait_until(lambda: "there is no ConfigMap default/late" in shop.ok("describe", "pod/waits"))
    apply(shop, manifest("ConfigMap", "late", data={"A": "1\n"}))
    wait_for_output(shop, "waits", ["1", " /of-an-image", "1"])
    apply(shop, manifest("ConfigMap", "late", data={"A": "2\n"}))
    wait_for_output(shop, "waits", ["1", " /of-an-image", "1", "2"])


def test_containers_restart_and_claims_outlive_pods(shop: LabCli):
    """The first run fails, the second is killed by its probe, and the third stays."""
    script = "echo >> /data/runs; n=`wc -l < /data/runs`; echo $n; [ $n = 2 ] && touch /data/ill"
    script += "; [ $n != 1 ] && sleep infinity"
    probe = {"exec": {"command": ["sh", "-c", "! rm /data/ill"]}, "periodSeconds": 1}
    probe |= {"failureThreshold": 1, "timeoutSeconds": 60}
    spec = pod_spec(script, volumeMounts=[{"name": "data", "mountPath": "/data"}], livenessProbe=probe)
    apply(shop, workload("StatefulSet", "runs", spec, volumeClaimTemplates=[{"metadata": {"name": "data"}}]))
    wait_for_output(shop, "runs-0", ["1", "2", "3"])
    shop.ok("delete", "pod", "runs-0")
    wait_for_output(shop, "runs-0", ["4"])


def test_a_sidecar_starts_first_and_does_not_keep_a_job_running(shop: LabCli):
    server = [
        sys.executable,
        "-c",
        "import socket, time; s = socket.create_server(('', 81)); time.sleep(999)",
    ]
    probe = {"tcpSocket": {"port": 81}, "failureThreshold": 100}
    sidecar = {"name": "side", "command": server, "restartPolicy": "Always", "startupProbe": probe}
    spec = pod_spec("ss -ltn | grep -q :81", {"initContainers": [sidecar], "restartPolicy": "Never"})
    apply(shop, workload("Job", "side", spec, backoffLimit=0))
    shop.ok("wait", "job/side", "--for", "condition=Complete", "--timeout", str(WAIT_TIMEOUT_S))
    (row,) = (each for each in shop.json("lab", "status")["pods"] if each["name"] == "side-j0")
    assert row["containers"]["side"]["state"].startswith("exited")


def test_lab_up_times_out(lab: LabCli):
    spec = pod_spec(spec={"initContainers": [{"name": "waits", "command": ["sleep", "infinity"]}]})
    done = lab.run(
        "lab", "run", "--timeout", "1s", "-f", lab.write(manifest("Pod", "p", spec=spec)), "--", "true"
    )
    assert done.returncode == 1
    assert re.search("error: Pod default/p: not started after 1 s: ", done.stderr), done.stderr


def test_the_commands_of_the_example_work_when_pasted(lab: LabCli):
    commands = re.findall(r"^#   (juneau .*)", (ROOT / "examples/vpc-endpoint.yaml").read_text(), re.M)
    env = lab.env | {"PATH": f"{Path(sys.executable).parent}:{lab.env['PATH']}"}
    done = subprocess.run(
        ["bash", "-ec", "\n".join(commands)], cwd=ROOT, env=env, capture_output=True, text=True
    )
    assert (done.returncode, "<title>Welcome</title>" in done.stdout) == (0, True), done.stderr
