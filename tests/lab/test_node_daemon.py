"""The node daemon can be killed at any time. The next one corrects what changed meanwhile."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

MANY = 40
SUBNETS = "".join(
    "---\napiVersion: juneau.loutres.me/v1alpha1\nkind: Subnet\n"
    f"metadata: {{name: n{n}}}\nspec: {{vpc: green, cidr: 10.81.{n}.0/24}}\n"
    for n in range(MANY)
)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("shared"))
    lab.up(TWO_VPCS + pod("a", "blue", "10.80.0.10") + pod("b", "green", "10.80.0.10"))
    yield lab
    assert lab.ok("audit") == "nothing found\n"
    lab.ok("lab", "down")
    assert lab.leftovers() == []


def kill_daemon(lab: LabCli) -> int:
    pid: int = lab.status()["nodePid"]
    os.kill(pid, signal.SIGKILL)
    return pid


def wait_restarted(lab: LabCli, old: int) -> None:
    wait_until(lambda: lab.status()["nodePid"] != old)


def resolves(lab: LabCli, name: str, server: str = "10.80.0.2") -> bool:
    """Return whether the resolver answers a Pod."""
    query = ["dig", "+time=1", "+tries=1", "+short", f"@{server}", "dns-version.cluster.local", "TXT"]
    return lab.in_pod(name, *query).stdout == '"1.1.0"\n'


def bound(lab: LabCli) -> set[str]:
    """Return the Subnets in which DNS is bound."""
    return {row["subnet"] for row in lab.status()["services"] if not row["error"]}


def test_pods_reach_each_other_and_the_resolver_after_a_restart(shared: LabCli):
    shared.ok("apply", "-f", shared.write(pod("c", "blue", "10.80.0.11"), "c.yaml"))
    shared.ok("wait", "pod", "c")
    old = kill_daemon(shared)
    ping = shared.in_pod("a", "ping", "-c1", "-W30", "10.80.0.11")
    assert ping.returncode == 0, "the kernel connects Pods of a Subnet without the daemon"
    wait_restarted(shared, old)
    wait_until(lambda: resolves(shared, "a") and resolves(shared, "b") and resolves(shared, "c"))


def test_a_daemon_killed_during_a_change(shared: LabCli):
    path = shared.write(SUBNETS, "many.yaml")
    applying = shared.start("apply", "-f", path)
    assert applying.stdout is not None
    applying.stdout.readline()
    old = kill_daemon(shared)
    assert applying.communicate(timeout=60)[1] == ""
    wait_restarted(shared, old)
    names = {f"n{n}" for n in range(MANY)}
    wait_until(lambda: bound(shared) == {"default", "blue", "green"} | names)
    shared.ok("delete", "-f", path)
    wait_until(lambda: bound(shared) == {"default", "blue", "green"})


@pytest.mark.usefixtures("working_bpftool")
def test_objects_deleted_while_the_daemon_was_down(shared: LabCli):
    path = shared.write(SUBNETS.split("---\n")[1] + "---\n" + pod("gone", "n0"), "one.yaml")
    shared.ok("apply", "-f", path)
    shared.ok("wait", "pod", "gone")
    before = entries(shared, "subnet_map")
    old: int = shared.status()["nodePid"]
    os.kill(old, signal.SIGSTOP)  # so that the next one does not start yet
    try:
        shared.ok("delete", "-f", path, "--no-wait")
    finally:
        os.kill(old, signal.SIGKILL)
    wait_restarted(shared, old)
    wait_until(lambda: bound(shared) == {"default", "blue", "green"})
    wait_until(lambda: len(entries(shared, "subnet_map")) == len(before) - 1)
    wait_until(lambda: shared.run("get", "pod", "gone").returncode == 1)


@pytest.mark.usefixtures("working_bpftool")
def test_a_malformed_object_does_not_stop_the_daemon(shared: LabCli):
    pid = shared.status()["nodePid"]
    before = [entries(shared, name) for name in ("nic_map", "arp_table")]
    pod_ref = {"name": "x", "uid": "x", "interface": "eth0"}
    spec = {"nodeName": "lab", "subnet": "blue", "hostInterface": "lo", "podRef": pod_ref}
    spec |= {"address": "300.1.1.1", "macAddress": "02:00:00:00:00:01"}
    kind = {"apiVersion": "juneau.loutres.me/v1alpha1", "kind": "NetworkEndpoint"}
    endpoint = json.dumps(kind | {"metadata": {"name": "x"}, "spec": spec})
    shared.ok("apply", "-f", shared.write(endpoint, "x.yaml"))
    shared.ok("apply", "-f", shared.write(pod("later", "blue", command=["sleep", "infinity"]), "later.yaml"))
    shared.ok("wait", "pod", "later")
    assert shared.status()["nodePid"] == pid
    shared.ok("delete", "pod/later", "networkendpoint/x")
    wait_until(lambda: [entries(shared, name) for name in ("nic_map", "arp_table")] == before)


@pytest.mark.usefixtures("working_bpftool")
def test_maps_emptied_by_hand_are_filled_again(shared: LabCli):
    names = ("nic_map", "subnet_map", "virtual_service_map", "arp_table")
    before = {name: entries(shared, name) for name in names}
    assert all(before.values())
    unknown = shared.json("drops")["plane"]["bpf.unknown_nic"]
    pid = shared.status()["nodePid"]
    os.kill(pid, signal.SIGSTOP)  # its next resync may be due at any moment
    try:
        for name, keys in before.items():
            for key in keys:
                bpftool("map", "delete", "pinned", str(pinned(shared, name)), "key", "hex", *key)
        assert not resolves(shared, "a")
    finally:
        os.kill(pid, signal.SIGCONT)
    assert shared.json("drops")["plane"]["bpf.unknown_nic"] > unknown
    wait_until(lambda: {name: entries(shared, name) for name in names} == before)
    wait_until(lambda: resolves(shared, "a"))


def pinned(lab: LabCli, name: str) -> Path:
    return Path(lab.settings.plane.pin_path) / name


def entries(lab: LabCli, name: str) -> set[tuple[str, ...]]:
    """Return the keys in a pinned map, each as hexadecimal bytes."""
    dumped = json.loads(bpftool("-j", "map", "dump", "pinned", str(pinned(lab, name))))
    return {tuple(byte.removeprefix("0x") for byte in entry["key"]) for entry in dumped}


def bpftool(*arguments: str) -> str:
    done = subprocess.run(["bpftool", *arguments], check=True, capture_output=True, text=True, timeout=60)
    return done.stdout
