"""Warns of the grants that outlive a deleted Vpc, Subnet or Namespace.

They name it without a uid, because a restore from a backup changes that. So they also apply to the next
tenant of that name.

The warnings name objects of other tenants. Only operators delete Vpcs and Subnets, and the webhook's
configuration passes on the deletion of a Namespace only if its author may list these objects.
"""

from __future__ import annotations

from collections.abc import Iterator

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.graph.deletion_protection import helm_release
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Namespace, Resource, Service, Subnet, Vpc, VpcEndpoint
from juneau.model.netpol.semantics import NAME_LABEL


def warnings(objects: Objects, deleted: Resource) -> Iterator[Refusal]:
    """Warn of each object that gives or gets access by the name of `deleted`, and outlives it."""
    for grant, relation in _find_grants(objects, deleted):
        if not _is_deleted_too(objects, grant, deleted):
            cause = f"{grant} still {relation}, which will hold for the next {deleted.kind} of this name"
            # The grant is not listed in `Refusal.because`. A webhook would read it again, and refuse the
            # deletion if that failed.
            yield Refusal(cause, "change or delete it, unless you want that")


def _find_grants(objects: Objects, deleted: Resource) -> Iterator[tuple[Resource, str]]:
    """Yield each object that gives or gets access by the name of `deleted`, and a phrase that says how."""
    match deleted:
        case Vpc():
            for shared_service in objects.granting(deleted.key):
                yield shared_service, "lists it as a consumer"
            for service in objects.referring(Service, deleted):
                yield service, "belongs to it"
                for endpoint in objects.referring(VpcEndpoint, service):
                    yield endpoint, f"leads to its {service}"
        case Subnet():
            for namespace in objects.granting(deleted.key):  # their label names this Subnet
                yield namespace, "puts its Pods there"
        case Namespace() if deleted.is_confined:  # its label assigns it to a tenant's Subnet
            # Scan all endpoints instead of following the namespace's Services, which may be gone already.
            for endpoint in objects.all(VpcEndpoint):
                if endpoint.spec.service.namespace == deleted.name:
                    yield endpoint, f"leads to its Service {endpoint.spec.service.name}"
            networks: list[Vpc | Subnet] = [*objects.all(Vpc), *objects.all(Subnet)]
            for network in networks:
                if _allows_by_name(network, deleted):
                    yield network, "names it in spec.allowedNamespaces"


def _allows_by_name(network: Vpc | Subnet, namespace: Namespace) -> bool:
    """Return whether `spec.allowedNamespaces` selects the namespace, and would not if it had another name."""
    selector = network.spec.allowed_namespaces
    if selector is None or not selector.matches(namespace.labels):
        return False
    # Try the selector again with the name blanked out. If it still matches, it does not depend on the name.
    return not selector.matches(namespace.labels | {NAME_LABEL: ""})


def _is_deleted_too(objects: Objects, grant: Resource, deleted: Resource) -> bool:
    """Return whether `grant` or its namespace is being deleted, or is in the Helm release of `deleted`."""
    release = helm_release(deleted)
    for resource in filter(None, (grant, objects.get(Namespace, grant.namespace))):
        if resource.is_deleted or (release and helm_release(resource) == release):
            return True
    return False
