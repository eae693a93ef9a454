"""Removes what the workers of a killed node daemon left in the kernel."""

from __future__ import annotations

import socket

from juneau.node.workers import egress_rules, kernel_object_names
from juneau.packetplane import tc_filters
from juneau.supervision import cgroup


def cleanup(tap: str) -> None:
    """Remove the workers' rules, TAPs and cgroups. `tap` names the packet plane's TAP.

    It blocks, and raises PlaneError.
    """
    egress_rules.unprotect(tap)
    prefix = kernel_object_names.prefix(tap)
    for _, name in socket.if_nameindex():
        if name.startswith(prefix):
            tc_filters.remove_link(name)  # a process that still reads it exits
    cgroup.remove(prefix)
