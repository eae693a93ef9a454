"""The node daemon leaves ordinary Pods alone, and restores the rules and routes that other processes
remove."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from juneau.node.workers import egress_rules
from tests.harness.measurements import measure_seconds
from tests.lab.labcli import TWO_VPCS, LabCli
from tests.lab.probe_lab import ADDRESS, SERVE, SLEEP, call
from tests.manifests.manifest_text import pod, subnet
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

GONE, SHARED = "10.80.0.99", "10.244.0.99"


def serving(name: str, port: int) -> dict:
    command = ["python3", "-c", SERVE, str(port), f"{name}:{port}"]
    return {"name": f"port{port}", "image": "none", "command": command}


def probed(vpc: str, ports: str, *serves: int, name: str = "", address: str = ADDRESS) -> str:
    """Return a Pod of a VPC that serves at `serves`, with `ports` as the webhook writes them."""
    containers = [serving(vpc, port) for port in serves]
    text = pod(name or f"{vpc}-server", vpc, address, json.dumps({"containers": containers}))
    return text.replace("annotations: {", f"annotations: {{juneau.loutres.me/probe-ports: '{ports}', ", 1)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("shared"))
    kubelet = {"hostNetwork": True, "containers": [{"name": "main", "image": "none", "command": SLEEP}]}
    pods = [probed("green", "20030=8080", 8080), pod("kubelet", spec=json.dumps(kubelet))]
    lab.up(
        "---\n".join([TWO_VPCS, *pods]),
        "--service",
        f"{Path(__file__).parent}/well_behaved_service.py:Neighbour",
    )
    wait_until(lambda: call(lab, "kubelet", ADDRESS, 20030).startswith("green"))
    yield lab
    lab.ok("lab", "down")
    assert lab.leftovers() == []


def test_a_stale_probe_port_fails_at_once(shared: LabCli):
    """The kubelet has no time limit for hooks. The daemon removes the route with its next resync."""
    shared.ok("apply", "-f", shared.write(probed("blue", "20022=8080", 8080, name="gone", address=GONE)))
    wait_until(lambda: call(shared, "kubelet", GONE, 20022).startswith("blue:8080"))
    shared.ok("delete", "pod", "gone")
    wait_until(lambda: re.search("refused|unreachable", call(shared, "kubelet", GONE, 20022)))
    assert "unreachable" in call(shared, "kubelet", ADDRESS, 20022), "it never had a route"


def test_an_ordinary_pod_with_the_same_address_keeps_its_ports(shared: LabCli):
    """The Subnet is inside the cluster's Pod range. The ordinary Pod keeps a probe port that it names."""
    inside = subnet("inside", "blue", "10.244.0.0/24")
    tenant = probed("inside", "20025=8080,20026=9090", 8080, 9090, address=SHARED)
    containers = [serving("ordinary", port) for port in (27017, 20026)]
    containers[1]["readinessProbe"] = {"tcpSocket": {"port": 20026}}
    ordinary = pod("ordinary", "default", SHARED, json.dumps({"containers": containers}))
    shared.ok("apply", "-f", shared.write("---\n".join([inside, tenant, ordinary])))
    for port, answer in ((20025, "inside:8080"), (27017, "ordinary:27017"), (20026, "ordinary:20026")):
        wait_until(lambda port=port, answer=answer: call(shared, "kubelet", SHARED, port).startswith(answer))
    assert f"at {SHARED}:20026 reach the ordinary Pod default/ordinary" in shared.ok("lab", "logs")
    shared.ok("delete", "pod", "ordinary")
    wait_until(lambda: call(shared, "kubelet", SHARED, 20026).startswith("inside:9090"))


@pytest.mark.measures
@pytest.mark.parametrize(
    "damage",
    [
        "while ip rule delete lookup 6976877; do :; done",
        "ip route flush table 6976877",
        "ip route flush dev juneau0",
        "ip address flush dev juneau0",
        "ip link set juneau0 down",
        "ip link delete juneau0",
        "nft flush ruleset",
        "sysctl -w net.ipv4.conf.juneau0.rp_filter=1 net.ipv4.conf.juneau0.forwarding=0",
    ],
)
def test_what_another_process_removes_is_restored(shared: LabCli, damage: str):
    """Twice, because the daemon's resync every 30 seconds may be the first to notice."""

    def on_node(script: str) -> str:
        enter = ("ip", "netns", "exec", f"juneau.{shared.env['JUNEAU_LAB']}.node")
        return subprocess.run([*enter, "sh", "-c", script], capture_output=True, text=True, check=True).stdout

    def state() -> list[str]:
        settings = "sysctl net.ipv4.conf.juneau0.rp_filter net.ipv4.conf.juneau0.forwarding || :"
        lines = on_node(f"ip rule; ip -4 route show table all; nft list ruleset; {settings}").splitlines()
        # The bridge has lost its last Pod, which the kernel notes in routes up to a second later.
        return sorted(
            line.replace(" linkdown", "") if "juneau0" not in line else line
            for line in lines
            if GONE not in line
        )

    def restorations() -> int:
        return shared.ok("lab", "logs").count("restored what another process has removed")

    before, count = state(), restorations()
    assert any(line.startswith("10.96.0.0/") for line in before)
    for _ in range(2):
        on_node(damage)
        with measure_seconds("node.restored"):
            wait_until(lambda: state() == before)
    wait_until(lambda: call(shared, "kubelet", ADDRESS, 20030) == "green:8080 10.80.0.1 4")
    wait_until(lambda: restorations() > count)


def test_the_rules_for_workers_are_restored(shared: LabCli):
    rules = egress_rules.rules(shared.settings.plane.tap_name, shared.settings.plane.tunnel_port)
    nft = ["ip", "netns", "exec", f"juneau.{shared.env['JUNEAU_LAB']}.node", "nft"]
    listing = [*nft, f"list table {rules.table}"]
    before = subprocess.check_output(listing)
    message = f"has removed: rules of the nftables table {rules.table}"
    earlier = shared.ok("lab", "logs").count(message)  # `nft flush ruleset` removes this table too
    subprocess.run([*nft, f"delete table {rules.table}"], check=True)
    wait_until(lambda: shared.ok("lab", "logs").count(message) > earlier)
    assert subprocess.check_output(listing) == before
