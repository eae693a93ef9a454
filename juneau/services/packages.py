"""Finds the packages of services, without importing any.

A *package* has the services of one distribution, file or module. A third-party package runs in a *worker*, a
process of its own. Only a *lab*, which is a cluster on one machine, may let packages share a process.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from importlib import metadata
from importlib.metadata import EntryPoint
from typing import Final, NamedTuple

from juneau.base.package_env import normalized
from juneau.services.framework import FIRST_FOREIGN_ID
from juneau.services.references import ServiceReference

GROUP: Final = "juneau.services"
"""The group of the entry points with which packages declare their services."""
NODE_DAEMON: Final = 0
"""The process number with which a lab places a package in the process of the built-in services, instead of in
a worker process.
"""


BUILT_IN: Final = "built-in"


class ServicePackage(NamedTuple):
    """A group of services that run in one process: those of one installed distribution, or of one file or
    module. The built-in services form such a package too.
    """

    name: str
    references: tuple[ServiceReference, ...]
    names: tuple[str, ...] = ()
    """The names that the package's services may have, which are those of its entry points. If it is empty, as
    for a file, they may have any name that no other package has.
    """


def package_of(point: EntryPoint) -> str:
    return point.module if point.dist is None else point.dist.name


def built_in(beside: Sequence[ServicePackage] = ()) -> ServicePackage:
    """Return the package of the built-in services. It also has the services of `beside`, the third-party
    packages that a lab runs in the same process.
    """
    references = tuple(reference for each in beside for reference in each.references)
    return ServicePackage(
        BUILT_IN, references, tuple(point.name for point in entry_points() if is_own(point))
    )


def packages(references: Sequence[ServiceReference] = (), *, installed: bool = True) -> list[ServicePackage]:
    """Return the packages of third-party services: one for each installed distribution (none unless
    `installed`), then one for each file or top-level module that `references` name.

    Nothing is imported.
    """
    installed_packages = _installed_packages() if installed else []
    return installed_packages + _packages_of(references)


def _installed_packages() -> list[ServicePackage]:
    """Return a package for each distribution that declares services, except for juneau itself."""
    by_name: dict[str, list[EntryPoint]] = {}
    for point in entry_points():
        if not is_own(point):
            by_name.setdefault(package_of(point), []).append(point)
    found = []
    for name, points in by_name.items():
        references = tuple(ServiceReference(point.value, entry_point=point.name) for point in points)
        found.append(ServicePackage(name, references, tuple(point.name for point in points)))
    return found


def _packages_of(references: Sequence[ServiceReference]) -> list[ServicePackage]:
    """Return a package for each file or top-level module that the references name."""
    by_name: dict[str, list[ServiceReference]] = {}
    for reference in references:
        file = reference.file
        where, _, attribute = reference.name.rpartition(":")
        if file:
            by_name.setdefault(where, []).append(reference._replace(name=f"{file}:{attribute}"))
        else:
            top = where.partition(".")[0]
            by_name.setdefault(top, []).append(reference)
    return [ServicePackage(name, tuple(each)) for name, each in by_name.items()]


def placed(
    found: Sequence[ServicePackage], places: Mapping[str, int]
) -> tuple[list[ServicePackage], list[ServicePackage]]:
    """Return the packages that run in workers, and those that run beside the built-in services.

    `places` maps package names to process numbers; only a lab has any. The number 0 (`NODE_DAEMON`) is the
    process of the built-in services. Packages that share another number are merged into one, and a package
    without a number gets its own worker.
    """
    groups: dict[int, list[ServicePackage]] = {}
    for package in found:
        if package.name in places:
            groups.setdefault(places[package.name], []).append(package)
    inside = groups.pop(NODE_DAEMON, [])
    alone = [package for package in found if package.name not in places]
    merged = [_merged(group) for group in groups.values()]
    return alone + merged, inside


def _merged(group: Sequence[ServicePackage]) -> ServicePackage:
    references = tuple(reference for each in group for reference in each.references)
    names: tuple[str, ...] = ()
    if all(each.names for each in group):  # otherwise one of them may have any name
        names = tuple(name for each in group for name in each.names)
    return ServicePackage("+".join(each.name for each in group), references, names)


def distributions() -> dict[str, metadata.Distribution]:
    """Return the distributions that declare services, by their `normalized` names."""
    found: dict[str, metadata.Distribution] = {}
    for each in metadata.distributions():
        if each.entry_points.select(group=GROUP):
            found.setdefault(normalized(each.name or ""), each)
    return found


def version_of(package: ServicePackage) -> str:
    """Return the package's version, or "" if it is not installed."""
    installed = distributions().get(normalized(package.name)) if package.names else None
    return installed.version if installed else ""


def entry_points() -> list[EntryPoint]:
    installed = distributions().values()
    points = (point for each in installed for point in each.entry_points.select(group=GROUP))
    return sorted(points, key=lambda point: point.name)


def is_own(point: EntryPoint) -> bool:
    return point.module.partition(".")[0] == "juneau"


def foreign_service_id(name: str) -> int:
    """Return `FIRST_FOREIGN_ID` plus a 24-bit hash of a service's name. Two names can collide."""
    return FIRST_FOREIGN_ID + zlib.crc32(name.encode()) % 2**24
