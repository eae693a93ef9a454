"""Real curl in Pods without egress, through the HTTP proxy.

The whole lab runs in a network namespace whose only route is to the test's server. So even a proxy with a
defect reaches nothing else.
"""

from __future__ import annotations

import json
import subprocess
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from tests.docs.doc_blocks import block
from tests.harness.measurements import effort, measure
from tests.lab import proxy_peers
from tests.lab.labcli import JUNEAU, NO_DNS_CACHE, LabCli, resident
from tests.manifests.manifest_text import ours, pod, subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

WEB, NODE, SECONDARY = "93.184.216.34", "93.184.216.1", "93.184.216.2"
PEERS = (sys.executable, proxy_peers.__file__)
PAGE = "docs/operate/egress.md"
NEIGHBOUR = """
import http.client, os, socket, statistics, sys
dns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
dns.settimeout(60)
dns.connect(("10.80.0.2", 53))
web = http.client.HTTPConnection(os.environ["http_proxy"].removeprefix("http://"), timeout=60)
def query():
    dns.send(bytes.fromhex("000101000001000000000000076578616d706c6503636f6d0000010001"))
    dns.recv(512)
def request():
    web.request("GET", "http://example.com/")
    assert b" from " in web.getresponse().read()
for call in (query, request):
    times = []
    for _ in range(int(sys.argv[1])):
        began = clock()
        call()
        times.append(clock() - began)
    print(statistics.quantiles(times, n=10)[-1] * 1000)
"""


@contextmanager
def running(*command: str, **options: Any) -> Iterator[None]:
    with subprocess.Popen(["timeout", "1800", *command], stdout=subprocess.PIPE, **options) as process:
        try:
            assert process.stdout.readline() == b"ready\n"
            yield
        finally:
            process.terminate()


def manifests() -> str:
    specs = {
        "blue": yaml.safe_load(block(PAGE, "settings", "yaml"))["spec"],
        "green": {"virtualServices": {"proxy": {"enabled": True, "allow": ["*", "*:9"]}}},
    }
    objects = [
        ours("DNSZone", "example", "{vpc: blue, domain: example.com}"),
        ours("DNSRecord", "example", f"{{zone: example, name: '@', type: A, sources: [{{ip: {WEB}}}]}}"),
    ]
    for name, spec in specs.items():
        client = pod(name, name, "10.80.0.10", "{containers: [{name: main, image: none}]}")
        objects = [vpc(name, json.dumps(spec)), subnet(name, name), client, *objects]
    return "\n---\n".join(objects)


def netns(lab: LabCli, name: str) -> str:
    return f"proxy-{lab.settings.name}-{name}"


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("proxy"))
    node, web = netns(lab, "node"), netns(lab, "web")
    script = f"""
        ip -n {node} link add out up type veth peer name in netns {web}
        ip -n {node} link set lo up
        ip -n {node} address add {NODE}/24 dev out
        ip -n {node} address add {SECONDARY}/24 dev out
        ip -n {web} address add {WEB}/24 dev in
        ip -n {web} link set in up
        openssl req -x509 -newkey ed25519 -noenc -subj /CN=example.com -keyout - > {lab.folder}/web.pem
    """
    with ExitStack() as stack:
        for name in (node, web):
            namespaces.create(name)
            stack.callback(namespaces.remove, name)
        subprocess.run(["sh", "-ec", script], check=True, timeout=60)
        stack.enter_context(running("ip", "netns", "exec", web, *PEERS, "serve", f"{lab.folder}/web.pem"))
        stack.callback(run_inside, namespaces.path(node), partial(lab.run, "lab", "down"))
        run_inside(namespaces.path(node), partial(lab.up, manifests(), NO_DNS_CACHE))
        yield lab
        assert "Traceback" not in lab.log()
    assert lab.leftovers() == []


def curl(lab: LabCli, name: str, *arguments: str) -> list[str]:
    done = lab.in_pod(name, "curl", "-sS", "--cacert", f"{lab.folder}/web.pem", *arguments)
    print(done.stderr)
    return done.stdout.splitlines()


def counters(lab: LabCli, name: str) -> Counter[str]:
    (row,) = (row for row in lab.json("drops")["services"] if (row["vpc"], row["service"]) == (name, "proxy"))
    return Counter(row["events"])


