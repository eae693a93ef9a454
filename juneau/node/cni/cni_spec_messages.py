"""Requests of the CNI plugin, and what it prints: results and errors of the CNI specification."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network
from typing import Any, Final, NamedTuple

from juneau.model import addressing
from juneau.node.networking.veth import POD_IFNAME

INCOMPATIBLE_VERSION: Final = 1
UNSUPPORTED: Final = 2
BAD_ENVIRONMENT: Final = 4
IO_FAILURE: Final = 5
NOT_JSON: Final = 6
TRY_AGAIN: Final = 11

_OLD_VERSIONS: Final = ("", "0.1.0", "0.2.0")
"""The versions of the CNI specification that are refused, because their results have another form."""
_UNSUPPORTED: Final = {"portMappings": "a container's hostPort"}


class CniError(Exception):
    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        """The error code, as the CNI specification defines it."""


class PodName(NamedTuple):
    namespace: str
    name: str
    uid: str

    def __str__(self) -> str:
        return f"Pod {self.namespace}/{self.name}"


@dataclass(frozen=True, slots=True)
class Request:
    command: str
    container: str
    """The id of the Pod's sandbox."""
    netns: str = ""
    """The path of the Pod's network namespace on the node. It is only copied into the result."""
    ifname: str = ""
    arguments: str = ""
    """The value of CNI_ARGS: `KEY=VALUE` pairs, separated by semicolons."""
    version: str = ""
    """The version of the CNI specification."""
    runtime: Mapping[str, Any] = field(default_factory=dict)
    """The `runtimeConfig` that the container runtime passed, by CNI capability, such as `portMappings`."""
    lacks_annotations: bool = False
    """Whether the runtime passed no annotations, so the plugin cannot tell whether the Pod is in a VPC. The
    Pod's uid may then be missing too.
    """

    @property
    def by_key(self) -> dict[str, str]:
        pairs = (pair.partition("=") for pair in self.arguments.split(";"))
        return {key: value for key, _, value in pairs}

    @property
    def pod(self) -> PodName:
        """The Pod that the request is for. Reading it raises CniError if CNI_ARGS lacks the Pod's namespace,
        name or uid.
        """
        found = self.by_key
        keys = ("K8S_POD_NAMESPACE", "K8S_POD_NAME", "K8S_POD_UID")
        missing = [key for key in keys if not found.get(key)]
        if missing:
            text = (
                f"CNI_ARGS: no {', '.join(missing)} (does a container runtime of Kubernetes call the plugin?)"
            )
            raise CniError(BAD_ENVIRONMENT, text)
        return PodName(*(found[key] for key in keys))

    def check(self) -> None:
        """Raise CniError if the request asks for what a Pod of a VPC cannot have: a CNI version before 0.3.0,
        an interface other than `eth0`, or a hostPort.
        """
        if self.version in _OLD_VERSIONS:
            text = f"cniVersion {self.version or 'missing'}: Pods of a VPC need at least 0.3.0"
            raise CniError(
                INCOMPATIBLE_VERSION, f"{text} (set it in the cluster network's CNI configuration)"
            )
        if self.ifname != POD_IFNAME:
            raise CniError(BAD_ENVIRONMENT, f"CNI_IFNAME {self.ifname}: only {POD_IFNAME} is supported")
        for key, what in _UNSUPPORTED.items():
            value = self.runtime.get(key)
            if value:
                text = f"{self.pod} is in a VPC, where {what} has no effect: leave it out"
                raise CniError(UNSUPPORTED, f"{text} ({key}: {json.dumps(value)})")


def parse(data: bytes) -> Request:
    """Parse the JSON of the plugin's request. Raises CniError if it is invalid."""
    try:
        found = json.loads(data)
        return Request(
            command=found["CNI_COMMAND"],
            container=found["CNI_CONTAINERID"],
            netns=found.get("CNI_NETNS", ""),
            ifname=found.get("CNI_IFNAME", ""),
            arguments=found.get("CNI_ARGS", ""),
            version=found.get("cniVersion", ""),
            runtime=found.get("runtimeConfig") or {},
            lacks_annotations=found.get("lacksAnnotations", False),
        )
    except (ValueError, LookupError, TypeError) as error:
        raise CniError(NOT_JSON, f"read the plugin's request: {error!r}") from error


def result(
    request: Request, host_ifname: str, mac: str, ip: IPv4Address, cidr: IPv4Network
) -> dict[str, Any]:
    gateway = str(cidr[addressing.GATEWAY])
    return {
        "cniVersion": request.version,
        "interfaces": [{"name": host_ifname}, {"name": POD_IFNAME, "mac": mac, "sandbox": request.netns}],
        "ips": [{"address": f"{ip}/{cidr.prefixlen}", "gateway": gateway, "interface": 1}],
        "routes": [{"dst": "0.0.0.0/0", "gw": gateway}],
    }


def failure(error: CniError, version: str = "") -> dict[str, Any]:
    return {"cniVersion": version or "1.1.0", "code": error.code, "msg": str(error)}
