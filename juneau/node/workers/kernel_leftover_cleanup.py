"""Removes what the workers of a killed node daemon left in the kernel."""

from __future__ import annotations

from juneau.node.workers import cgroup, egress_rules, kernel_object_names


def cleanup(tap: str) -> None:
    """`tap`: of the packet plane. Blocking; raises PlaneError."""
    egress_rules.unprotect(tap)
    cgroup.remove(kernel_object_names.prefix(tap))
