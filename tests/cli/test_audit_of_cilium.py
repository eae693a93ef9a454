"""`kubectl juneau audit` names each setting of Cilium that breaks juneau, with the value to set."""

import io
import json
from contextlib import contextmanager
from zipfile import ZipFile

import pytest

from juneau.cli.kubectl import sysdump
from juneau.cli.kubectl.cluster_client import Forbidden
from tests.cli.simulated_cluster import world

CNI = "cni.exclusive=false"
SOCKETS = "socketLB.hostNamespaceOnly=true"
ROUTING = "bpf.hostLegacyRouting=true"
NO_KUBE_PROXY = "kube-proxy-replacement=true bpf-lb-sock-hostns-only=true"


def config_map(options, namespace="cilium"):
    made = {"metadata": {"name": "cilium-config", "namespace": namespace}}
    if options:
        made["data"] = dict(option.split("=") for option in options.split())
    return made


@contextmanager
def cluster_with(list_config_maps, *objects):
    with world() as cluster:
        stored_items = cluster.items

        def items(kinds, *options):
            if kinds == "configmaps":
                return list_config_maps()
            if "namespaces" in kinds:
                return [*stored_items(kinds, *options), *objects]
            return stored_items(kinds, *options)

        cluster.items = items
        yield cluster


def audit(list_config_maps, *objects):
    with cluster_with(list_config_maps, *objects) as cluster:
        return cluster.run("audit")


@pytest.mark.parametrize(
    ("options", "values_to_set"),
    [
        ("", []),
        ("cni-exclusive=True", [CNI]),
        ("cni-exclusive=false enable-bpf-masquerade=true", []),
        ("bpf-lb-sock=true", [SOCKETS]),
        ("kube-proxy-replacement=true bpf-lb-sock=false", [SOCKETS]),
        (NO_KUBE_PROXY, []),
        (f"{NO_KUBE_PROXY} enable-bpf-masquerade=true", [ROUTING]),
        (f"{NO_KUBE_PROXY} enable-bpf-masquerade=true enable-host-legacy-routing=true", []),
        (f"{NO_KUBE_PROXY} enable-ipv4-masquerade=false enable-ipv6=false", [ROUTING]),
        (f"{NO_KUBE_PROXY} enable-ipv4-masquerade=false enable-ipv6=true", []),
        ("cni-exclusive=true kube-proxy-replacement=strict enable-bpf-masquerade=1", [CNI, SOCKETS, ROUTING]),
    ],
)
def test_each_conflict_is_a_problem(options, values_to_set):
    report = audit(lambda: [config_map(options)])

    assert [problem["advice"].split()[1] for problem in report.problems] == values_to_set
    assert report.facts["cilium"] == ["checked the settings in ConfigMap cilium/cilium-config"]


@pytest.mark.parametrize(
    ("options", "beginning"),
    [
        ("datapath-mode=veth enable-bandwidth-manager=true", f"set {ROUTING}"),
        ("enable-bbr=true", f"set {ROUTING}"),
        ("enable-bandwidth-manager=true enable-bbr=true enable-bbr-hostns-only=true", f"set {ROUTING}"),
        ("enable-bandwidth-manager=true enable-bbr=true", "first turn off BBR for Pods,"),
        ("enable-ipv4-big-tcp=true", "first turn off BIG TCP,"),
        ("datapath-mode=netkit-l2", "first turn off netkit"),
        ("enable-ipv6-big-tcp=true datapath-mode=netkit", "first turn off BIG TCP and netkit"),
    ],
)
def test_the_advice_on_host_routing_keeps_the_agents_running(options, beginning):
    [problem] = audit(lambda: [config_map(f"{NO_KUBE_PROXY} enable-bpf-masquerade=true {options}")]).problems

    assert problem["advice"].startswith(beginning)
    assert ROUTING in problem["advice"]
    assert "node.encryption=required" in problem["advice"]


def test_without_the_permission_it_says_that_it_has_not_checked():
    def refuse():
        raise Forbidden("no permission")

    report = audit(refuse)
    assert report.facts["not checked"] == ["Cilium's settings, if the cluster has Cilium: no permission"]
    assert report.problems == []


def test_the_config_map_of_a_tenant_is_ignored():
    labels = {"juneau.loutres.me/subnet": "ada"}
    tenant = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "ada", "labels": labels}}
    report = audit(lambda: [config_map("cni-exclusive=true", "ada")], tenant)

    assert "cilium" not in str((report.facts, report.problems))


def test_a_sysdump_has_the_conflicts_but_no_other_option(monkeypatch):
    monkeypatch.setattr(sysdump, "_archive_entries", lambda cluster: [("versions.txt", str)])
    file = io.BytesIO()
    with cluster_with(lambda: [config_map("cni-exclusive=true token=secret")]) as cluster:
        assert sysdump.write_sysdump(cluster, file) == []

    with ZipFile(file) as archive:
        [problem] = json.loads(archive.read("audit.json"))
    assert CNI in problem["advice"]
    assert "secret" not in str(problem)
