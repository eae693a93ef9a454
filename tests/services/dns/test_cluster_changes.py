"""Cached answers after a change: correct for every VPC, and still cached where the change has no effect."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cache
from ipaddress import IPv4Address
from typing import Any, Final

import dns.message
import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model.cluster import (
    ClusterView,
    Item,
)
from juneau.model.ids import TenantId
from juneau.services.built_in.dns import resolver as resolver_module
from juneau.services.built_in.dns.resolver import Resolver
from juneau.services.built_in.dns.service import DnsService
from juneau.services.built_in.dns.settings import ResolverSettings
from tests.node.served_node import ServedNode
from tests.services.dns.dns_changes import ITEMS, NAMES, WEB
from tests.services.dns.dns_cluster import ALPHA, BARE, BETA, VIEW, changed, rows
from tests.stand_ins.null_plane import NullPlane

TENANTS: Final = (ALPHA, BETA, BARE)
QUERIES: Final = {
    name: dns.message.make_query(name, "PTR" if name.endswith("arpa.") else "A").to_wire() for name in NAMES
}


@asynccontextmanager
async def running() -> AsyncIterator[tuple[ServedNode, DnsService]]:
    dns_service = DnsService(upstreams=())
    node = ServedNode(NullPlane(), [dns_service])
    try:
        await node.sync(changed(VIEW), [])
        yield node, dns_service
    finally:
        await node.close()


def answers(resolver: Resolver, tenant: TenantId, names: Sequence[str] = NAMES) -> dict[str, Any]:
    found = {}
    for name in names:
        query = QUERIES[name]
        wire = resolver.resolve(query, tenant, "10.80.0.10", Counter())
        assert isinstance(wire, bytes)
        found[name] = parsed(wire)
    return found


@cache
def parsed(wire: bytes) -> tuple[int, list[str]]:
    response = dns.message.from_wire(wire)
    return response.rcode(), rows(response.answer)


def fresh(view: ClusterView) -> Resolver:
    return Resolver(ResolverSettings(upstreams=()), lambda: view, rng=random.Random(1))


@given(st.lists(st.tuples(st.booleans(), st.sampled_from(ITEMS)), min_size=1, max_size=4))
async def test_after_any_change_the_answers_are_those_of_a_new_resolver(
    changes: list[tuple[bool, Item]],
) -> None:
    async with running() as (node, dns_service):
        assert dns_service._resolver is not None
        for is_put, item in changes:
            for tenant in TENANTS:
                answers(dns_service._resolver, tenant)  # fills every cache
            await (node.put if is_put else node.remove)(item)
            new = fresh(changed(node.view))
            for tenant in TENANTS:
                assert answers(dns_service._resolver, tenant) == answers(new, tenant)


@pytest.mark.interpreted
async def test_a_change_in_one_vpc_leaves_the_cached_answers_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running() as (node, dns_service):
        assert dns_service._resolver is not None
        kept = [name for name in NAMES if "corp" not in name]  # for these, BETA would ask a server
        before = {tenant: answers(dns_service._resolver, tenant, kept) for tenant in TENANTS}
        await node.put(replace(WEB, cluster_ip=IPv4Address("10.96.0.77")))
        await node.put(replace(VIEW.slices["default", "db-1"], addresses=()))

        def refuse(message: bytes) -> Any:
            raise AssertionError("not answered from the cache")

        monkeypatch.setattr(resolver_module, "parse_query", refuse)
        assert answers(dns_service._resolver, BETA, kept) == before[BETA]
        with pytest.raises(AssertionError, match="not answered from the cache"):
            answers(dns_service._resolver, ALPHA)
