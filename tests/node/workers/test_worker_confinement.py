"""Which network a worker is put into, and that it loses an address which it does not release.

Nothing here starts a process or changes the kernel: those calls are recorded instead.
"""

import asyncio
from dataclasses import replace
from ipaddress import IPv4Network
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock, call

import pytest

from juneau.linux import namespaces
from juneau.model.cluster import ClusterView, Pod, Subnet, Vpc
from juneau.model.ids import Mac, TenantId, Vip
from juneau.node.address_table import AddressTable
from juneau.node.networking.rule_keeper import RuleKeeper
from juneau.node.node import Node
from juneau.node.workers import worker_lifecycle
from juneau.node.workers import workers as workers_module
from juneau.services.packages import ServicePackage
from juneau.supervision.config import Profile, Sandbox
from juneau.supervision.settings import WorkerSettings
from juneau.supervision.worker_program import sandboxed_workers
from juneau.worker.process import sandbox
from tests.stand_ins.null_plane import NullPlane

MAC = Mac(bytes(6))
CIDR = IPv4Network("10.80.0.0/24")
BLUE = Subnet("blue", "a", 5, CIDR, CIDR[1], MAC, CIDR[2], services=(("echo", CIDR[20]),))
ECHO = Vip(TenantId(2, 5), CIDR[20], MAC)
CLUSTER_IPS = IPv4Network("10.96.0.0/16")
LAB = Path("/no/such/netns")


@pytest.fixture
def namespaces_entered(monkeypatch):
    """Record the namespace of each call to nftables, instead of making the call."""
    entered = []
    monkeypatch.setattr(workers_module, "run_inside", lambda netns, work: entered.append(netns) or True)
    monkeypatch.setattr(workers_module, "PackageSocket", Mock(return_value=AsyncMock()))
    return entered


async def start(workers, netns):
    settings = WorkerSettings(Path("/no/such/place"), netns=netns)
    packages = [ServicePackage("echo", ())]
    await workers.start(packages, settings, cluster_ips=CLUSTER_IPS)
    return sandboxed_workers(packages, settings)


def workers_of(view, maps=None):
    addresses = AddressTable(maps or Mock(), lambda: view)
    plane = MagicMock(settings=NullPlane.settings)
    return workers_module.Workers(plane, addresses, lambda: view, Mock(by_ifindex={}), RuleKeeper())


@pytest.mark.parametrize("netns", [LAB, None])
async def test_a_worker_is_in_the_namespace_that_has_its_rules(namespaces_entered, netns):
    workers = workers_of(ClusterView())
    [plan] = await start(workers, netns)
    assert plan.sandbox.netns == netns
    assert await workers._has_rules()
    await workers.close()
    assert namespaces_entered == [netns] * 3  # to write, check and remove the rules


@pytest.mark.parametrize(("netns", "exceptions"), [(LAB, 2), (None, 0)])
async def test_only_a_lab_opens_the_host_link_and_only_for_cluster_ips(namespaces_entered, netns, exceptions):
    workers = workers_of(ClusterView())
    await start(workers, netns)
    rules = [rule for chain in workers.rules.chains for rule in chain.rules]
    await workers.close()
    opening = [rule for rule in rules if rule.endswith("accept") and " 53 accept" not in rule]
    assert len(opening) == exceptions
    assert all(rule.endswith(f"oifname juneau0 ip daddr {CLUSTER_IPS} accept") for rule in opening)


@pytest.mark.parametrize("are_there", [True, False])
async def test_the_node_restores_the_rules_once_they_are_missing(namespaces_entered, monkeypatch, are_there):
    node = Node(NullPlane())
    node.plane.handover = Mock()
    await start(node.workers, LAB)
    monkeypatch.setattr(workers_module, "run_inside", lambda netns, work: are_there)
    restored = await node.restore()
    await node.close()
    assert len(restored) == (0 if are_there else 1)


def test_the_sandbox_enters_the_given_namespace(monkeypatch):
    class Stop(Exception):
        pass

    set_netns = Mock()
    unshare = Mock(side_effect=Stop)
    monkeypatch.setattr(sandbox.os, "umask", Mock())
    monkeypatch.setattr(namespaces, "set_netns", set_netns)
    monkeypatch.setattr(namespaces, "unshare", unshare)
    with pytest.raises(Stop):
        sandbox.enter(Sandbox(1, Path("/no/such/place"), netns=LAB), Profile())
    assert set_netns.call_args_list == [call(str(LAB))]
    assert not unshare.call_args.args[0] & namespaces.CLONE_NEWNET


@pytest.mark.parametrize("has_pod", [False, True])
async def test_a_disabled_service_loses_its_address_after_the_grace_or_at_once_to_a_pod(
    namespaces_entered, monkeypatch, has_pod
):
    monkeypatch.setattr(worker_lifecycle, "STOP_GRACE_S", 0)
    view = ClusterView({"a": Vpc("a", 2)}, {"blue": BLUE})
    maps = Mock()
    workers = workers_of(view, maps)
    await start(workers, None)
    [worker] = workers.third_party
    worker._assignments.services = frozenset({"echo"})
    worker._assignments.assign(ECHO)
    if has_pod:
        view.put(Pod("shop", "web", "a", "blue", ECHO.ip, MAC))
    disabled = replace(BLUE, services=())
    view.put(disabled)
    workers.put(disabled, BLUE)
    assert maps.remove_vip.called == has_pod
    await asyncio.gather(*worker._tasks._tasks)
    maps.remove_vip.assert_called_once()
    await workers.close()
