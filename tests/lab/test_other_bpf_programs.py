"""A program that runs before ours opens no way to the node, and the daemon makes ours the first again."""

import json
import os
import signal
import socket
from contextlib import contextmanager

import pytest

from juneau.node.sync import ingress_guard
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import TWO_VPCS, pod
from tests.stand_ins.other_bpf_programs import displace
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

NODE = "192.0.2.1"
BEHIND_NODE = "192.0.2.2"
UPLINK = f"""
ip link add uplink up type veth peer name nowhere
ip link set nowhere up
ip address add {NODE}/24 dev uplink
sysctl net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with isolated_host(tmp_path_factory.mktemp("lab")) as made:
        made.shell(UPLINK)
        made.up(TWO_VPCS + pod("a", "blue", "10.80.0.10"))
        yield made
        made.ok("lab", "down")
        assert made.shell("nft list tables") == ""


@contextmanager
def stopped_daemon(lab):
    pid = lab.status()["nodePid"]
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_bypassed_packets_are_dropped_until_our_program_is_first_again(lab):
    ifindex = json.loads(lab.ok_in_pod("a", "ip", "-j", "link", "show", "eth0"))[0]["link_index"]
    [veth] = [link for link in json.loads(lab.shell("ip -j link")) if link["ifindex"] == ifindex]
    table = ingress_guard.rules(lab.settings.plane).table

    with stopped_daemon(lab), lab.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as server:
        server.bind((NODE, 7070))
        lab.inside(lambda: displace(ifindex))

        # The node does not answer ARP, so the Pod must be told its MAC address.
        lab.ok_in_pod("a", "ip", "route", "add", "192.0.2.0/24", "dev", "eth0")
        lab.in_pod("a", "ping", "-c1", "-W0.2", NODE)
        assert lab.shell(f"ip neigh show dev {veth['ifname']}") == ""
        lab.ok_in_pod("a", "ip", "neigh", "flush", "dev", "eth0")
        for address in (NODE, BEHIND_NODE):
            lab.ok_in_pod("a", "ip", "neigh", "replace", address, "lladdr", veth["address"], "dev", "eth0")
            lab.ok_in_pod("a", "bash", "-c", f"echo >/dev/udp/{address}/7070")

        wait_until(lambda: lab.inside(table.counters) == {"bypassed": 2})
        with pytest.raises(BlockingIOError):
            server.recv(1, socket.MSG_DONTWAIT)
        assert lab.shell("ip -4 neigh show dev uplink") == "", "the node has tried to forward it"

    wait_until(lambda: f"displaced on {veth['ifname']}: " in lab.log())
    assert "'agent'" in lab.log()
    lab.ok_in_pod("a", "ping", "-c1", "-W60", "10.80.0.1")
    wait_until(lambda: "nft.bypassed" in lab.ok("drops"))


def test_the_rule_is_restored(lab):
    rules = ingress_guard.rules(lab.settings.plane)
    lab.shell(f"nft delete table {rules.table}")
    wait_until(lambda: lab.inside(rules.are_there))


def test_doctor_loads_the_programs_beside_the_daemon(lab):
    def kernel_state():
        pins = {pin.name: pin.inode() for pin in os.scandir(lab.settings.plane.pin_path)}
        return pins, lab.shell("ip -o link; nft list ruleset")

    before = kernel_state()
    assert "ok    BPF programs: the kernel accepts them" in lab.ok("doctor")
    assert kernel_state() == before
