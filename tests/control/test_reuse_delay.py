"""Who gets a freed address before its ten minutes are over."""

from __future__ import annotations

import pytest

from juneau.control.api.resources import NetworkInterface, Pod
from juneau.control.controllers import ipam
from juneau.control.controllers.ipam import ReuseDelay
from tests.control.cluster import Cluster, parse
from tests.manifests.manifest_text import pod, subnet, vpc
from tests.timing.waiting import until

PINNED = "10.80.0.5"
"""The lowest free address, which an unpinned Pod would get."""


@pytest.fixture
async def shared(cluster: Cluster) -> Cluster:
    """Two namespaces share a Subnet. A Pod of `default` has PINNED."""
    other = "{apiVersion: v1, kind: Namespace, metadata: {name: other}}"
    await cluster.apply(vpc("shop"), subnet("shop", "shop", "10.80.0.0/28"), other)
    await cluster.apply(pod("first", "shop", PINNED))
    assert address(cluster, "first") == PINNED
    return cluster


def address(cluster: Cluster, name: str, namespace: str = "default") -> str:
    return cluster.get(NetworkInterface, f"{name}.eth0", namespace).status.address


def message(cluster: Cluster, name: str, namespace: str) -> str:
    return cluster.get(NetworkInterface, f"{name}.eth0", namespace).status.condition("Ready").message


async def start(cluster: Cluster, name: str, namespace: str = "default", pinned: str = "") -> str:
    await cluster.apply(parse(pod(name, "shop", pinned))[0].with_metadata(namespace=namespace))
    return address(cluster, name, namespace)


async def test_a_pinned_address_is_reused_at_once_only_in_its_namespace(shared: Cluster):
    await shared.delete(Pod, "first")
    assert await start(shared, "early", "other", PINNED) == ""
    expected = "was in use outside this namespace less than 10 minutes ago: wait, or ask for another"
    assert f"{PINNED} {expected}" in message(shared, "early", "other")
    await shared.delete(Pod, "early", "other")
    assert await start(shared, "second", "default", PINNED) == PINNED


@pytest.mark.parametrize(("namespace", "expected"), [("default", PINNED), ("other", "")])
async def test_a_new_controller_knows_the_namespace_of_a_stored_lease(shared: Cluster, namespace, expected):
    """Only its claim records it."""
    await shared.stop()
    await shared.store.delete(Pod, "first", "default")
    await shared.start()
    await shared.settled()
    assert await start(shared, "next", namespace, PINNED) == expected


async def test_a_pod_that_waits_for_a_taken_address_also_waits_for_the_delay(shared: Cluster):
    shared.admits = False
    assert await start(shared, "early", "other", PINNED) == ""
    assert message(shared, "early", "other") == f"{PINNED} is taken in another namespace: ask for another"
    await shared.delete(Pod, "first")
    assert address(shared, "early", "other") == ""


@pytest.mark.parametrize("cluster", ["embedded"], indirect=True)
@pytest.mark.parametrize("gives_up", [False, True])
async def test_after_the_delay_the_address_is_kept_for_the_pod_that_waits(
    shared: Cluster, monkeypatch, gives_up
):
    await shared.delete(Pod, "first")
    assert await start(shared, "early", "other", PINNED) == ""
    expire, take = ReuseDelay.expire, ipam.ClaimController._allocate

    async def not_yet(self, claim):
        if claim.spec.requested_ip:
            raise ipam.TryAgain
        return await take(self, claim)

    monkeypatch.setattr(ReuseDelay, "expire", lambda self, now: expire(self, now + ipam.REUSE_DELAY_S))
    with monkeypatch.context() as patch:  # the other Pod comes before the next attempt
        patch.setattr(ipam.ClaimController, "_allocate", not_yet)
        assert await start(shared, "unpinned") not in ("", PINNED)
        if gives_up:
            await shared.delete(Pod, "early", "other")
            assert await start(shared, "later") == PINNED
            return

    async def has_it() -> bool:
        await shared.settled()
        return address(shared, "early", "other") == PINNED

    await until(has_it)


@pytest.mark.parametrize("cluster", ["embedded"], indirect=True)
async def test_a_namespace_cannot_cycle_through_the_subnet_to_the_address_of_another(shared: Cluster):
    await shared.delete(Pod, "first")
    given = []
    while (found := await start(shared, "churn", "other")) not in given:
        given.append(found)
        await shared.delete(Pod, "churn", "other")
    assert len(given) > 2
    assert PINNED not in given
    assert await start(shared, "own") == PINNED
    assert await start(shared, "not-starved") in given
