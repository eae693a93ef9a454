"""Computes the status of Subnet `default`: the Pod CIDRs that nodes block, and Pods outside them."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network

from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.ipam.pods_outside_pod_cidrs import (
    EXPOSED,
    POD_CIDR_HINT,
    PODS_IN_RANGE,
    address_outside,
)
from juneau.control.api.resources import Condition, Key, Pod, Subnet
from juneau.control.controllers.base import condition


class PodCidrTracker:
    def __init__(self, installation: Installation) -> None:
        self._ranges = tuple(installation.pod_cidrs)
        self._outside: dict[Key, IPv4Address] = {}
        """Ordinary Pods outside the Pod CIDRs, in the order in which they were found."""

    def on_pod_change(self, objects: Objects, changed: Pod) -> bool:
        """Call it for each change of a Pod. Return whether the status may change."""
        pod = objects.get(Pod, changed.name, changed.namespace)
        address, before = address_outside(pod, self._ranges) if pod else None, self._outside.get(changed.key)
        if address is None:
            self._outside.pop(changed.key, None)
        else:
            self._outside[changed.key] = address
        return address != before

    def blocked_cidrs(self, subnet: Subnet) -> tuple[IPv4Network, ...]:
        """`spec.cidr` is immutable, and may be outdated. It stays blocked while Pods have addresses in it."""
        is_needed = any(address in subnet.spec.cidr for address in self._outside.values())
        return (*self._ranges, subnet.spec.cidr) if is_needed else self._ranges

    def state(self, subnet: Subnet) -> Condition:
        """Name only the oldest address: every node gets each new status, and tenants may read it."""
        address = next(iter(self._outside.values()), None)
        if address is None:
            return condition(PODS_IN_RANGE, True, "AllInRange")
        ranges = ", ".join(map(str, self._ranges))
        cause = f"an ordinary Pod has the address {address} outside {ranges}"
        effect = "" if address in subnet.spec.cidr else f", {EXPOSED}"
        return condition(PODS_IN_RANGE, False, "PodOutsideRange", f"{cause}{effect}: {POD_CIDR_HINT}")
