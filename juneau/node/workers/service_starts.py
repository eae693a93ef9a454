"""Where the services of a process are still starting or have failed, as that process has reported.

`replacement` uses this to decide whether the process may replace another.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from juneau.packetplane.bpf import abi

_ALL_VPCS: Final = 0
_MAX_ERROR_CHARS: Final = 200
_MAX_LISTED_ERRORS: Final = 16
_MAX_OTHER_PORTS: Final = 256
_MAX_SERVICES: Final = 256


class _Start(Enum):
    IN_PROGRESS = auto()


IN_PROGRESS: Final = _Start.IN_PROGRESS
"""Takes the place of an error while a service's first attempt to start is still running."""


class ServedPort(NamedTuple):
    service_id: int
    vpc_id: int
    proto: int
    port: int


class ServiceStarts:
    """The starts that a process has reported as not complete."""

    def __init__(self) -> None:
        self._incomplete: dict[tuple[int, int], str | _Start] = {}
        """The error of each start, or IN_PROGRESS, by service id and VPC id."""
        self._other_ports: dict[int, set[tuple[int, int]]] = {}
        """The ports of each service that need no start in a VPC, and so do not show that one has
        succeeded.
        """

    def update(
        self, service_id: int, vpc_id: int, error: str | None, other_ports: Sequence[tuple[int, int]]
    ) -> None:
        """Record a report of the process. It sends "" as the error during a first attempt, and None once the
        service runs in that VPC or has left it.
        """
        self._incomplete.pop((service_id, vpc_id), None)
        if error is None:
            return

        # The process runs third-party code, so it must not fill the daemon's memory.
        if (
            len(self._incomplete) >= abi.VIRTUAL_SERVICE_MAP.max_entries
            or len(self._other_ports) > _MAX_SERVICES
        ):
            raise ValueError("too many starting services")
        self._incomplete[service_id, vpc_id] = error[:_MAX_ERROR_CHARS] or IN_PROGRESS
        if vpc_id != _ALL_VPCS:
            self._other_ports[service_id] = set(other_ports[:_MAX_OTHER_PORTS])

    def is_starting(self, vpc_id: int | None = None) -> bool:
        """Return whether a first attempt is in progress for this VPC, or with None for any."""
        starting = {of_vpc for (_, of_vpc), start in self._incomplete.items() if start is IN_PROGRESS}
        return bool(starting if vpc_id is None else starting & {_ALL_VPCS, vpc_id})

    def errors_for_all_vpcs(self) -> tuple[str, ...]:
        """Return why services have failed as a whole, and not only in some VPCs."""
        for_all_vpcs = [start for (_, vpc_id), start in self._incomplete.items() if vpc_id == _ALL_VPCS]
        errors = [start for start in for_all_vpcs if start is not IN_PROGRESS]
        return tuple(sorted(errors)[:_MAX_LISTED_ERRORS])

    def needed_for(self, served: Iterable[ServedPort]) -> set[str | _Start]:
        """Return the incomplete starts that these ports need, each as its error or as IN_PROGRESS."""
        if not self._incomplete:
            return set()

        needed = set()
        for service_id, vpc_id, proto, port in served:
            needed.add((service_id, _ALL_VPCS))
            if (proto, port) not in self._other_ports.get(service_id, ()):
                needed.add((service_id, vpc_id))
        return {self._incomplete[start] for start in needed & self._incomplete.keys()}
