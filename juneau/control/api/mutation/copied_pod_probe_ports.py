"""Restores the probe ports annotation of a copy of a Pod, such as `kubectl debug --copy-to` creates.

Probe ports are the ports that juneau writes into a Pod's probes and hooks in place of the application's, so
that a node can tell apart Pods of different Vpcs with the same address. The copy has the probe ports of its
original in its spec, but no annotation that maps them to the application's ports. Nothing in it names the
original, so that is looked up in the same namespace.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from juneau.control.api.graph.object_index import Objects
from juneau.control.api.mutation import probe_finder
from juneau.control.api.resources import ANNOTATION, Container, Pod
from juneau.model import probe_ports

_HANDLERS: Final = ("startup_probe", "liveness_probe", "readiness_probe", "lifecycle")
_COMPARED: Final = ("image", "command", "args", "env", "ports")
"""The fields of a container that measure how similar two Pods are. The author of a copy may have changed some
of them.
"""


def with_probe_ports(objects: Objects, pod: Pod) -> Pod:
    """Return `pod` with a probe ports annotation that maps its probe ports as its original does.

    The Pod is returned unchanged if it has that annotation already, if a controller owns it, or if its
    original is unknown or ambiguous.
    """
    if pod.metadata.annotation(probe_ports.ANNOTATION):
        return pod
    if any(owner.controller for owner in pod.owners):  # its replicas must not depend on another Pod
        return pod
    ports = probe_finder.undeclared_probe_ports(pod)
    if not 0 < len(ports) <= probe_ports.PER_VPC:
        return pod
    found = list(_originals(objects, pod, ports))
    best = max((similarity for similarity, _ in found), default=0)
    annotations = {annotation for similarity, annotation in found if similarity == best}
    if len(annotations) != 1:
        return pod
    restored = {ANNOTATION + probe_ports.ANNOTATION: annotations.pop()}
    return pod.with_metadata(annotations=pod.metadata.annotations | restored)


def _originals(objects: Objects, copy: Pod, ports: set[int]) -> Iterator[tuple[int, str]]:
    """Yield a pair for each Pod that may be the original of `copy`: the number of equal container fields, and
    the probe ports annotation that would map `ports` as that Pod does.

    Such a Pod has the same volumes, and all probes and hooks of the copy. The volume with the
    ServiceAccount's token has a random name, so usually only the original and its other copies match.
    """
    volumes = [each.name for each in copy.spec.volumes]
    containers = _containers(copy)
    handlers = [
        (name, field, getattr(container, field))
        for name, container in containers.items()
        for field in _HANDLERS
        if getattr(container, field)
    ]

    for pod in objects.with_probe_ports(copy.namespace):
        if [each.name for each in pod.spec.volumes] != volumes:
            continue
        theirs: dict[str, Any] = _containers(pod)
        if any(getattr(theirs.get(name), field, None) != handler for name, field, handler in handlers):
            continue
        mapped = probe_ports.read(pod.metadata.annotation(probe_ports.ANNOTATION))
        if not ports <= mapped.keys():
            continue  # its annotation does not explain all ports of the copy

        # A copy may have another image or command, so these fields only rank the candidates.
        similarity = 0
        for name in theirs.keys() & containers.keys():
            for field in _COMPARED:
                if getattr(theirs[name], field) == getattr(containers[name], field):
                    similarity += 1
        yield similarity, probe_ports.write({port: mapped[port] for port in sorted(ports)})


def _containers(pod: Pod) -> dict[str, Container]:
    return {each.name: each for each in (*pod.spec.init_containers, *pod.spec.containers)}
