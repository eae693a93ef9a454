"""A running node applies changes of the file with `tenancy.allowedServers`."""

import asyncio
from ipaddress import IPv4Network

import pytest

from juneau.control.api.cluster_settings import Installation
from juneau.control.controllers.bootstrap import bootstrap
from juneau.model.tenant_trust import Tenancy
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.node.process import allowed_servers_reload
from juneau.node.process.allowed_servers_reload import AllowedServersFile
from juneau.node.sync.reconciler import NodeReconciler
from juneau.services.built_in.dns.service import DnsService
from juneau.worker.members import claim_of
from tests.manifests.manifest_text import ours, subnet, vpc
from tests.node.served_node import ServedNode
from tests.node.sync.reconciled_node import ControlPlane
from tests.timing.waiting import until

STRICT = Tenancy(strict=True)
BOTH = "192.0.2.53:53\n192.168.7.0/24\n"


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(allowed_servers_reload, "_POLL_S", 0.01)
    made = AllowedServersFile(tmp_path / "servers", STRICT)
    write(made, "")
    return made


def write(file, text):
    """Atomically, as the kubelet does."""
    new = file.path.with_suffix(".new")
    new.write_text(text)
    new.rename(file.path)


@pytest.fixture
async def node(file):
    """Its control plane trusts the tenant, so only the node decides."""
    cluster = ControlPlane(Installation([claim_of(DnsService())]))
    await bootstrap(cluster.store, cluster.installation)
    cluster.start_controllers()
    await cluster.apply(
        vpc("blue", "{virtualServices: {dns: {upstreams: [192.0.2.53]}}}"),
        subnet("a", "blue"),
        ours("NATGateway", "out", "{vpc: blue, allowedPrivateCIDRs: [192.168.7.0/24]}"),
    )
    made = ServedNode(cluster.plane, [DnsService()])
    reconciler = NodeReconciler(cluster.store, made, "here", tenancy=file.read())
    steps = reconciler.run(), file.watch(reconciler.tenancy, reconciler.set_allowed_servers)
    tasks = [asyncio.create_task(step) for step in steps]
    await until(lambda: made.view.all(Gateway) and made.process.host.report.status(["a"]))
    yield made
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    await cluster.stop_controllers()
    await made.close()


def has_dns(node):
    rows = node.process.host.report.status(["a"])
    return bool(rows) and not any(row.error for row in rows)


def state(node):
    return has_dns(node), node.view.all(Gateway)["out"].private


async def test_services_and_gateways_follow_the_file(node, file):
    assert state(node) == (False, ())
    write(file, BOTH)
    await until(lambda: state(node) == (True, (IPv4Network("192.168.7.0/24"),)))
    write(file, "192.0.2.54\n")
    await until(lambda: state(node) == (False, ()))


async def test_an_invalid_or_missing_file_changes_nothing(node, file, caplog):
    write(file, BOTH)
    await until(lambda: has_dns(node))
    write(file, "not a server")
    await until(lambda: "allowed server 'not a server'" in caplog.text)
    file.path.unlink()
    await until(lambda: "No such file" in caplog.text)
    assert node.view.tenancy.servers == tuple(BOTH.split())
    assert caplog.text.count("stay as they are") == 2


def test_the_file_adds_to_the_flags_and_may_be_saved_by_any_editor(tmp_path):
    (tmp_path / "servers").write_bytes(b"\xef\xbb\xbf# sinks\r\n logs.example:514 # TLS\r\n\r\n192.0.2.0/24")
    found = AllowedServersFile(tmp_path / "servers", Tenancy(True, ("ntp.example",))).read()
    assert found == Tenancy(True, ("ntp.example", "logs.example:514", "192.0.2.0/24"))
