"""Two VPCs that use the same IP addresses, with two Subnets each and six Pods in total."""

from __future__ import annotations

from dataclasses import dataclass

from juneau.model.ids import TenantId
from tests.packetplane.plane_harness import PlaneHarness, Pod

ONE, TWO = TenantId(7, 1), TenantId(7, 2)
"""Subnets of one VPC."""
OTHER, OTHER_TWO = TenantId(8, 0x10001), TenantId(8, 0x10002)
"""Subnets of the other VPC. Their ids have the same lower 16 bits as those of ONE and TWO."""


@dataclass
class TwoVpcs:
    world: PlaneHarness
    a1: Pod
    a2: Pod
    b1: Pod
    c1: Pod
    c2: Pod
    d1: Pod


def build(made: PlaneHarness) -> TwoVpcs:
    one, two = made.subnet(ONE, "10.80.0.1/24"), made.subnet(TWO, "10.80.1.1/24")
    other, other_two = made.subnet(OTHER, "10.80.0.1/24"), made.subnet(OTHER_TWO, "10.80.1.1/24")
    pods = [made.pod(one, "10.80.0.10"), made.pod(one, "10.80.0.11"), made.pod(two, "10.80.1.10")]
    pods += [made.pod(other, "10.80.0.10"), made.pod(other, "10.80.0.12")]
    pods += [made.pod(other_two, "10.80.1.10")]
    made.vip(one, "10.80.0.3")
    made.vip(two, "10.80.1.3")
    made.vip(other, "10.80.0.3")
    made.apply()
    return TwoVpcs(made, *pods)
