"""The real Prometheus finds juneau's own Pods and a tenant's replicas, with the manual's job and alerts."""

import json
import re
import subprocess
from contextlib import contextmanager

import pytest
import yaml

from e2e.cluster.client import made_by
from e2e.cluster.cluster import Cluster
from tests.docs.doc_blocks import ROOT, block
from tests.e2e import shop_example
from tests.e2e.faults import plugin
from tests.e2e.objects import ours, pod, service
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.cluster

NAME = "north"
HERE = f"-n={NAME}"
SERVER = """
import http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(f"orders_total {sys.argv[1]}\\n".encode())
http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""


def replica(cluster, number):
    made = pod(f"shop{number}", cluster.nodes[number % 2].name, NAME, subnet=NAME)
    made["spec"]["containers"][0] |= {"command": ["python3", "-c", SERVER], "args": [f"{number}000"]}
    return made


def set_pool(cluster, pool):
    cluster.kubectl(
        "patch", "vpc/default", "--type=merge", "-p", json.dumps({"spec": {"endpointPool": pool}})
    )


@pytest.fixture(scope="module")
def tenant(juneau):
    if not isinstance(juneau, Cluster):
        pytest.skip("a node of kind cannot read the kubeconfig")
    set_pool(juneau, {"cidrs": ["10.79.0.0/24"]})
    juneau.make_namespace(NAME)
    provider = {"provider": {"natSourceSubnet": NAME}}
    juneau.apply(ours("Vpc", NAME, service=provider), ours("Subnet", NAME, vpc=NAME, cidr="10.80.0.0/28"))
    juneau.kubectl("wait", "--for=condition=Ready", f"subnet/{NAME}")
    ports = [{"name": "metrics", "port": 80, "targetPort": 8080}]
    juneau.apply(service("shop", NAME, vpc=NAME, ports=ports), replica(juneau, 1), replica(juneau, 2))
    juneau.kubectl("apply", "-f=-", text=block("docs/operate/monitoring.md", "endpoint", "yaml"))
    juneau.kubectl("wait", "--for=condition=Ready", HERE, "pod/shop1", "pod/shop2", "vpcendpoint/north-shop")
    yield juneau
    for what in ("vpcendpoint/north-shop", f"namespace/{NAME}", f"subnet/{NAME}", f"vpc/{NAME}"):
        juneau.kubectl("delete", what)
    set_pool(juneau, None)


def own_jobs(cluster, folder):
    """Yield a job for each of the chart's PodMonitors, as the Prometheus Operator would write it."""
    options = "-n=juneau-system", "--set=podMonitors.enabled=true", "--show-only=templates/pod-monitors.yaml"
    rendered = subprocess.check_output([ROOT / "scripts/helm", "template", ROOT / "deploy/chart", *options])
    for monitor in filter(None, yaml.safe_load_all(rendered)):
        [port], app = (
            monitor["spec"]["podMetricsEndpoints"],
            monitor["spec"]["selector"]["matchLabels"]["app"],
        )
        labels = ["__meta_kubernetes_pod_label_app", "__meta_kubernetes_pod_container_port_name"]
        job = {
            "job_name": app,
            "scheme": port.get("scheme", "http"),
            "kubernetes_sd_configs": [{"role": "pod", "namespaces": {"names": ["juneau-system"]}}],
            "relabel_configs": [
                {"action": "keep", "source_labels": labels, "regex": f"{app};{port['port']}"}
            ],
        }
        if tls := port.get("tlsConfig"):
            secret = tls["ca"]["secret"]
            template = f'-o=go-template={{{{index .data "{secret["key"]}" | base64decode}}}}'
            (folder / "ca.crt").write_text(
                cluster.kubectl("get", "secret", secret["name"], options[0], template)
            )
            job["tls_config"] = {"server_name": tls["serverName"], "ca_file": str(folder / "ca.crt")}
        yield job


@contextmanager
def prometheus(cluster, folder):
    """Run it in the first node's network, like a Pod with hostNetwork. Yield a function for queries."""
    jobs = [*own_jobs(cluster, folder), *yaml.safe_load(block("docs/operate/monitoring.md", "job", "yaml"))]
    for job in jobs:
        job["kubernetes_sd_configs"][0]["kubeconfig_file"] = str(cluster.kubeconfig)
    (folder / "config.yaml").write_text(
        json.dumps({"global": {"scrape_interval": "2s"}, "scrape_configs": jobs})
    )
    node = cluster.nodes[0]
    options = "--config.file=config.yaml", "--web.listen-address=127.0.0.1:9090"
    command = [
        "setpriv",
        "--pdeathsig",
        "KILL",
        "nsenter",
        f"--target={node.pid}",
        "--net",
        made_by("e2e/prometheus"),
        *options,
    ]

    def ask(query, label):
        """Return the value for each value of `label`."""
        url = "127.0.0.1:9090/api/v1/query"
        done = node.run("curl", "-sf", url, "--data-urlencode", f"query={query}", check=False)
        found = [] if done.returncode else json.loads(done.stdout)["data"]["result"]
        return {each["metric"].get(label): float(each["value"][1]) for each in found}

    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stderr=log) as server:
        try:
            yield ask
        finally:
            server.kill()


