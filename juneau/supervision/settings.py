"""Settings of worker processes, and what a lab's user grants to single packages and services."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from pathlib import Path
from typing import TYPE_CHECKING, Final

from juneau.base.package_env import normalized as normalized
from juneau.supervision import state_directories
from juneau.worker_protocol import WORKER_SOCKETS
from juneau.worker_protocol.shard import Shard

if TYPE_CHECKING:
    from juneau.services.framework import VirtualService
    from juneau.services.packages import ServicePackage

TMP_MIB: Final = 1024
"""The default disk space for a worker's temporary files, in MiB."""
NETNS_VARIABLE: Final = "JUNEAU_WORKER_NETNS"
"""The environment variable with which a lab, a simulated cluster on one machine, tells its node daemon the
network namespace for the workers' sockets (`WorkerSettings.netns`).
"""


def why_one_worker(services: Sequence[VirtualService]) -> str:
    """Return why the VPCs of a package cannot be spread over several workers, or "" if they can."""
    for service in services:
        if not service.state_per_vpc:
            return f"service {service.name} does not declare state_per_vpc, so one worker serves all VPCs"
    return ""


@dataclass(frozen=True, slots=True)
class ServiceOptions:
    """What a lab's user grants to packages and services. Packages have their `normalized` names here."""

    secrets: Mapping[str, Path] = field(default_factory=dict)
    """The directory with each package's Secret, which has a file for each key."""
    workers: Mapping[str, int] = field(default_factory=dict)
    """The number of workers of each package. A package that is not listed has one."""
    addresses: Mapping[str, IPv4Address] = field(default_factory=dict)
    """The link-local address of each service."""
    state: Mapping[str, Path] = field(default_factory=dict)
    """The state directory of each package."""
    metrics: frozenset[str] = frozenset()
    """The packages whose own metrics appear at the node's `/metrics`."""
    env: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The environment variables of each package. They reach the daemon in its own environment
    (`package_env.VARIABLE`), not as command-line arguments.
    """
    memory: Mapping[str, int] = field(default_factory=dict)
    """The memory limit for each worker of a package, in MiB. A package that is not listed gets
    `WorkerSettings.memory_bytes`.
    """
    tmp: Mapping[str, int] = field(default_factory=dict)
    """The disk space for the temporary files of each worker of a package, in MiB. With 0, they are in memory.
    """
    reload_on_secret: frozenset[str] = frozenset()
    """The packages whose workers are replaced when their Secret changes."""

    def shards_of(self, package: ServicePackage) -> list[Shard]:
        return Shard.split(self.workers.get(normalized(package.name), 1))

    def secret_of(self, package: ServicePackage, packages: Sequence[ServicePackage]) -> Path | None:
        """Return the directory of the package's Secret, or None if it has none, or several of `packages` have
        the package's name.
        """
        name = normalized(package.name)
        return self.secrets.get(name) if _named(name, packages) == [package] else None

    def exports_metrics(self, package: ServicePackage, packages: Sequence[ServicePackage]) -> bool:
        """Return whether the package's own metrics are exported: the operator has listed it in `metrics`, and
        no other of `packages` has its name. Their series would otherwise have the same labels.
        """
        name = normalized(package.name)
        return name in self.metrics and _named(name, packages) == [package]

    def state_of(self, package: ServicePackage, packages: Sequence[ServicePackage]) -> Path | None:
        """Return the package's state directory, or None if it has none, the directory is unusable, or several
        of `packages` have the package's name.
        """
        name = normalized(package.name)
        is_usable = name in self.state and not self._state_problem(name, packages)
        return self.state[name] if is_usable and _named(name, packages) == [package] else None

    def _state_problem(self, name: str, packages: Sequence[ServicePackage]) -> str:
        directory = self.state[name]
        sources = (each.source for package in packages for each in package.references)
        others = (path for other, path in self.state.items() if other != name)
        for path in filter(None, (*sources, *others, *self.secrets.values())):
            if path.is_relative_to(directory):
                return f"{directory} also has {path} (use a directory of its own)"
        return state_directories.problem(directory)

    def problems(self, packages: Sequence[ServicePackage]) -> Iterator[str]:
        """Yield a message for each option that cannot be honoured. `packages` are those with their own
        workers.
        """
        known = ", ".join(normalized(each.name) for each in packages) or "none"
        flags: dict[str, Mapping[str, object]]
        flags = {
            "--service-secret": self.secrets,
            "--service-workers": self.workers,
            "--service-state": self.state,
            "--service-env": self.env,
            "--service-memory": self.memory,
            "--service-tmp": self.tmp,
            "--service-metrics": dict.fromkeys(sorted(self.metrics)),
        }
        for flag, names in flags.items():
            for name in names:
                found = _named(name, packages)
                if not found:
                    yield f"{flag} {name}: no such package has a worker of its own (packages: {known})"
                elif len(found) > 1:
                    yield f"{flag} {name}: {len(found)} packages have this name (rename one)"
        for name, directory in self.secrets.items():
            sources = (each.source for package in packages for each in package.references)
            others = (path for other, path in self.secrets.items() if other != name and path != directory)
            for path in filter(None, (*sources, *others)):
                if path.is_relative_to(directory):
                    yield f"--service-secret {name}: {directory} also has {path} (use a directory of its own)"
        for name in sorted(self.reload_on_secret - self.secrets.keys()):
            yield f"--service-reload-on-secret {name}: no such package has a Secret (see --service-secret)"
        for name in self.state:
            problem = self._state_problem(name, packages)
            if problem:
                yield f"--service-state {name}: {problem}"
        if all(package.names for package in packages):  # otherwise only their code knows the names
            services = [name for package in packages for name in package.names]
            for name in sorted(self.addresses.keys() - services):
                hint = f"services: {', '.join(services) or 'none'}"
                yield f"--service-address {name}: no such service has a worker of its own ({hint})"

    def arguments(self) -> list[str]:
        flags: dict[str, Mapping[str, object]]
        flags = {
            "secret": self.secrets,
            "workers": self.workers,
            "address": self.addresses,
            "state": self.state,
            "memory": self.memory,
            "tmp": self.tmp,
        }
        pairs = [f"--service-{flag}={name}={value}" for flag in flags for name, value in flags[flag].items()]
        pairs += [f"--service-reload-on-secret={name}" for name in sorted(self.reload_on_secret)]
        return pairs + [f"--service-metrics={name}" for name in sorted(self.metrics)]


def _named(name: str, packages: Sequence[ServicePackage]) -> list[ServicePackage]:
    return [package for package in packages if normalized(package.name) == name]


def _netns_of_lab() -> Path | None:
    text = os.environ.get(NETNS_VARIABLE)
    return Path(text) if text else None


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    place: Path
    """The directory of the daemon's sockets. It is also the mount point of each worker's root file system."""
    memory_bytes: int = 1 << 30
    """The number of bytes that each third-party worker may allocate, unless `options.memory` has a limit for
    its package.
    """
    kill_after_s: float = 10.0
    """A worker whose event loop is blocked for this many seconds is killed and replaced. One that is starved
    of CPU gets longer, and the built-in services get at most 4 s.
    """
    readable: tuple[Path, ...] = ()
    """Files and directories that workers may read, besides their own code."""
    reload: bool = False
    """Whether a third-party worker is started again when its source files have changed."""
    options: ServiceOptions = field(default_factory=ServiceOptions)
    built_in: ServicePackage | None = None
    """The package of juneau's built-in services, such as DNS. With None, `Workers` starts no such process."""
    supervisor: int = 0
    """The pid of the process that restarts this daemon. The built-in services exit with it, or with the
    daemon if it is 0.
    """
    netns: Path | None = field(default_factory=_netns_of_lab)
    """The network namespace of the third-party workers' sockets, or None for the daemon's. In a lab, it is
    the node's.
    """
    cluster_dns: IPv4Address | None = None
    """The nameserver of ordinary Pods, or None to look for the cluster DNS's Service."""

    @property
    def sockets(self) -> Path:
        return self.place / WORKER_SOCKETS

    def memory_of(self, package: ServicePackage) -> int:
        mib = self.options.memory.get(normalized(package.name))
        return self.memory_bytes if mib is None else mib << 20

    def arguments(self) -> list[str]:
        """Return the command-line options that reproduce these settings, for those that a lab's user can
        choose: `--allow-read`, `--reload`, and the `--service-*` options except `--service-env`.
        """
        found = [part for path in self.readable for part in ("--allow-read", str(path))]
        return found + self.options.arguments() + (["--reload"] if self.reload else [])
