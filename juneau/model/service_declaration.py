"""What a cluster knows of a package without running it: the content of its ServicePackage.

`juneau manifests` derives each service's declaration from its class. A worker does the same, so that the node
can tell whether the two differ.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import Any, Final, NamedTuple

from juneau.model.addressing import InstalledService, PodFile

MOST_WORKERS: Final = 16
"""The most workers that one package may have on a node."""


class DeclaredService(NamedTuple):
    """A service as plain data. `InstalledService` explains the fields that both have."""

    name: str
    offset: int | None
    pod_file: PodFile | None
    pod_env: Mapping[str, str]
    enabled: bool
    """The default of the setting `enabled`."""
    settings_schema: str
    """The JSON Schema of the settings as text, or "" for a service without a `settings_class`."""
    chooses_subnets: bool
    """Whether the class overrides `applies_to`, which only nodes call."""

    def installed(self, link_local: IPv4Address | None) -> InstalledService:
        """Return the service without its settings. `link_local` is its further address, if it has one."""
        return InstalledService(self.name, self.offset, self.pod_file, self.pod_env).at(link_local)

    def checksums(self) -> dict[str, int]:
        """Return a checksum of each field, by its name in the resource. The schema's help texts do not count.

        Workers and daemons of different releases compare these, so never change how one is computed.
        """
        try:
            schema = without_keywords(json.loads(self.settings_schema), _is_help_text)
        except ValueError:  # it is empty, or was stored while no webhook checked this kind
            schema = self.settings_schema
        fields = {
            "offset": self.offset,
            "podFile": self.pod_file,
            "podEnv": dict(self.pod_env),
            "enabled": self.enabled,
            "settingsSchema": schema,
            "choosesSubnets": self.chooses_subnets,
        }
        return {name: zlib.crc32(json.dumps(each, sort_keys=True).encode()) for name, each in fields.items()}


@dataclass(frozen=True, slots=True)
class DeclaredPackage:
    """A ServicePackage in a node's view. The resource explains the fields."""

    name: str
    worker_namespace: str
    services: tuple[DeclaredService, ...] = field(default=(), hash=False)
    workers: int = 1
    exports_metrics: bool = False
    has_state: bool = False
    link_local: Mapping[str, IPv4Address] = field(default_factory=dict, hash=False)
    identity_services: tuple[str, ...] = ()

    def arguments(self) -> list[str]:
        """Return the arguments with which `juneau manifests admin` keeps the admin's choices."""
        found = [f"--package={self.name}", f"--namespace={self.worker_namespace}"]
        if self.workers > 1:
            found.append(f"--workers={self.workers}")
        if self.exports_metrics:
            found.append("--metrics")
        if self.has_state:
            found.append("--state")
        found += [f"--address={service}={address}" for service, address in self.link_local.items()]
        return found + [f"--identity-service={server}" for server in self.identity_services]


def without_keywords(schema: Any, is_dropped: Callable[[str, Any], bool]) -> Any:
    """Return a copy of a JSON Schema without the keys, at any depth, for which `is_dropped` is true."""
    if isinstance(schema, list):
        return [without_keywords(each, is_dropped) for each in schema]
    if isinstance(schema, dict):
        kept = (item for item in schema.items() if not is_dropped(*item))
        return {key: without_keywords(value, is_dropped) for key, value in kept}
    return schema


def _is_help_text(key: str, value: object) -> bool:
    return key in ("description", "title") and isinstance(value, str)  # otherwise a setting has that name
