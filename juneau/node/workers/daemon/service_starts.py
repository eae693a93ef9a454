"""Where the services of a process are still starting or have failed, and whether it may replace another.

A new version is held back only where the old one works. So a VPC in which both fail blocks no upgrade.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from juneau.packetplane.bpf import abi

_ALL_VPCS: Final = 0
_MAX_ERROR_CHARS: Final = 200
_MAX_LISTED_ERRORS: Final = 16
_MAX_OTHER_PORTS: Final = 256
_MAX_SERVICES: Final = 256


class ServedPort(NamedTuple):
    service_id: int
    vpc_id: int
    proto: int
    port: int


class ServiceStarts:
    """The starts that a process has reported as not complete."""

    def __init__(self) -> None:
        self._errors: dict[tuple[int, int], str] = {}
        """By service id and VPC id. An error is "" during the first attempt."""
        self._other_ports: dict[int, set[tuple[int, int]]] = {}
        """The ports of each service that need no start in a VPC, and so do not show that one has
        succeeded.
        """

    def update(self, service_id: int, vpc_id: int, error: str | None, other_ports: list[Any]) -> None:
        """Record a report of the process. With None for `error`, the service runs there, or has left."""
        self._errors.pop((service_id, vpc_id), None)
        if error is None:
            return

        # The process runs third-party code, so it must not fill the daemon's memory.
        if len(self._errors) >= abi.VIRTUAL_SERVICE_MAP.max_entries or len(self._other_ports) > _MAX_SERVICES:
            raise ValueError("too many starting services")
        self._errors[service_id, vpc_id] = error[:_MAX_ERROR_CHARS]
        if vpc_id != _ALL_VPCS:
            self._other_ports[service_id] = {
                (int(proto), int(port)) for proto, port in other_ports[:_MAX_OTHER_PORTS]
            }

    def is_starting(self, vpc_id: int | None = None) -> bool:
        """Return whether a first attempt is in progress for this VPC, or with None for any."""
        starting = {of_vpc for (_, of_vpc), error in self._errors.items() if not error}
        return bool(starting if vpc_id is None else starting & {_ALL_VPCS, vpc_id})

    def errors_for_all_vpcs(self) -> tuple[str, ...]:
        """Return why services have failed as a whole, and not only in some VPCs."""
        errors = [error for (_, vpc_id), error in self._errors.items() if error and vpc_id == _ALL_VPCS]
        return tuple(sorted(errors)[:_MAX_LISTED_ERRORS])

    def needed_for(self, served: Iterable[ServedPort]) -> set[str]:
        """Return the errors of the incomplete starts that these ports need, with "" for a first attempt."""
        if not self._errors:
            return set()

        needed = set()
        for service_id, vpc_id, proto, port in served:
            needed.add((service_id, _ALL_VPCS))
            if (proto, port) not in self._other_ports.get(service_id, ()):
                needed.add((service_id, vpc_id))
        return {self._errors[start] for start in needed & self._errors.keys()}
