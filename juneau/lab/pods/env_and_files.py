"""Computes a Pod's variables and volume files from ConfigMaps, Secrets, Services and the downward API."""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Iterator, Mapping
from fractions import Fraction
from typing import Final, NamedTuple

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.manifest_errors import did_you_mean
from juneau.control.api.resources import ConfigMap, Pod, Secret, Service
from juneau.control.api.resources.quantities import parse_quantity
from juneau.lab.pods.supported_pod_fields import (
    Container,
    DownwardApiFile,
    EnvVarSource,
    KeySelector,
    KeysVolumeSource,
    LabPodSpec,
    ResourceFieldSelector,
    Volume,
)
from juneau.lab.settings import NODE_ADDRESS

_REFERENCE: Final = re.compile(r"\$(?:(\$)|\(([^)]*)\)|\([^)]*\Z)")
_KEYED: Final = re.compile(r"metadata\.(labels|annotations)\['(.+)'\]")


class InvalidReference(ValueError):
    """A Pod's variables, volumes or user cannot be worked out, because its spec names something invalid."""


class MissingReference(InvalidReference):
    """A ConfigMap or Secret that the Pod needs does not exist, or lacks a key."""


class VolumeFile(NamedTuple):
    content: bytes
    mode: int


def expand(text: str, variables: Mapping[str, str]) -> str:
    """Replace `$(NAME)` as Kubernetes does: an unknown name stays as it is, and `$$` stands for `$`."""

    def replace(found: re.Match[str]) -> str:
        if found[2] is not None:
            return variables.get(found[2], found[0])
        return found[1] or found[0].replace("$$", "$")  # a `$(` without a closing parenthesis

    return _REFERENCE.sub(replace, text)