def test_the_example_of_the_document(shared: LabCli):
    works, refused = shared.in_pod("blue", "sh", "-c", block(PAGE, "in a Pod", "sh")).stdout.splitlines()
    assert works.startswith(f"http://example.com/ from {NODE}:")
    assert refused == "juneau proxy: upload.example.org:80: forbidden by spec.virtualServices.proxy.deny"
    wait_until(lambda: block(PAGE, "log", "text").partition(" up=")[0] in shared.log())


@pytest.mark.parametrize("url", ["http://example.com/", "https://example.com/"])
def test_both_connections_are_kept_alive(shared: LabCli, url: str):
    lines = curl(shared, "blue", "-w", "%{num_connects}\n", url, url, url)
    assert lines[0].startswith(f"{url} from {NODE}:")
    assert lines == [lines[0], "1", lines[0], "0", lines[0], "0"]


def test_pods_with_the_same_address_have_the_lists_of_their_own_vpcs(shared: LabCli):
    found = [curl(shared, name, "-w", "%{http_code}", f"http://{WEB}/")[-1] for name in ("blue", "green")]
    assert found == ["403", "200"]


@pytest.mark.parametrize("value", ["1", "0"], ids=["as for keepalived", "default"])
def test_ip_nonlocal_bind_does_not_change_which_addresses_are_the_nodes(shared: LabCli, value: str):
    write = Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text
    in_node = partial(run_inside, namespaces.path(netns(shared, "node")))
    in_node(partial(write, value))
    try:
        urls = [f"http://{host}/" for host in (WEB, NODE, SECONDARY)]
        lines = curl(shared, "green", "-w", "%{http_code}\n", *urls)
    finally:
        in_node(partial(write, "0"))
    assert [line for line in lines if line.isdigit()] == ["200", "403", "403"], lines


def test_each_forbidden_target_gets_403_and_is_counted(shared: LabCli):
    targets = {
        "special": ("127.0.0.1", "0.0.0.0", "169.254.169.254", "[::1]", "[::ffff:127.0.0.1]"),
        "api": ("10.96.0.1",),
        "node": (NODE, SECONDARY),
        "tenant": ("10.80.0.10", "10.80.0.2", "10.244.0.9", "10.96.7.7"),
        "private": ("192.168.77.1",),
        "not_allowed": (f"{WEB}:22",),
    }
    before = counters(shared, "green")
    for scheme, code in (("http", "%{http_code}\n"), ("https", "%{http_connect}\n")):
        urls = [f"{scheme}://{host}/" for hosts in targets.values() for host in hosts]
        lines = curl(shared, "green", "--noproxy", "", "-w", code, *urls)
        assert [line for line in lines if line.isdigit()] == ["403"] * len(urls), lines
    found = counters(shared, "green") - before
    assert [found[f"proxy.forbidden.{why}"] for why in targets] == [2 * len(of) for of in targets.values()]


@pytest.mark.parametrize("mb", [30, pytest.param(1000, marks=pytest.mark.soak)])
@pytest.mark.parametrize("how", ["--no-proxytunnel", "--proxytunnel"])
def test_a_large_file_arrives_unchanged_in_both_directions(
    shared: LabCli, tmp_path: Path, figure: Callable[[str], None], how: str, mb: int
):
    file, (_, proxy), crc = tmp_path / "file", shared.pids(), 0
    (down,) = curl(shared, "blue", how, "-w", "%{time_total}", "-o", str(file), f"example.com/?mb={mb}")
    got, up = curl(shared, "blue", how, "-w", "\n%{time_total}", "-HExpect:", f"-T{file}", "example.com")
    file.unlink()
    for data in proxy_peers.megabytes(mb):
        crc = zlib.crc32(data, crc)
    assert int(got) == crc
    figure(f"{mb} MB, {how}: down {down} s, up {up} s; the proxy {resident(proxy) >> 20} MiB")


@pytest.mark.measures
def test_another_vpc_is_served_during_a_flood(shared: LabCli):
    script = shared.clock() + NEIGHBOUR
    with running(*JUNEAU, "lab", "exec", "green", "--", *PEERS, "flood", WEB, env=shared.env):
        done = shared.in_pod("blue", sys.executable, "-c", script, effort(test="20", bench="100"))
    assert done.returncode == 0, done.stderr
    dns_ms, proxy_ms = map(float, done.stdout.split())
    measure("proxy_flood.dns", dns_ms)
    measure("proxy_flood.proxy", proxy_ms)
