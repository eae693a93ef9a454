"""`audit` finds each contradiction, and names the objects."""

from __future__ import annotations

from typing import TypeAlias

import pytest

from juneau.control.api.resources import Key, Resource
from juneau.control.ipam_audit import audit
from tests.control.cluster import Cluster
from tests.control.controller_manifests import GUEST
from tests.manifests.manifest_text import endpoint, pod, subnet, vpc

CLAIM = "vpc-endpoint-ip-guest--vpcendpoint--e--status-address"
LEASE = "vpc-endpoint-ip-guest--10.80.255.2"


Damage: TypeAlias = Key | tuple[Key, Key]
"""Remove this object, or give the first one the status of the second."""

CASES: list[tuple[Damage, list[str]]] = [
    (Key("VpcEndpoint", "e"), [f"AllocationClaim {CLAIM} has no owner: VpcEndpoint e does not exist"]),
    (
        Key("AllocationClaim", CLAIM),
        ["VpcEndpoint e has 10.80.255.2 (status.address) without an AllocationClaim"],
    ),
    (
        Key("AllocationClaim", CLAIM),
        [f"AllocationLease {LEASE} has no owner: AllocationClaim {CLAIM} does not exist"],
    ),
    (Key("AllocationLease", LEASE), [f"AllocationClaim {CLAIM} has 10.80.255.2 without an AllocationLease"]),
    (
        (Key("Vpc", "other"), Key("Vpc", "guest")),
        [
            "Vpc guest and Vpc other both have 2 (vpcID)",
            "Vpc other has 2 (status.vpcID), but AllocationClaim vpc-id--vpc--other--status-vpcid has 3",
        ],
    ),
    (
        (Key("NetworkInterface", "q.eth0", "default"), Key("NetworkInterface", "p.eth0", "default")),
        [
            "NetworkInterface default/p.eth0 and NetworkInterface default/q.eth0 both have 10.80.0.5 "
            "(in Subnet a)"
        ],
    ),
]


@pytest.mark.parametrize(("damage", "lines"), CASES, ids=lambda value: str(value)[:40])
async def test_each_contradiction_is_found(damage: Damage, lines: list[str]):
    cluster = Cluster()
    await cluster.start()
    await cluster.apply(
        GUEST, vpc("other"), subnet("a", "guest"), endpoint("e", "guest"), pod("p", "a"), pod("q", "a")
    )
    await cluster.stop()
    objects = cluster.store.objects
    assert audit(objects) == []
    if isinstance(damage, Key):  # a Key is a tuple, too
        objects.remove(damage)
    else:
        changed, other = (found for key in damage if (found := objects.at(key)))
        objects.put(_with_status(changed, other))
    found = audit(objects)
    assert set(lines) <= set(found)


def _with_status(resource: Resource, other: Resource) -> Resource:
    return resource.model_copy(update={"status": other.status})  # type: ignore[attr-defined]
