"""Renews the grants of clients that keep an address for longer than its TTL, and deletes old ones.

A grant is an entry of a BPF map that allows egress to an address to which an allowed DNS name has resolved.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from juneau.base.time_slices import paced, run_paced
from juneau.model.cluster import ClusterView
from juneau.model.name_grants import SWEEP_S, NameGrants
from juneau.model.virtual_service_settings import InvalidSettings
from juneau.services.built_in.dns import names
from juneau.services.built_in.dns.message import Type, build_query
from juneau.services.built_in.dns.resolver import Resolver

_AT_ONCE: Final = 8
"""The most renewal queries of one VPC that are in flight at a time."""


async def keep_sweeping(grants: NameGrants, resolver: Resolver, view: Callable[[], ClusterView]) -> None:
    while True:
        await asyncio.gather(sweep(grants, resolver, view), asyncio.sleep(SWEEP_S))


async def sweep(grants: NameGrants, resolver: Resolver, view: Callable[[], ClusterView]) -> None:
    """Delete expired grants, and look up the names whose grants are due for renewal. Lookups that are not
    done after `SWEEP_S` seconds are given up.

    A renewal is a lookup like a Pod's, so it extends only the addresses that the name still has.
    """
    due = await run_paced(grants.sweep(lambda vpc_id: not view().synced or vpc_id in view().vpc_by_id))
    with suppress(TimeoutError):
        async with asyncio.timeout(SWEEP_S), asyncio.TaskGroup() as group:
            for vpc_id, found in due.items():
                queue = iter(found)
                for _ in range(min(len(found), _AT_ONCE)):
                    group.create_task(_renew(resolver, view(), vpc_id, queue))


async def _renew(resolver: Resolver, view: ClusterView, vpc_id: int, queue: Iterator[str]) -> None:
    vpc = view.vpc_by_id.get(vpc_id)
    tenants = [view.tenant(each) for each in view.subnets_by_vpc.get(vpc.name, {}).values()] if vpc else []
    for text in queue:
        async for tenant in paced(tenants):
            with suppress(InvalidSettings, ValueError):  # the latter: a name that was too long to be stored
                name = names.encode(text)
                caller = resolver.caller(tenant, "")
                if caller and resolver.allows(name, caller) and resolver.asks_nameservers(name, caller):
                    outcome = resolver.resolve(build_query(name, Type.A), tenant, "", Counter(), tcp=True)
                    if callable(outcome):
                        await outcome()
                    else:
                        await asyncio.sleep(0)  # a long list of cached names must not block the event loop
                    break
