"""The manifests with which a cluster runs a package: those of the admin, and those of the package's team.

The admin's part grants. It declares the services, and binds the node's directories to claims in the team's
namespace, which is the only way in which a Pod under the level `restricted` can mount them. The team's part
is an ordinary DaemonSet, which the team may change freely.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeAlias

import yaml

from juneau.control.api.resources import ServicePackage
from juneau.control.api.resources.core import NODE_READY
from juneau.model.service_declaration import DeclaredPackage
from juneau.services import secret_files
from juneau.services.framework import STATE_VARIABLE
from juneau.supervision import state_directories
from juneau.supervision.settings import TMP_MIB
from juneau.worker_protocol import LAUNCHER_MIB, MEMORY_VARIABLE, NODE_SOCKETS, WORKER_MIB

Json: TypeAlias = dict[str, Any]

_USER: Final = 65532
"""The user `service` of the image for workers."""
_PRIORITY: Final = 1_000_000_000
"""The highest of a class that is not Kubernetes' own, so that tenants' Pods leave room for a worker."""
_READY_FILE: Final = "/run/worker/ready"
_AFTER_DRAIN_S: Final = 15
"""A worker may wait 10 s beyond its drain for a successor that is late, and then stops its services."""


@dataclass(frozen=True, slots=True)
class PodOptions:
    """What the team's DaemonSet has at first."""

    image: str = ""
    env: Mapping[str, str] = field(default_factory=dict)
    secret: str = ""
    """The name of the Secret, if it is not that of the package."""
    reloads_on_secret: bool = False
    worker_mib: int = WORKER_MIB
    tmp_mib: int = TMP_MIB
    """The disk space for temporary files. With 0, they get 64 MiB of memory."""
    drain_s: int = 20
    node_selector: Mapping[str, str] = field(default_factory=dict)
    tolerations: Sequence[Json] = ({"operator": "Exists"},)
    pull_policy: str = ""
    pull_secrets: Sequence[str] = ()


def for_admin(package: DeclaredPackage) -> list[Json]:
    """Raises ValidationError if the package cannot be declared."""
    priority = {
        "apiVersion": "scheduling.k8s.io/v1",
        "kind": "PriorityClass",
        "metadata": {"name": _priority_class(package)},
        "value": _PRIORITY,
    }
    found = [ServicePackage.of(package).to_json(), priority]
    found += _node_directory(package, "socket", NODE_SOCKETS, "ReadOnlyMany")
    if package.has_state:
        found += _node_directory(package, "state", state_directories.ON_NODE, "ReadWriteMany")
    return found


def _priority_class(package: DeclaredPackage) -> str:
    return f"juneau-worker-{package.name}"


def _volume_name(package: DeclaredPackage, purpose: str) -> str:
    return f"juneau-{purpose}-{package.name}"


def _node_directory(package: DeclaredPackage, purpose: str, parent: Path, mode: str) -> list[Json]:
    """Return a volume for the package's subdirectory of `parent` on each node, and its only claim."""
    name = _volume_name(package, purpose)
    claim = {"namespace": package.worker_namespace, "name": name}
    both = {"storageClassName": "", "accessModes": [mode]}
    size = {"storage": "1Mi"}  # Kubernetes requires one, and does not enforce it
    of_volume = {
        "capacity": size,
        "hostPath": {"path": str(parent / package.name), "type": "DirectoryOrCreate"},
        "claimRef": claim,
        "persistentVolumeReclaimPolicy": "Retain",
    }
    of_claim = {"volumeName": name, "resources": {"requests": size}}
    return [
        {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": name},
            "spec": both | of_volume,
        },
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": claim, "spec": both | of_claim},
    ]


def for_team(package: DeclaredPackage, options: PodOptions) -> list[Json]:
    labels = {"app": package.name}
    spec = {
        "selector": {"matchLabels": labels},
        "updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
        "template": {"metadata": {"labels": labels}, "spec": _pod(package, options)},
    }
    metadata = {"name": package.name, "namespace": package.worker_namespace}
    return [{"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": metadata, "spec": spec}]


