"""Finds the services that an upgrade would stop, because their package lacks a ServicePackage or a worker.

Release 0.13.0 runs packages inside its node daemons, and later ones do not.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.control.api.admission.service_packages import validate_service_package
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Namespace, Pod, ServicePackage, Subnet, Vpc
from juneau.control.api.resources.core import NO_WORKER, PACKAGE_CONDITION, SYSTEM_NAMESPACE

KINDS: Final = (Namespace, ServicePackage, Vpc, Subnet, Pod)
"""The kinds that `find_problems` reads."""
STEPS: Final = """Each package of services now runs as a DaemonSet in its own namespace. Before you upgrade:
  1. Install the CRD deploy/chart/definitions/servicepackages.yaml, with Helm's label and annotations.
  2. Build each package's image from juneau's image for workers.
  3. Create its namespace with the Pod Security level restricted, and copy its Secret there.
  4. Apply what `juneau manifests --values -` prints in that image, given your values on its input.
  5. Remove `services`, and the maps from `serviceEnv` to `serviceAddresses`, from your values.
docs/operate/upgrade.md has the commands, under "Packages of 0.13.0"."""
_NOT_RUNNING: Final = (NO_WORKER, "NotInstalled")
"""The reasons of a package's condition that say that a node has no worker to lose."""


def find_problems(objects: Objects, installation: Installation) -> list[str]:
    """`installation` has the built-in services of the new release, and no tenancy."""
    packages = objects.all(ServicePackage)
    problems = list(_lost_services(objects, installation.with_packages(packages)))
    for package in packages:
        others = installation.with_packages([each for each in packages if each is not package])
        refusals = validate_service_package(objects, package, None, others)
        problems += (f"{package}: {refusal}" for refusal in refusals)
        if nodes := _nodes_without_worker(objects, package):
            problems.append(f"{package}: no Pod of its DaemonSet runs on {', '.join(nodes)}")
    return problems


def _lost_services(objects: Objects, installation: Installation) -> Iterator[str]:
    """Yield a text for each service that has an address in a Subnet now, and would lose it."""
    installed = {service.name for service in installation.services}
    lost: dict[str, Subnet] = {}
    for subnet in objects.all(Subnet):
        levels = (each.spec.virtual_services for each in (objects.get(Vpc, subnet.spec.vpc), subnet) if each)
        enabled = {service.name for service in installation.enabled(*levels)}
        lost |= {service.name: subnet for service in subnet.status.services if service.name not in enabled}

    for name, subnet in sorted(lost.items()):
        if name not in installed:
            yield f"service {name} runs in {subnet}, but no ServicePackage declares it"
        elif name in installation.declared_in:
            yield f"service {name} runs in {subnet}, but would be disabled, or have invalid settings"


def _nodes_without_worker(objects: Objects, package: ServicePackage) -> list[str]:
    """Return the nodes that have a worker of the package now, and on which no Pod could provide one."""
    serving, provided = set(), set()
    for pod in objects.all(Pod):
        if pod.is_deleted:
            continue
        if pod.namespace == SYSTEM_NAMESPACE and pod.is_ready:
            reasons = {condition.type: condition.reason for condition in pod.status.conditions}
            if reasons.get(PACKAGE_CONDITION + package.name, NO_WORKER) not in _NOT_RUNNING:
                serving.add(pod.spec.node_name)
        is_worker = (pod.namespace, pod.metadata.labels.get("app")) == (package.spec.namespace, package.name)
        if is_worker and pod.status.phase == "Running":
            provided.add(pod.spec.node_name)
    return sorted(serving - provided)
