"""A node whose CNI plugin has a WireGuard interface warns, and `kubectl juneau audit` shows it."""

import secrets
import subprocess

import pytest

from juneau.cli.kubectl import encryption_warning
from juneau.cli.kubectl.cluster_client import Cluster, Forbidden
from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from juneau.node.object_warnings import NodeEvents
from juneau.node.process import doctor, wireguard_bypass_warning


class ClusterWithEvents(Cluster):
    def __init__(self):
        super().__init__()
        self.events = []

    def add(self, key, reason, message):
        self.events.append({"involvedObject": {"name": key.name}, "reason": reason, "message": message})

    def items(self, *arguments):
        return self.events


@pytest.mark.root
@pytest.mark.parametrize(
    ("interface", "plugin"),
    [("cilium_wg0", "Cilium"), ("wireguard.cali", "Calico"), ("flannel-wg", "flannel"), ("flannel.1", "")],
)
def test_each_plugin_is_named_once_with_its_nodes(interface, plugin):
    """Only the interface's name counts, so a veth will do."""
    name, cluster, events = f"jtest.{secrets.token_hex(4)}", ClusterWithEvents(), NodeEvents()
    events.sink = cluster.add
    namespaces.create(name)
    try:
        subprocess.run(["ip", "-n", name, "link", "add", interface, "type", "veth"], check=True)
        for node in "abcdefgg":
            run_inside(namespaces.path(name), lambda node=node: wireguard_bypass_warning.check(events, node))
    finally:
        namespaces.remove(name)
    found = [
        (label, text.partition(" encrypts")[0])
        for label, text in encryption_warning.unencrypted_overlay_warnings(cluster)
    ]
    assert found == ([("warning", f"on a, b, c, d, e and 2 more nodes, {plugin}")] if plugin else [])
    assert list(encryption_warning.unencrypted_overlay_warnings(cluster, required_on=list("abcdefg"))) == []


@pytest.mark.root
def test_doctor_only_warns_of_a_kernel_without_wireguard():
    made = subprocess.run(
        ["unshare", "--net", "ip", "link", "add", "w", "type", "wireguard"], capture_output=True
    )
    check = doctor._wireguard()
    assert check.ok == (made.returncode == 0)
    assert not check.needed


def test_a_user_who_may_not_read_events_is_told_so():
    class Restricted(Cluster):
        def items(self, *arguments):
            raise Forbidden("you lack a permission")

    expected = [("not checked", "encryption between nodes: you lack a permission")]
    assert list(encryption_warning.unencrypted_overlay_warnings(Restricted())) == expected
