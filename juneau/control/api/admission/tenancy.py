"""The tenancy rules decide which namespace may use which Vpc and Subnet.

A tenant can write any Subnet or Vpc into the annotations of its Pods and Services, and Kubernetes' RBAC
cannot restrict that. So access depends only on what operators write: the labels of a namespace, and
`spec.allowedNamespaces` of a Vpc or Subnet. A Subnet admits a namespace only if its Vpc does too. With strict
tenancy, a Vpc without a selector admits only namespaces whose label names one of its Subnets, and such
namespaces may not use the cluster network.

Access can be lost after an object was admitted. So controllers and nodes call the same functions as
admission. A change must keep them pure, and must not let a message reveal the name of another tenant's Vpc or
Subnet.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network
from typing import Final

from juneau.control.api.admission import caller_addresses
from juneau.control.api.admission.refusal_and_common_rules import Refusal, check_match_expressions
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import (
    ANNOTATION,
    Endpoint,
    Key,
    Namespace,
    Resource,
    Service,
    Subnet,
    Vpc,
)
from juneau.control.api.resources.core import REVOKED
from juneau.model.cluster import DEFAULT_SUBNET, DEFAULT_VPC
from juneau.model.tenant_trust import Tenancy

_FIELD: Final = "spec.allowedNamespaces"
_LABEL: Final = f"{ANNOTATION}subnet"


# The rules


def check_vpc_access(
    objects: Objects, namespace: Namespace, name: str, tenancy: Tenancy, *, called: str = ""
) -> Refusal | None:
    """Return why `namespace` may not use the Vpc `name`, or None if it may. Another rule reports a missing
    Vpc.

    If `called` is given, the message uses that text in place of the Vpc's name, unless the Vpc is the
    namespace's own. Pass `called` if the tenant has not written the Vpc's name, and so must not learn it.
    """
    if namespace.subnet == REVOKED:
        return _revoked_refusal(namespace)
    home = namespace.subnet if namespace.is_confined else ""
    if name == DEFAULT_VPC:
        if not (tenancy.strict and home):
            return None
        cause = f"{namespace} may not use Vpc {DEFAULT_VPC}, the cluster network"
        hint = f"with tenancy.strict, only namespaces without the label {ANNOTATION}subnet may"
        return Refusal(cause, hint, (namespace.key,))
    vpc = objects.get(Vpc, name)
    if vpc is None:
        return None
    is_open = vpc.spec.allowed_namespaces is None
    subnet = objects.get(Subnet, home)
    is_own = subnet is not None and subnet.spec.vpc == name
    what = called if called and not is_own else str(vpc)
    if not is_open or not tenancy.strict or is_own:
        return _check_allowed_namespaces(namespace, vpc, what, what)
    because = [namespace.key, vpc.key]
    if home:
        because.append(Key("Subnet", home))
    hint = f"select it in {_FIELD} of {what}, or give it the label {ANNOTATION}subnet"
    waits = bool(home) and subnet is None
    return Refusal(f"{namespace} may not use {what}", hint, tuple(because), waits=waits)


def check_subnet_access(
    objects: Objects, namespace: Namespace, name: str, tenancy: Tenancy, *, called: str = ""
) -> Refusal | None:
    """Return why Pods of `namespace` may not be in the Subnet `name`, or None if they may.

    If `called` is given, the message uses that text in place of the Subnet's name. Pass `called` if the
    tenant has not written the Subnet's name, and so must not learn it.
    """
    if name == DEFAULT_SUBNET or namespace.subnet == REVOKED:
        return check_vpc_access(objects, namespace, DEFAULT_VPC, tenancy)
    subnet = objects.get(Subnet, name)
    if subnet is None:
        return None
    vpc = subnet.spec.vpc
    short = called or str(subnet)
    is_written = vpc == name and not called
    refusal = check_vpc_access(
        objects, namespace, vpc, tenancy, called="" if is_written else f"the Vpc of {short}"
    )
    return refusal or _check_allowed_namespaces(namespace, subnet, called or f"{subnet} of Vpc {vpc}", short)


def usable_networks(objects: Objects, namespace: Namespace, kind: str, tenancy: Tenancy) -> Iterator[Key]:
    """Yield the keys of the Vpc or of the Subnets, depending on `kind`, that the namespace may use.

    Only the Vpc of the Subnet in the namespace's label is considered.
    """
    home = objects.get(Subnet, namespace.subnet)
    if home is None or check_vpc_access(objects, namespace, home.spec.vpc, tenancy):
        return
    vpc = Key("Vpc", home.spec.vpc)
    if kind == "Vpc" and objects.at(vpc):
        yield vpc
    elif kind == "Subnet":
        for each in objects.referring(Subnet, vpc):
            selector = each.spec.allowed_namespaces
            if selector is None or selector.matches(namespace.labels):
                yield each.key


def _revoked_refusal(namespace: Namespace) -> Refusal:
    cause = f"{namespace} may not use any Vpc, because its label {_LABEL} is {REVOKED}"
    return Refusal(cause, "an operator can set it to the name of a Subnet", (namespace.key,))


def check_label_not_lost(new: Namespace, old: Namespace | None) -> Refusal | None:
    """Return a refusal if this change takes the label `subnet` from a namespace that it confined to a Subnet
    other than `default`, or newly sets that label to "". Otherwise return None.

    Such a change would silently put the namespace's new Pods into the cluster network.
    """
    was_confined = old is not None and old.is_confined
    was_empty = old is not None and old.labels.get(_LABEL) == ""
    is_emptied = new.labels.get(_LABEL) == "" and not was_empty
    if new.subnet or not (was_confined or is_emptied):
        return None
    cause = f"without a value in its label {_LABEL}, its new Pods start in the cluster network"
    hint = f"to revoke access, set it to {REVOKED}; to move the namespace, name a Subnet, or {DEFAULT_SUBNET}"
    return Refusal(cause, hint)


def _check_allowed_namespaces(
    namespace: Namespace, place: Vpc | Subnet, what: str, short: str
) -> Refusal | None:
    """Return a refusal if the selector of `place` excludes the namespace, and otherwise None.

    The cause names the place as `what`, and the hint names it as `short`.
    """
    selector = place.spec.allowed_namespaces
    if selector is None or selector.matches(namespace.labels):
        return None
    hint = f"select it in {_FIELD} of {short}"
    return Refusal(f"{namespace} may not use {what}", hint, (namespace.key, place.key))


def namespace_of(objects: Objects, resource: Resource) -> Namespace:
    """Return the Namespace of `resource`, or one without labels if it does not exist.

    A lab creates a namespace only together with its first object.
    """
    found = objects.get(Namespace, resource.namespace)
    return found or Namespace.model_validate({"metadata": {"name": resource.namespace}})


def check_service_access(objects: Objects, service: Service, tenancy: Tenancy) -> Refusal | None:
    """Return why a Service may not be in the Vpc that it names, or None if it may."""
    if service.is_api_server and service.vpc == DEFAULT_VPC:
        return None
    return check_vpc_access(objects, namespace_of(objects, service), service.vpc, tenancy)


def check_backend_access(
    objects: Objects, service: Service, backend: Endpoint, tenancy: Tenancy
) -> Refusal | None:
    """Return a refusal if `backend`, an entry of the Service's EndpointSlices, has its address in a Subnet of
    the Service's Vpc that the Service's namespace may not use. Otherwise return None.

    A Pod of the Service's own namespace is always allowed, because nodes check that the Pod has this address.
    Services of the cluster network are not checked.
    """
    target = backend.target_ref
    is_own = target is not None and target.kind == "Pod" and target.namespace in ("", service.namespace)
    if is_own or service.vpc == DEFAULT_VPC:
        return None
    try:
        address = IPv4Network(backend.addresses[0])
    except (IndexError, ValueError):
        return None
    for found in objects.ranges.overlapping(Key("Vpc", service.vpc), address):
        if not found.is_pool:
            home = namespace_of(objects, service)
            return check_subnet_access(
                objects, home, found.owner.name, tenancy, called="the Subnet of this address"
            )
    return None


def is_restricted(vpc: Vpc, tenancy: Tenancy) -> bool:
    selector = vpc.spec.allowed_namespaces
    return tenancy.strict if selector is None else not selector.is_empty


def services_affected_by(objects: Objects, changed: Resource, tenancy: Tenancy) -> Iterator[Service]:
    """Yield the Services whose access, or whose backends' access, may be different after a change of
    `changed`.
    """
    match changed:
        case Namespace():
            yield from objects.inside(Service, changed.name)
        case Vpc() if changed.name != DEFAULT_VPC:
            yield from objects.referring(Service, changed)
        case Subnet() if changed.spec.allowed_namespaces or (
            tenancy.strict and changed.name != DEFAULT_SUBNET
        ):
            yield from objects.referring(Service, Key("Vpc", changed.spec.vpc))


# Admission


def validate_namespace(
    objects: Objects, new: Namespace, old: Namespace | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a new value of the label `subnet` that names a Subnet which the namespace may not use. With
    strict tenancy, also refuse the loss of that label.

    Other labels may change even if no selector matches afterwards, because that is how an operator revokes
    access.
    """
    lost = check_label_not_lost(new, old) if installation.tenancy.strict else None
    if lost:
        yield lost
    old_subnet = old.subnet if old else ""
    if new.subnet not in ("", REVOKED, old_subnet):
        refusal = check_subnet_access(objects, new, new.subnet, installation.tenancy)
        if refusal:
            yield refusal


def validate_service(
    objects: Objects, new: Service, old: Service | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a Service that is created in, moved to or newly shared from a Vpc that its namespace may not
    use. A change of its allowed consumers counts as sharing it anew. The rules for caller addresses are
    applied too.

    A Service whose namespace has lost access may still be updated in other ways.
    """
    yield from caller_addresses.check_service(new, old)
    was_shared_alike = old is not None and old.shared and old.allowed_consumers == new.allowed_consumers
    is_shared_anew = new.shared and not was_shared_alike
    if old is None or old.vpc != new.vpc or is_shared_anew:
        refusal = check_service_access(objects, new, installation.tenancy)
        if refusal:
            yield refusal


def check_namespace_selector(new: Vpc | Subnet) -> Iterator[Refusal]:
    found = new.spec.allowed_namespaces
    if found is None:
        return
    if new.name in (DEFAULT_VPC, DEFAULT_SUBNET):
        hint = "with the chart's tenancy.strict, namespaces that name a Subnet cannot use it"
        yield Refusal(f"{_FIELD}: the cluster network takes no selector", hint)
    yield from check_match_expressions(_FIELD, found)
