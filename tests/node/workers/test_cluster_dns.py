"""A worker's resolv.conf names the cluster DNS while that can answer. The built-in services' never does."""

import asyncio
from ipaddress import IPv4Address, IPv4Network
from unittest.mock import Mock

import pytest
import typer

from juneau.cli.third_party_service_flags import parse_cluster_dns
from juneau.model.cluster import ClusterView, EndpointSlice, Service, SliceAddress
from juneau.node.networking.rule_keeper import RuleKeeper
from juneau.node.workers import workers as workers_module
from juneau.packetplane import PlaneSettings
from juneau.supervision import nameservers
from juneau.supervision.nameservers import ClusterDns, Texts

DNS = ClusterDns(IPv4Address("10.96.0.53"), "cluster.local")
OF_NODE = "nameserver 192.0.2.1\nsearch corp.example\noptions edns0\n"


@pytest.mark.parametrize(
    ("namespace", "is_ready", "found"),
    [
        ("kube-system", True, DNS),
        ("kube-system", False, DNS._replace(is_ready=False)),
        ("tenant", True, None),
    ],
)
def test_it_is_the_service_in_kube_system_once_that_has_a_ready_endpoint(namespace, is_ready, found):
    view = ClusterView()
    view.put(Service(namespace, "kube-dns", cluster_ip=DNS.address))
    backend = SliceAddress(IPv4Address("10.244.0.2"), ready=is_ready)
    view.put(EndpointSlice(namespace, "kube-dns-1", "kube-dns", addresses=(backend,)))
    assert nameservers.cluster_dns(view, is_in_lab=False) == found


@pytest.mark.parametrize("is_worker", [True, False])
def test_only_the_copy_of_a_worker_follows_it(tmp_path, is_worker):
    path, copy = tmp_path / "resolv.conf", nameservers.Copy()
    copy.create(path, is_worker=is_worker)
    copy.set_cluster_dns(DNS)
    copy.update(Texts(OF_NODE, OF_NODE))
    with_cluster = [
        "nameserver 10.96.0.53",
        "options edns0",
        "search svc.cluster.local cluster.local corp.example",
    ]
    assert path.read_text().splitlines() == (with_cluster if is_worker else OF_NODE.splitlines())
    copy.set_cluster_dns(None)
    assert path.read_text() == OF_NODE


def test_a_service_of_a_vpc_is_never_the_cluster_dns():
    view = ClusterView()
    view.put(Service("kube-system", "kube-dns", vpc="blue", cluster_ip=DNS.address))
    backend = SliceAddress(IPv4Address("10.80.0.10"), ready=True)
    view.put(EndpointSlice("kube-system", "kube-dns-1", "kube-dns", addresses=(backend,)))
    assert nameservers.cluster_dns(view, is_in_lab=False) is None


def test_only_a_lab_derives_the_address_from_the_service_cidr():
    view = ClusterView(service_cidr=IPv4Network("10.96.0.0/16"))
    assert nameservers.cluster_dns(view, is_in_lab=True).address in view.service_cidr
    assert nameservers.cluster_dns(view, is_in_lab=False) is None


def test_the_operators_address_needs_no_service_and_takes_precedence():
    view = ClusterView()
    view.put(Service("kube-system", "kube-dns", cluster_ip=DNS.address))
    named = parse_cluster_dns("169.254.20.10")
    assert list(nameservers.candidates(view, named)) == [DNS._replace(address=named)]


@pytest.mark.parametrize("text", ["kube-dns", "fd00::a", "127.0.0.53", "0.0.0.0"])
def test_an_address_that_no_pod_could_use_is_refused(text, capsys):
    with pytest.raises(typer.Exit):
        parse_cluster_dns(text)
    assert f"--cluster-dns {text}: " in capsys.readouterr().err


async def test_the_egress_rules_follow_the_service(monkeypatch):
    written = asyncio.Queue()
    monkeypatch.setattr(workers_module, "in_thread", written.put)
    view = ClusterView()
    workers = workers_module.Workers(
        Mock(settings=PlaneSettings()), Mock(), lambda: view, Mock(), RuleKeeper()
    )
    await workers._keep_rules()
    await written.get()

    service = Service("kube-system", "kube-dns", cluster_ip=DNS.address)
    view.put(service)
    await workers.sync()
    written.get_nowait()
    assert workers.rules.sets == {"cluster_dns": {DNS.address}}

    view.remove(service)
    workers.remove(service)
    await written.get()
    assert workers.rules.sets == {"cluster_dns": set()}


@pytest.mark.parametrize("loopback", ["nameserver 127.0.0.53", "nameserver\t127.0.0.1", "nameserver  ::1"])
def test_a_worker_gets_no_loopback_nameserver(tmp_path, monkeypatch, loopback):
    path = tmp_path / "resolv.conf"
    monkeypatch.setattr(nameservers, "_RESOLV_CONF", path)
    monkeypatch.setattr(nameservers, "_REAL_RESOLV_CONF", tmp_path / "missing")
    rest = "nameserver fe80::1%eth0\noptions ndots:2\nsearch .\n"
    path.write_text(f"{loopback}\n{rest}")
    assert nameservers.read().of_workers == rest
    path.write_text(f"{loopback}\nsearch a\n")
    assert nameservers.read().of_workers == ""