def _pod(package: DeclaredPackage, options: PodOptions) -> Json:
    user = state_directories.user_of(package.name) if package.has_state else _USER
    volumes, mounts = _volumes(package, options)
    spec = {
        "priorityClassName": _priority_class(package),
        "nodeSelector": {**options.node_selector, NODE_READY: "true"},
        "tolerations": list(options.tolerations),
        "terminationGracePeriodSeconds": options.drain_s + _AFTER_DRAIN_S,
        "enableServiceLinks": False,
        "shareProcessNamespace": True,  # the Pod's first process then reaps the orphans of a crashed worker
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": user,
            "runAsGroup": user,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [_container(package, options) | {"volumeMounts": mounts}],
        "volumes": volumes,
    }
    if options.pull_secrets:
        spec["imagePullSecrets"] = [{"name": name} for name in options.pull_secrets]
    return spec


def _container(package: DeclaredPackage, options: PodOptions) -> Json:
    arguments = [package.name, f"--drain={options.drain_s}", f"--ready-file={_READY_FILE}"]
    if options.reloads_on_secret:
        arguments.append("--reload-on-secret")

    variables = {"HOME": "/var/tmp"}
    if package.has_state:  # its user is not in /etc/passwd
        variables |= {STATE_VARIABLE: str(state_directories.INSIDE), "USER": "service"}
    # Kubernetes would expand $(NAME) in a value.
    env: list[Json] = [
        {"name": name, "value": value.replace("$", "$$")}
        for name, value in {**variables, **options.env}.items()
    ]
    limit = {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}
    env.append({"name": MEMORY_VARIABLE, "valueFrom": limit})

    limit_mib = package.workers * options.worker_mib + LAUNCHER_MIB
    is_locked = ["flock", "--shared", "--nonblock", "--conflict-exit-code=0", _READY_FILE, "false"]
    is_touched = ["sh", "-c", f"find {_READY_FILE} -mmin -0.5 | grep -q ."]
    return {
        "name": "worker",
        "image": options.image,
        **({"imagePullPolicy": options.pull_policy} if options.pull_policy else {}),
        "command": ["juneau", "worker"],
        "args": arguments,
        "env": env,
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"memory": f"{limit_mib}Mi"}},
        # A worker that has taken over stays ready, so a readiness probe would only cost time.
        "startupProbe": _probe(is_locked, period_s=1, failures=3600),
        "livenessProbe": _probe(is_touched, period_s=30, failures=3),
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
    }


def _probe(command: list[str], period_s: int, failures: int) -> Json:
    return {
        "exec": {"command": command},
        "periodSeconds": period_s,
        "timeoutSeconds": 15,
        "failureThreshold": failures,
    }


def _volumes(package: DeclaredPackage, options: PodOptions) -> tuple[list[Json], list[Json]]:
    """Return the Pod's volumes, and the container's mounts."""
    tmp = (
        {"sizeLimit": f"{options.tmp_mib}Mi"}
        if options.tmp_mib
        else {"medium": "Memory", "sizeLimit": "64Mi"}
    )
    volumes: list[Json] = [
        {"name": "socket", "persistentVolumeClaim": {"claimName": _volume_name(package, "socket")}},
        {"name": "secret", "secret": {"secretName": options.secret or package.name, "optional": True}},
        {"name": "tmp", "emptyDir": tmp},
        {"name": "probes", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
    ]
    mounts: list[Json] = [
        {"name": "socket", "mountPath": str(NODE_SOCKETS / package.name), "readOnly": True},
        {"name": "secret", "mountPath": str(secret_files.DIRECTORY), "readOnly": True},
        {"name": "tmp", "mountPath": "/tmp", "subPath": "tmp"},
        {"name": "tmp", "mountPath": "/var/tmp", "subPath": "var-tmp"},
        {"name": "probes", "mountPath": str(Path(_READY_FILE).parent)},
    ]
    if package.has_state:
        volumes.append(
            {"name": "state", "persistentVolumeClaim": {"claimName": _volume_name(package, "state")}}
        )
        mounts.append({"name": "state", "mountPath": str(state_directories.INSIDE)})
    return volumes, mounts


class _Dumper(yaml.SafeDumper):
    """Writes a text with several lines as a block, so that an admin can read a file or a schema."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_text(self, text: str) -> yaml.ScalarNode:
        # Kubernetes takes more words for numbers and booleans than PyYAML does, such as 1e3 and `y`.
        needs_quotes = len(text) == 1 or not text[:1].isalpha()
        style = "|" if "\n" in text else '"' if needs_quotes and not text.startswith(("/", "--")) else None
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _Dumper.represent_text)


def as_yaml(objects: list[Json]) -> str:
    return yaml.dump_all(objects, Dumper=_Dumper, explicit_start=True, sort_keys=False, width=1 << 16)
