"""Finds the network probes and lifecycle hooks of a Pod: those for which the kubelet opens a connection."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from juneau.control.api.resources import Pod
from juneau.model import probe_ports

_PROBES: Final = ("startupProbe", "livenessProbe", "readinessProbe")
_HOOKS: Final = ("postStart", "preStop")
_NETWORK_HANDLERS: Final = ("httpGet", "tcpSocket", "grpc")


def calls(spec: Mapping[str, Any]) -> Iterator[tuple[dict[str, Any], int]]:
    """Yield each `httpGet`, `tcpSocket` or `grpc` handler in the JSON of a Pod's spec that connects to the
    Pod itself, with its port number. A handler that names a host, or a port name that its container lacks, is
    skipped.
    """
    for container, handler in _network_handlers(spec):
        if handler.get("host"):
            continue
        ports_by_name = {port.get("name"): port["containerPort"] for port in container.get("ports", ())}
        written_port = handler.get("port")  # of any type, because a lab does not validate probes
        number = ports_by_name.get(str(written_port), written_port)
        if isinstance(number, int):  # otherwise it is a name that the container lacks
            yield handler, number


def undeclared_probe_ports(pod: Pod) -> set[int]:
    """Return the ports that probes and hooks call, that no container declares, and that are in
    `probe_ports.ALL`, the range from which juneau chooses ports when it rewrites probes.
    """
    containers = (*pod.spec.init_containers, *pod.spec.containers)
    declared = {port.container_port for container in containers for port in container.ports}
    return {port for _, port in calls(pod.to_json().get("spec", {})) if port in probe_ports.ALL} - declared


def explicit_hosts(spec: Mapping[str, Any]) -> list[str]:
    """Return the hosts that probes and hooks name explicitly, instead of calling the Pod itself."""
    return list(
        dict.fromkeys(str(handler["host"]) for _, handler in _network_handlers(spec) if handler.get("host"))
    )


def _network_handlers(spec: Mapping[str, Any]) -> Iterator[tuple[Mapping[str, Any], dict[str, Any]]]:
    """Yield each `httpGet`, `tcpSocket` or `grpc` handler in the JSON of a Pod's spec, preceded by its
    container.
    """
    for container in (*spec.get("initContainers", ()), *spec.get("containers", ())):
        hooks = container.get("lifecycle") or {}
        for probe_or_hook in (*map(container.get, _PROBES), *map(hooks.get, _HOOKS)):
            for kind in _NETWORK_HANDLERS:
                handler = (probe_or_hook or {}).get(kind)
                if isinstance(handler, dict):
                    yield container, handler
