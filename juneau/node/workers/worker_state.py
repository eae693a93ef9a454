"""Version and state of a worker of third-party services, for `trace` and the daemon Pod's conditions."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import IPv4Address
from types import MappingProxyType
from typing import NamedTuple

from juneau.worker_protocol.shard import Shard


class WorkerState(NamedTuple):
    package: str
    services: frozenset[str]
    link_local: Mapping[str, IPv4Address]
    shard: Shard
    restarts: int
    is_serving: bool
    problem: str
    """Why none of the worker's services answers, or "" if they do or the worker is starting."""
    failed: tuple[str, ...]
    """An error text for each of the worker's services that could not start."""
    errors: Mapping[tuple[str, str], str]
    """Why a service does not answer in a Subnet, by service and Subnet."""
    not_ready: Mapping[tuple[str, str], str] = MappingProxyType({})
    """Why a service reports that it is not ready, by service and Subnet ("" if it runs in none yet)."""
    reload_problem: str = ""
    """Why the process with the changed Secret cannot replace the serving one, or ""."""
    is_attached: bool = True
    new_version_problem: str = ""
    """Why a newer process does not replace the serving one, or ""."""
    version: str = ""
    """The package's version, or "" if it is a file or no worker is attached."""
    pod: str = ""
    """The worker's Pod as NAMESPACE/NAME, or "" if it has none."""
    difference: str = ""
    """How the serving code differs from the package's declaration, or ""."""

    @property
    def advice(self) -> str:
        """Where to look for the cause of a problem."""
        if self.pod:
            return "kubectl logs -n {} {}".format(*self.pod.split("/", 1))
        return (
            "see the log of the node's daemon"
            if self.is_attached
            else "see the Pods of its package's DaemonSet"
        )

    def why_not(self, service: str, vpc_id: int, subnet: str) -> str:
        """Return why a service does not answer in a Subnet. Return "" if no problem is known, or this worker
        does not have that service or that VPC.
        """
        if service not in self.services or not self.shard.has(vpc_id):
            return ""
        starting = "its worker is starting" if self.is_attached else "no worker is attached to this node"
        starting = "" if self.is_serving else starting
        return self.problem or self.errors.get((service, subnet), starting)

    def problems(self) -> Iterator[str]:
        """Yield one text for each cause of failure of the worker or its services. Subnets in which a service
        fails for the same cause share one text.
        """
        if self.problem:
            yield self.problem
        yield from _by_cause(self.errors, "does not answer")
        yield from sorted(set(self.failed) - {cause[:200] for cause in self.errors.values()})

    def reasons_not_ready(self) -> Iterator[str]:
        """Yield one text for each reason that a service gives for not being ready."""
        return _by_cause(self.not_ready, "is not ready")


def _by_cause(causes: Mapping[tuple[str, str], str], state: str) -> Iterator[str]:
    subnets: dict[tuple[str, str], list[str]] = {}
    for (service, subnet), cause in causes.items():
        subnets.setdefault((service, cause), []).append(subnet)
    for (service, cause), names in sorted(subnets.items()):
        where = f" in Subnet {min(names)}" if any(names) else ""
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        yield f"service {service} {state}{where}{more}: {cause}"
