"""Carries a package's chart values of release 0.13.0, which ran packages in the node daemon, into its
manifests. Besides the chart's check for these values, only this module knows them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from ipaddress import IPv4Address
from typing import Annotated, Any, TypeAlias

from pydantic import AfterValidator, BaseModel, Field, ValidationError, model_validator
from pydantic.alias_generators import to_camel

from juneau.base import log_levels
from juneau.base.package_env import check_variable
from juneau.control import yaml_reader
from juneau.model.service_declaration import DeclaredPackage
from juneau.worker.manifests import PodOptions


def _without_nulls(value: Any) -> Any:
    """Helm removes a key that has no value."""
    if not isinstance(value, dict):
        return value
    return {key: _without_nulls(each) for key, each in value.items() if each is not None}


class _Values(BaseModel, alias_generator=to_camel):
    @model_validator(mode="before")
    @classmethod
    def without_nulls(cls, given: Any) -> Any:
        return _without_nulls(given)


def _variable(name: str) -> str:
    check_variable(name)
    return name


_Variables: TypeAlias = dict[
    Annotated[str, AfterValidator(_variable)], Annotated[str, Field(pattern=r"^[^\x00]*$")]
]


class _Image(_Values):
    pull_policy: str = ""
    pull_secrets: list[str] = []


class _Node(_Values):
    worker_memory_mib: Annotated[int, Field(alias="workerMemoryMiB")] = 1024
    drain_seconds: int = 20
    node_selector: dict[str, str] = {}
    tolerations: list[dict[str, Any]] = [{"operator": "Exists"}]


class OldValues(_Values):
    image: _Image = _Image()
    node: _Node = _Node()
    log_level: str = ""
    service_env: dict[str, _Variables] = {}
    service_secrets: dict[str, str] = {}
    service_reload_on_secret: dict[str, bool] = {}
    service_state: dict[str, bool] = {}
    service_workers: dict[str, int] = {}
    service_memory_mib: Annotated[dict[str, int], Field(alias="serviceMemoryMiB")] = {}
    service_tmp_mib: Annotated[dict[str, int], Field(alias="serviceTmpMiB")] = {}
    service_metrics: dict[str, bool] = {}
    service_addresses: dict[str, IPv4Address] = {}

    @classmethod
    def read(cls, raw: bytes, warn: Callable[[int, str], None]) -> OldValues:
        """Parse a values file. Raises ValueError."""
        try:
            documents = list(yaml_reader.read(yaml_reader.decode(raw, warn), warn))
            if len(documents) > 1:
                raise ValueError(
                    "it has several documents (try: helm get values juneau -n juneau-system -o yaml)"
                )
            return cls.model_validate(documents[0].data if documents else {})
        except yaml_reader.Unreadable as error:
            raise ValueError(f"line {error.line}: {error}") from None
        except ValidationError as error:
            first = error.errors()[0]
            raise ValueError(f"{'.'.join(map(str, first['loc'])) or 'the file'}: {first['msg']}") from None

    def pod_options(self, package: str) -> PodOptions:
        level = {log_levels.VARIABLE: self.log_level} if self.log_level not in ("", "info") else {}
        usual = PodOptions()
        return PodOptions(
            env=level | self.service_env.get(package, {}),
            secret=self.service_secrets.get(package, ""),
            reloads_on_secret=self.service_reload_on_secret.get(package, False),
            worker_mib=self.service_memory_mib.get(package, self.node.worker_memory_mib),
            tmp_mib=self.service_tmp_mib.get(package, usual.tmp_mib),
            drain_s=self.node.drain_seconds,
            node_selector=self.node.node_selector,
            tolerations=self.node.tolerations,
            pull_policy=self.image.pull_policy,
            pull_secrets=self.image.pull_secrets,
        )

    def granted(self, package: DeclaredPackage) -> DeclaredPackage:
        """Return `package` with what these values give it and its services."""
        names = [service.name for service in package.services]
        return replace(
            package,
            workers=self.service_workers.get(package.name, 1),
            exports_metrics=self.service_metrics.get(package.name, False),
            has_state=self.service_state.get(package.name, False),
            link_local={name: address for name, address in self.service_addresses.items() if name in names},
        )