class PodConfiguration:
    """Resolves the environment variables and the volume files of one Pod.

    Its methods raise InvalidReference if the Pod refers to something that is missing or invalid.
    """

    def __init__(self, pod: Pod, spec: LabPodSpec, objects: Objects, address: str) -> None:
        """Prepare for a Pod with the IP address `address`, whose references are looked up in `objects`."""
        self._pod = pod
        self._spec = spec
        self._objects = objects
        self._address = address
        self.has_secrets = False
        """Whether the variables or files that were resolved so far refer to a Secret."""

    def variables(self, container: Container) -> dict[str, str]:
        found = dict(self._service_links()) if self._spec.enable_service_links else {}
        for group in container.env_from:
            for kind, source in ((ConfigMap, group.config_map_ref), (Secret, group.secret_ref)):
                content = self._content(kind, source.name, source.optional) if source else {}
                found |= {group.prefix + key: os.fsdecode(value) for key, value in content.items()}
        for variable in container.env:
            if variable.value_from is None or variable.value:
                found[variable.name] = expand(variable.value, found)
            else:
                value = self._value(variable.value_from, container.name)
                if value is not None:
                    found[variable.name] = value
        name = next((name for name, value in found.items() if "\0" in value), None)
        if name:
            raise InvalidReference(f"variable {name} has a zero byte (mount binary data as a volume)")
        return found

    def files(self, volume: Volume) -> dict[str, VolumeFile]:
        """Return the files of a volume by their paths in it."""
        found: dict[str, VolumeFile] = {}
        mode = volume.projected.default_mode if volume.projected else None
        for each in volume.projections:
            for kind, source in ((ConfigMap, each.config_map), (Secret, each.secret)):
                if source is not None:
                    found |= self._files(kind, source, source.default_mode if mode is None else mode)
            if each.downward_api is not None:
                default = each.downward_api.default_mode if mode is None else mode
                for item in each.downward_api.items:
                    text = self._own(item, "") or ""
                    found[item.path] = VolumeFile(text.encode(), default if item.mode is None else item.mode)
        return {os.path.normpath(path): file for path, file in found.items()}

    def _service_links(self) -> Iterator[tuple[str, str]]:
        """Yield the names and values of the environment variables of `enableServiceLinks`, such as
        WEB_SERVICE_HOST and WEB_SERVICE_PORT, for the Services of the Pod's namespace that have a ClusterIP.

        The Service `kubernetes` is left out: its clients would assume a real cluster, with TLS and tokens.
        """
        for service in self._objects.all(Service):
            is_near = service.namespace == self._pod.namespace and service.name != "kubernetes"
            if is_near and service.has_cluster_ip and service.spec.ports:
                prefix = f"{_upper(service.name)}_SERVICE"
                yield f"{prefix}_HOST", service.spec.cluster_ip
                yield f"{prefix}_PORT", str(service.spec.ports[0].port)
                yield from (
                    (f"{prefix}_PORT_{_upper(p.name)}", str(p.port)) for p in service.spec.ports if p.name
                )

    def _content(self, kind: type[ConfigMap | Secret], name: str, optional: bool) -> dict[str, bytes]:
        found = self._objects.get(kind, name, self._pod.namespace)
        if found is None and not optional:
            raise MissingReference(f"there is no {kind.__name__} {self._pod.namespace}/{name} (create it)")
        self.has_secrets |= kind is Secret
        return found.content if found else {}

    def _key(self, kind: type[ConfigMap | Secret], source: KeySelector) -> bytes | None:
        content = self._content(kind, source.name, source.optional)
        if source.key not in content and not source.optional:
            hint = did_you_mean(source.key, list(content))
            raise MissingReference(f"{kind.__name__} {source.name} has no key {source.key} ({hint})")
        return content.get(source.key)

    def _files(
        self, kind: type[ConfigMap | Secret], source: KeysVolumeSource, mode: int
    ) -> dict[str, VolumeFile]:
        name = source.secret_name or source.name
        if not source.items:
            return {
                k: VolumeFile(value, mode) for k, value in self._content(kind, name, source.optional).items()
            }
        found = {}
        for item in source.items:
            content = self._key(kind, KeySelector(name=name, key=item.key, optional=source.optional))
            if content is not None:
                found[item.path] = VolumeFile(content, mode if item.mode is None else item.mode)
        return found

    def _value(self, source: EnvVarSource, container: str) -> str | None:
        for kind, key in ((ConfigMap, source.config_map_key_ref), (Secret, source.secret_key_ref)):
            if key is not None:
                content = self._key(kind, key)
                return None if content is None else os.fsdecode(content)
        return self._own(source, container)

    def _own(self, source: EnvVarSource | DownwardApiFile, container: str) -> str | None:
        if source.field_ref is not None:
            return self._field(source.field_ref.field_path)
        return self._resource(source.resource_field_ref, container) if source.resource_field_ref else None

    def _field(self, path: str) -> str:
        metadata = self._pod.metadata
        spec = self._pod.spec
        node = str(NODE_ADDRESS)
        keyed = _KEYED.fullmatch(path)
        if keyed:
            return str(getattr(metadata, keyed[1]).get(keyed[2], ""))
        fields = {
            "metadata.name": metadata.name,
            "metadata.namespace": metadata.namespace,
            "metadata.uid": metadata.uid,
            "metadata.labels": _lines(metadata.labels),
            "metadata.annotations": _lines(metadata.annotations),
            "spec.nodeName": spec.node_name,
            "spec.serviceAccountName": spec.service_account,
            "status.podIP": self._address,
            "status.podIPs": self._address,
            "status.hostIP": node,
            "status.hostIPs": node,
        }
        if path not in fields:
            raise InvalidReference(f"fieldPath {path}: unknown ({did_you_mean(path, list(fields))})")
        return fields[path]

    def _resource(self, source: ResourceFieldSelector, container: str) -> str:
        """Return the amount that a resourceFieldRef selects, such as `limits.cpu`, divided by its divisor and
        rounded up. `container` is used if it names none.

        A missing request counts as the limit, or else as 0. A missing limit counts as the machine's CPUs or
        memory.
        """
        name = source.container_name or container
        found = next((each.resources for each in self._spec.all_containers if each.name == name), None)
        if found is None:
            raise InvalidReference(f"resourceFieldRef: there is no container {name!r}")
        group, _, what = source.resource.partition(".")
        machine = {"cpu": os.cpu_count(), "memory": os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")}
        places = (found.get(group), found.get("limits"), machine if group == "limits" else None)
        amount = next((each[what] for each in places if isinstance(each, dict) and what in each), 0)
        return str(math.ceil(_quantity(amount) / (_quantity(source.divisor) or 1)))


def _quantity(value: object) -> Fraction:
    try:
        return parse_quantity(value)
    except ValueError as error:
        raise InvalidReference(str(error)) from None


def _lines(values: Mapping[str, str]) -> str:
    return "\n".join(f"{key}={json.dumps(text, ensure_ascii=False)}" for key, text in sorted(values.items()))


def _upper(name: str) -> str:
    return name.upper().replace("-", "_")
