"""Real clients resolve a VpcEndpoint's wildcard, also from the kernel's DNS cache, and connect to it."""

import sys

import pytest

from tests.lab.dns_lab import dig, is_cached
from tests.lab.labcli import LabCli, pod
from tests.manifests.manifest_text import ours, service, subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

BUCKET = "logs.s3.example.com"
WILDCARD = "169.254.170.2"
EXACT = "169.254.170.3"
BY_RECORD = "10.80.0.99"
SERVER = f"""
apiVersion: v1
kind: Pod
metadata: {{name: web, labels: {{app: web}}}}
spec:
  containers:
  - {{name: web, image: python, command: [{sys.executable}, -m, http.server, "8080"]}}
"""


def endpoint(name, address, names):
    target = "{namespace: default, name: web}"
    return ours(
        "VpcEndpoint", name, f"{{vpc: blue, service: {target}, address: {address}, dnsNames: {names}}}"
    )


def tenant(name):
    spec = "{endpointPool: {cidrs: [169.254.170.0/28]}, virtualServices: {dns: {upstreams: []}}}"
    return [vpc(name, spec), subnet(name, name), pod(name, name, "10.80.0.10")]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    lab = LabCli(tmp_path_factory.mktemp("wildcards"))
    objects = [
        *tenant("blue"),
        *tenant("green"),
        SERVER,
        service("web", "{selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}"),
        endpoint("s3", WILDCARD, ["*.s3.example.com", "*.mirror.example.com"]),
    ]
    lab.up("\n---\n".join(objects))
    yield lab
    lab.run("lab", "down")
    assert lab.leftovers() == []


def test_curl_reaches_the_service_by_any_name_below_the_domain(shared):
    """The pool is link-local, which admission allows with a warning."""

    def fetch(where, name):
        report = "%{http_code} %{remote_ip}"
        return shared.in_pod(where, "curl", "-sI", "-m", "20", "-o", "/dev/null", "-w", report, name)

    wait_until(lambda: fetch("blue", "a.mirror.example.com").stdout == f"200 {WILDCARD}")
    assert fetch("blue", "a.B.mirror.example.com").stdout == f"200 {WILDCARD}"
    not_resolved = 6
    assert fetch("blue", "mirror.example.com").returncode == not_resolved
    assert fetch("green", "a.mirror.example.com").returncode == not_resolved


def test_the_kernels_cache_follows_each_change_of_precedence(shared, tmp_path):
    def apply(manifest):
        file = tmp_path / "change.yaml"
        file.write_text(manifest)
        shared.ok("apply", "-f", str(file))

    def wait_until_cached(address):
        def ask():
            assert dig(shared, BUCKET) == address

        wait_until(lambda: dig(shared, BUCKET) == address)
        wait_until(lambda: is_cached(shared, ask))

    apply(ours("DNSZone", "example", "{vpc: blue, domain: example.com}"))
    wait_until(lambda: "SOA" in shared.ok_in_pod("blue", "dig", "+noall", "+answer", "example.com", "SOA"))
    wait_until_cached(WILDCARD)
    apply(ours("DNSRecord", "logs", f"{{zone: example, name: logs.s3, sources: [{{ip: {BY_RECORD}}}]}}"))
    wait_until_cached(BY_RECORD)
    shared.ok("delete", "dnsrecord", "logs")
    wait_until_cached(WILDCARD)
    apply(endpoint("logs", EXACT, [BUCKET]))
    wait_until_cached(EXACT)
    shared.ok("delete", "vpcendpoint", "logs")
    wait_until_cached(WILDCARD)
    shared.ok("delete", "vpcendpoint", "s3")
    wait_until_cached("")
    apply(endpoint("s3", WILDCARD, ["*.s3.example.com", "*.mirror.example.com"]))
    wait_until_cached(WILDCARD)
