"""Finds the installed services: the built-in ones by import, and all others through their describers.

A version of a package that has loaded once never keeps a replica from starting, because its description is
recorded. One that has never loaded stops its rollout. Leaving it out is no option: every Subnet would lose
the addresses of its services.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from pathlib import Path
from types import MappingProxyType
from typing import Final

from juneau.base import package_env
from juneau.describers.child import DescriberConfig
from juneau.describers.records import Records, fingerprint
from juneau.describers.supervisor import Describer, ServiceDescription
from juneau.linux import landlock
from juneau.model.addressing import InstalledService
from juneau.services.packages import packages
from juneau.worker.load import LoadError, ServiceReference, check_name_is_free, own_services
from juneau.worker.members import claim_of

log = logging.getLogger(__name__)

_RECORDED_IMPORT_S: Final = 10.0
"""How long a start waits for a package whose description is recorded."""


@dataclass(frozen=True)
class WorkerMemory:
    """The memory of workers, in MiB. A package's describer gets as much as the package's worker."""

    default: int = 1024
    by_package: Mapping[str, int] = field(default_factory=dict)
    """The keys are normalized names of packages."""

    def bytes_for(self, package: str) -> int:
        return self.by_package.get(package_env.normalized(package), self.default) << 20


class InstalledServices(list[InstalledService]):
    outranked_by: Mapping[str, Sequence[str]] = MappingProxyType({})
    """See `Installation.outranked_by`."""


@asynccontextmanager
async def installed_services(
    references: Sequence[str],
    link_local: Mapping[str, IPv4Address],
    records: Records | None = None,
    readable: Sequence[Path] = (),
    memory: WorkerMemory | None = None,
) -> AsyncIterator[InstalledServices]:
    """Yield the installed services, and those that `references` name. Their settings can be checked during
    this block. Raises LoadError.
    """
    built_in = [claim_of(service, link_local) for service in own_services()]
    describers = _describers(references, link_local, readable, memory or WorkerMemory())
    if not describers:
        yield InstalledServices(built_in)
        return
    if cause := landlock.why_missing():
        log.warning("packages can read this process's credentials, because Landlock is missing: %s", cause)

    tasks = [asyncio.create_task(each.run()) for each in describers.values()]
    try:
        if records:
            await records.read()
        deadline = asyncio.get_running_loop().time() + _RECORDED_IMPORT_S
        in_use = {}
        for key, describer in describers.items():
            recorded = records.description(key) if records else []
            in_use[key] = await _description(describer, recorded, deadline)
        services = InstalledServices(_in_order(built_in, describers, in_use))
        services.outranked_by = _offset_rivals(built_in, describers, in_use)

        # Only now, so that a rollout that has stopped leaves the records of the working replicas.
        if records:
            await records.write(in_use)
            tasks.append(asyncio.create_task(_record_late_imports(records, describers, in_use)))
        yield services
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def readable_in_pod(kubeconfig: Path | None, root: Path = Path("/")) -> list[Path]:
    """Return the directories that describers may read because we run in a Pod: all but that of its token.

    An import may read data that the operator has put anywhere into the image, or has mounted.
    """
    if kubeconfig or "KUBERNETES_SERVICE_HOST" not in os.environ:
        return []  # a kubeconfig and the files that it names may be anywhere

    token = (root / "var/run/secrets/kubernetes.io/serviceaccount/token").resolve()
    directories = (each for each in root.iterdir() if each.is_dir() and not each.is_symlink())
    return sorted(each for each in directories if each not in token.parents)


def _describers(
    references: Sequence[str],
    link_local: Mapping[str, IPv4Address],
    readable: Sequence[Path],
    memory: WorkerMemory,
) -> dict[str, Describer]:
    """Return a describer for each third-party package, by its fingerprint."""
    found = {}
    for package in packages(list(map(ServiceReference, references))):
        try:
            config = DescriberConfig(
                package, dict(link_local), memory.bytes_for(package.name), tuple(readable)
            )
            found[fingerprint(config)] = Describer(config)
        except (OSError, ValueError) as error:
            raise LoadError(f"package {package.name}: {error}") from None
    return found


async def _description(
    describer: Describer, recorded: list[ServiceDescription], deadline: float
) -> list[ServiceDescription]:
    with suppress(TimeoutError):
        async with asyncio.timeout_at(deadline if recorded else None):
            await describer.has_tried.wait()
    if describer.has_loaded.is_set():
        return describer.description
    if not recorded:
        raise LoadError(f"package {describer.name}: {describer.verdicts.outage}")
    log.warning("package %s has not loaded yet, so its recorded description is used", describer.name)
    return recorded


def _in_order(
    built_in: list[InstalledService],
    describers: Mapping[str, Describer],
    descriptions: Mapping[str, list[ServiceDescription]],
) -> list[InstalledService]:
    """Return the installed services by name, and then those of --service. With another order, an upgrade
    would write the status of every Subnet.
    """
    installed = {service.name: service for service in built_in}
    named = []
    for key, describer in describers.items():
        for reference, service in zip(describer.config.package.references, descriptions[key], strict=False):
            if reference.entry_point:
                installed[service.name] = describer.installed(service)
            else:
                check_name_is_free(reference.name, service.name)
                named.append(describer.installed(service))
    return [installed[name] for name in sorted(installed)] + named


def _offset_rivals(
    built_in: list[InstalledService],
    describers: Mapping[str, Describer],
    descriptions: Mapping[str, list[ServiceDescription]],
) -> dict[str, list[str]]:
    """Return, by the name of a service, the services of other packages that take its address if enabled.

    One process serves an address. Nodes give it to the built-in services, or else to the package whose name
    sorts first.
    """
    earlier = [(service.name, service.offset) for service in built_in]
    rivals = {}
    for key in sorted(describers, key=lambda key: describers[key].name):
        fixed = [service for service in descriptions[key] if service.offset is not None]
        for service in fixed:
            rivals[service.name] = [name for name, offset in earlier if offset == service.offset]
        earlier += [(service.name, service.offset) for service in fixed if service.runs_where_enabled]
    return rivals


async def _record_late_imports(
    records: Records, describers: Mapping[str, Describer], in_use: Mapping[str, list[ServiceDescription]]
) -> None:
    """Record the descriptions that come after the start. An import may depend on more than its fingerprint,
    and one that is always late would otherwise keep its first description for ever.
    """
    for key, describer in describers.items():
        await describer.has_loaded.wait()
        if describer.description != in_use[key]:
            log.warning("package %s differs from its recorded description (restart this Pod)", describer.name)
    await records.write({key: describer.description for key, describer in describers.items()})