@pytest.fixture(scope="module")
def ask(tenant, tmp_path_factory):
    with prometheus(tenant, tmp_path_factory.mktemp("prometheus")) as asking:
        yield asking


def test_each_replica_is_a_target_with_its_pods_name(tenant, ask):
    wait_until(lambda: ask("orders_total", "pod") == {"shop1": 1000, "shop2": 2000})
    tenant.kubectl("delete", "pod", HERE, "shop1")
    tenant.apply(replica(tenant, 3))
    wait_until(lambda: ask("orders_total", "pod") == {"shop2": 2000, "shop3": 3000})
    assert set(ask("resets(orders_total[10m])", "pod").values()) == {0}
    wait_until(lambda: "no problem found" in plugin(tenant, "audit", None))


def test_an_ordinary_pod_reaches_each_replica_at_the_addresses_in_dns(tenant, namespace):
    tenant.apply(pod("client", tenant.nodes[1].name, namespace))
    tenant.kubectl("wait", "--for=condition=Ready", f"-n={namespace}", "pod/client")
    script = (
        f"for at in $(dig +short +search shop-juneau.{NAME}); do curl -s -m 5 $at $at $at; done | uniq -c"
    )
    call = "exec", f"-n={namespace}", "client", "--", "sh", "-c", script
    wait_until(lambda: [line.split()[0] for line in tenant.kubectl(*call).splitlines()] == ["3", "3"])


def call_an_application(tenant):
    """Its metrics begin with its first request."""
    patch = json.dumps({"spec": {"virtualServices": {"website": {"enabled": True}}}})
    tenant.kubectl("patch", "vpc", NAME, "--type=merge", f"--patch={patch}")
    path = '-o=jsonpath={.status.services[?(@.name=="website")].address}'
    address = wait_until(lambda: tenant.kubectl("get", "subnet", NAME, path))
    call = "exec", HERE, "shop2", "--", "curl", "-s", "-m5", f"http://{address}:8000/"
    wait_until(lambda: f"shop2 {NAME}" in tenant.kubectl(*call, check=False))


def test_the_pod_monitors_find_all_parts_and_every_alert_has_data(tenant, ask):
    call_an_application(tenant)
    wanted = {"juneau-node": 2, "juneau-controller": 2, "juneau-webhook": 2}
    wait_until(lambda: ask('sum by (job) (up{job=~"juneau-.*"})', "job") == wanted)
    alerts = (ROOT / "docs/operate/monitoring.md").read_text().partition("## Alerts")[2].partition("\n## ")[0]
    only_after_a_fault = {
        "juneau_controller_pod_not_in_subnet",  # see test_with_tenants_lost_cni.py
        "juneau_worker_events_total",  # see tests/lab/test_application_workers.py
    }
    only_with_routers = {"juneau_controller_routes_without_router"}  # see tests/control/test_router_routes.py
    for name in set(re.findall(r"juneau_\w+", alerts)) - only_after_a_fault - only_with_routers:
        wait_until(lambda name=name: ask(f"count({name})", ""))


def test_the_alert_fires_before_a_subnet_is_full(tenant, ask):
    [alert] = re.findall(
        r"^\| `(juneau_addresses_used .*?)`", (ROOT / "docs/operate/monitoring.md").read_text(), re.M
    )
    assert NAME not in ask(alert, "subnet")
    free = int(tenant.kubectl("get", "subnet", NAME, "--no-headers").split()[-1])
    tenant.apply(
        *(pod(f"waits{n}", "", NAME, subnet=NAME, nodeSelector={"none": "x"}) for n in range(free - 1))
    )
    wait_until(lambda: NAME in ask(alert, "subnet"))
    wait_until(lambda: "AlmostFull" in tenant.kubectl("events", f"--for=subnet/{NAME}"))


def test_the_same_addresses_give_an_ingress_controller_sticky_sessions(tenant):
    sticky = "traefik.ingress.kubernetes.io/service.sticky.cookie=true"
    tenant.kubectl("annotate", HERE, "service/shop-juneau", sticky)
    tenant.kubectl("create", HERE, "ingress", "shop", "--rule=/*=shop-juneau:80")
    with shop_example.traefik(tenant) as address:

        def replicas(*options):
            urls = [f"http://{address}/"] * 20
            return set(
                tenant.nodes[0].run("curl", "-sf", "-m5", *options, *urls, check=False).stdout.splitlines()
            )

        wait_until(lambda: len(replicas()) == 2)
        assert len(replicas("--cookie", "/nonexistent")) == 1  # curl then keeps cookies in memory
