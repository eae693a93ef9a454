"""All workloads, in the order of the report."""

from __future__ import annotations

from typing import Final

from bench.model import Workload
from bench.workloads import dns, http, idle, noisy_neighbour, paced_http, pods, subnets, tcp, udp

WORKLOADS: Final[tuple[Workload, ...]] = (
    *idle.WORKLOADS,  # first, because memory freed by other workloads would hide what a connection needs
    *tcp.WORKLOADS,
    *udp.WORKLOADS,
    *http.WORKLOADS,
    *paced_http.WORKLOADS,
    *dns.WORKLOADS,
    *noisy_neighbour.WORKLOADS,
    *pods.WORKLOADS,
    *subnets.WORKLOADS,
)
