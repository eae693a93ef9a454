"""The most expensive objects that admission accepts stall neither another tenant's DNS nor its changes.

Each kind has a tenant of its own, whose objects stay. The test uses a small part of each limit, and the bench
all of it.
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from statistics import quantiles
from subprocess import PIPE

import pytest

from juneau.node.observe import client
from tests.harness.measurements import effort, measure
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import NO_DNS_CACHE
from tests.manifests.large_objects import WORST, Place
from tests.manifests.manifest_text import ours, pod, service, subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.measures]

NEIGHBOUR = str(Path(__file__).with_name("neighbour_tenant_client.py"))
SPEC = "{service: {consume: true}, virtualServices: {dns: {upstreams: []}}}"
OPEN = "{service: {provider: {natSourceSubnet: %s, nodePorts: true}}}"
BOB = (
    vpc("bob", SPEC),
    subnet("bob", "bob"),
    pod("bob", "bob", "10.80.0.10"),
    service("bob", "{clusterIP: 10.96.7.7, ports: [{port: 80, protocol: UDP}]}", "bob"),
    """{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4,
       metadata: {name: bob, labels: {kubernetes.io/service-name: bob}},
       ports: [{port: 1, protocol: UDP}], endpoints: [{addresses: [10.80.0.10]}]}\n""",
    ours("DNSZone", "bob", "{vpc: bob, domain: bob.example}"),
    ours("DNSRecord", "bob", "{zone: bob, name: www, sources: [{ip: 192.0.2.250}]}"),
)


def place_of(kind):
    name = kind.replace("_", "-")
    return Place(name, name, name, scale=effort(test=0.02, bench=1.0))


def tenant(kind):
    name = place_of(kind).vpc
    yield vpc(name, OPEN % name if kind == "load_balancer" else SPEC)
    yield subnet(name, name)
    labels = f"{{juneau.loutres.me/subnet: {name}}}"
    yield f"{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}, labels: {labels}}}}}\n"
    if kind == "network_policy":
        yield f"{{apiVersion: v1, kind: Pod, metadata: {{name: selected, namespace: {name}}}, spec: {{}}}}\n"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with isolated_host(tmp_path_factory.mktemp("worst")) as lab:
        lab.up("---\n".join([*BOB, *(each for kind in WORST for each in tenant(kind))]), NO_DNS_CACHE)
        yield lab


@contextmanager
def neighbour(lab, *arguments):
    """Yield a list that afterwards has the seconds of each step. No step may fail."""
    took = []
    with lab.start_in_pod("bob", sys.executable, NEIGHBOUR, *arguments, stdin=PIPE) as process:
        assert process.stdout.readline() == "ready\n", process.communicate(timeout=60)
        yield took
        output, errors = process.communicate(timeout=280)
    assert process.returncode == 0, errors
    took += json.loads(output)


@contextmanager
def unharmed(lab, figure, what):
    with neighbour(lab, "dns") as queries, neighbour(lab, "changes", str(lab.state.api)) as changes:
        yield
    p99, slowest = 1000 * quantiles(queries, n=100, method="inclusive")[98], max(changes)
    measure("worst_object.dns", p99)
    measure("worst_object.change", slowest)
    if effort(test=False, bench=True):
        figure(f"{what}: DNS p99 {p99:.1f} ms, worst {1000 * max(queries):.0f} ms; a change {slowest:.2f} s")


def manifest(lab, kind, scale):
    place = place_of(kind)
    documents = WORST[kind](place._replace(scale=place.scale * scale))
    for container in (each for found in documents for each in found.get("spec", {}).get("containers", ())):
        del container["command"]  # running them is the kubelet's work, which a lab would do in its API server
    return lab.write("\n---\n".join(map(json.dumps, documents)), f"{kind}-{scale}.yaml")


@pytest.mark.parametrize("kind", WORST)
def test_another_tenant_beside_the_worst_objects(shared, figure, kind):
    """In the bench, their tenant changes them again as soon as the node has applied them."""
    manifests = cycle([manifest(shared, kind, scale) for scale in effort(test=[1], bench=[1, 0.99])])
    with unharmed(shared, figure, kind):
        end = time.monotonic() + effort(test=0, bench=8)
        while True:
            shared.ok("apply", "-f", next(manifests))
            wait_until(lambda: client.get(shared.state.control, "progress")["idle"])
            if time.monotonic() >= end:
                break
    assert "Traceback" not in (log := shared.log()), log


def test_another_tenant_beside_the_worst_objects_of_all_kinds_at_rest(shared, figure):
    """The bench waits for the node's periodic resync of all maps."""
    with unharmed(shared, figure, "at rest"):
        time.sleep(effort(test=0, bench=35))
    assert "Traceback" not in (log := shared.log()), log
