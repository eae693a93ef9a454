"""The daemon reads its routes and rules again only after the kernel has reported a change."""

import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from juneau.node.networking.drift_watch import MAX_AGE_S, DriftWatch

pytestmark = pytest.mark.root

SETUP = """
ip link set lo up
ip address add 192.0.2.1/32 dev lo
ip route add 198.51.100.0/24 dev lo table 77
ip rule add lookup 77
nft add table ip ours
echo ready
read end
"""


@pytest.fixture
def netns():
    command = ["unshare", "--net", "sh", "-ec", SETUP]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline()
        yield Path(f"/proc/{holder.pid}/ns/net")


@pytest.fixture
def watch(netns):
    with closing(DriftWatch()) as watch:
        assert watch.is_check_due([netns], now=0)
        watch.record_intact(1)
        yield watch


def test_without_a_change_checks_are_rare(watch, netns):
    assert not watch.is_check_due([netns], now=MAX_AGE_S)
    assert watch.is_check_due([netns], now=MAX_AGE_S + 2)


@pytest.mark.parametrize(
    "change",
    [
        "ip link set lo down",
        "ip address delete 192.0.2.1/32 dev lo",
        "ip route flush table 77",
        "ip rule delete lookup 77",
        "nft flush ruleset",
        "cd /proc/sys/net/ipv4/conf/lo; echo $((! $(cat rp_filter))) >rp_filter",
        "cd /proc/sys/net/ipv4/conf/lo; echo $((! $(cat forwarding))) >forwarding",
        pytest.param("seq -f 'rule add lookup %g' 2000 | ip -batch -", id="more than the socket holds"),
    ],
)
def test_after_a_change_checks_are_due_until_a_later_one_passes(watch, netns, change):
    subprocess.run(["nsenter", f"--net={netns}", "sh", "-ec", change], check=True)
    assert watch.is_check_due([netns], now=2)

    watch.record_intact(2)  # the kernel may not have completed the change yet
    assert all(watch.is_check_due([netns], now=3) for _ in range(10))

    watch.record_intact(4)
    assert not watch.is_check_due([netns], now=5)


def test_a_namespace_that_cannot_be_watched_is_always_checked(watch, tmp_path):
    for now in (2, 4):
        assert watch.is_check_due([tmp_path / "missing"], now)
        watch.record_intact(now + 1)
