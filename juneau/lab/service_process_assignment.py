"""Assigns service packages to the processes of a lab. Only one process can serve a virtual address.

A package is the services of one installed distribution, file or module. A service's address offset is the
position of its address in every Subnet: 10.80.0.3 has offset 3 in 10.80.0.0/24.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from juneau.control.api.cluster_settings import Installation
from juneau.control.api.manifest.manifest_errors import Manifest
from juneau.control.api.resources import Subnet, Vpc
from juneau.services.framework import VirtualService
from juneau.services.packages import NODE_DAEMON, ServicePackage
from juneau.supervision.settings import ServiceOptions, normalized, why_one_worker
from juneau.worker.load import LoadError, load_package, own_services
from juneau.worker.members import has_app, has_listeners


class ServicePlacement(NamedTuple):
    places: dict[str, int]
    """The number of the process to run in, by package name. Packages with the same number share it, and
    `NODE_DAEMON` stands for the process of the built-in services.

    Only packages with a service that has the same address offset as one of another package, or as an enabled
    built-in one, are listed.
    """
    warnings: list[str]
    clashes: list[str]
    """A text for each conflict, which names the services that have the same address offset."""


def of_packages(
    packages: Sequence[ServicePackage], found: Installation, manifests: Sequence[Manifest]
) -> ServicePlacement:
    """Load the packages, and return which of them must share a process. Raise LoadError if loading fails."""
    enabled = _enabled(found, manifests) if packages else set()
    own = [service for service in own_services() if service.name in enabled] if enabled else []
    return share({each.name: load_package(each) for each in packages}, own)


def share(
    packages: Mapping[str, Sequence[VirtualService]], own: Sequence[VirtualService]
) -> ServicePlacement:
    """Return which packages must share a process because their services have the same address offset.

    `packages` has the third-party services of each package, and `own` the built-in ones that are enabled.
    """
    groups: list[list[str]] = []
    for name in packages:
        offsets = _offsets(packages[name])
        near = [group for group in groups if any(offsets & _offsets(packages[other]) for other in group)]
        merged = [other for group in near for other in group]
        groups = [group for group in groups if group not in near]
        groups.append([*merged, name])
    found = ServicePlacement({}, [], [])
    for number, group in enumerate(groups, NODE_DAEMON + 1):
        services = [service for name in group for service in packages[name]]
        built_in = [service for service in own if service.offset in _offsets(services)]
        if built_in and all(map(_has_only_handlers, services)):
            place = NODE_DAEMON
            result = "they run with the built-in services, without --reload"
        elif built_in:
            place = number
            result = "the built-in one keeps the address"
        elif len(group) > 1:
            place = number
            result = "their packages share a worker"
        else:
            continue
        found.places.update(dict.fromkeys(group, place))
        clashes = "; ".join(_clashes([*services, *built_in]))
        found.clashes.append(clashes)
        found.warnings.append(f"{clashes}, so {result} (a cluster refuses this: choose another offset)")
    return found


def check_options(options: ServiceOptions, packages: Sequence[ServicePackage]) -> None:
    """Raise LoadError if a node would not honour one of the per-package options, such as --service-workers.

    `packages` are the third-party packages that share no process with another.
    """
    if options == ServiceOptions():
        return
    loaded = {package: load_package(package) for package in packages}
    named = [package._replace(names=tuple(each.name for each in loaded[package])) for package in packages]
    problems = list(options.problems(named))
    for package, services in loaded.items():
        if len(options.shards_of(package)) > 1:
            why = why_one_worker(services)
            if why:
                problems.append(f"--service-workers {normalized(package.name)}: {why}")
    if problems:
        raise LoadError("; ".join(problems))


def _enabled(found: Installation, manifests: Sequence[Manifest]) -> set[str]:
    """Return the names of the services that run in at least one of the Subnets of these manifests."""
    resources = [manifest.resource for manifest in manifests]
    vpcs = {each.name: each.spec.virtual_services for each in resources if isinstance(each, Vpc)}
    levels = ((vpcs.get(s.spec.vpc, {}), s.spec.virtual_services) for s in resources if isinstance(s, Subnet))
    distinct = {repr(each): each for each in levels}
    return {service.name for each in distinct.values() for service in found.enabled(*each)}


def _offsets(services: Sequence[VirtualService]) -> set[int]:
    return {service.offset for service in services if service.offset is not None}


def _has_only_handlers(service: VirtualService) -> bool:
    """Return whether the service declares handlers for its ports and does not override the method `serve`, in
    which it could start servers of its own. Only such a service can share the process of the built-in ones,
    because servers from `serve` need a worker process.
    """
    if has_app(type(service)):
        return False
    return bool(has_listeners(service)) and type(service).serve is VirtualService.serve


def _clashes(services: Sequence[VirtualService]) -> Iterator[str]:
    for offset in sorted(_offsets(services)):
        names = [service.name for service in services if service.offset == offset]
        if len(names) > 1:
            yield f"services {' and '.join(names)} have the offset {offset}"
