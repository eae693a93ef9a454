"""The tenancy rules decide which namespace may use which Vpc and Subnet.

A tenant can write any Subnet or Vpc into the annotations of its Pods and Services, and Kubernetes' RBAC
cannot restrict that. So access depends only on what operators write: the labels of a namespace, and
`spec.allowedNamespaces` of a Vpc or Subnet. A Subnet admits a namespace only if its Vpc does too. With strict
tenancy, a Vpc without a selector admits only namespaces whose label names one of its Subnets, and such
namespaces may not use the cluster network. While a label names a missing Subnet, its last decision holds
(`mutation.namespace_decision`).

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
from juneau.control.api.mutation import namespace_decision
from juneau.control.api.resources import (
    ANNOTATION,
    Endpoint,
    Key,
    Namespace,
    NetworkInterface,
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
    objects: Objects, namespace: Namespace, vpc_name: str, tenancy: Tenancy, *, shown_as: str = ""
) -> Refusal | None:
    """Return why `namespace` may not use a Vpc, or None if it may. Another rule reports a missing Vpc.

    If the tenant has not written the Vpc's name, and so must not learn it, pass a text to use in its place as
    `shown_as`. The namespace's own Vpc is always named.
    """
    if namespace_decision.is_revoked(objects, namespace):
        return _revoked_refusal(namespace)

    if vpc_name == DEFAULT_VPC:
        # The cluster network is closed only with strict tenancy, to namespaces that are assigned to a Subnet.
        if not (tenancy.strict and namespace.is_confined):
            return None
        cause = f"{namespace} may not use Vpc {DEFAULT_VPC}, the cluster network"
        hint = f"with tenancy.strict, only namespaces without the label {ANNOTATION}subnet may"
        return Refusal(cause, hint, because=(namespace.key,))

    vpc = objects.get(Vpc, vpc_name)
    if vpc is None:
        return None
    is_own_vpc = namespace_decision.own_vpc(objects, namespace) is vpc
    vpc_label = shown_as if shown_as and not is_own_vpc else str(vpc)
    has_selector = vpc.spec.allowed_namespaces is not None
    if has_selector or is_own_vpc or not tenancy.strict:
        return _check_allowed_namespaces(namespace, vpc, name_in_cause=vpc_label, name_in_hint=vpc_label)

    # With strict tenancy, a Vpc without a selector admits only the namespaces whose label names one of its
    # Subnets.
    because = [namespace.key, vpc.key]
    if namespace.is_confined:
        because.append(Key("Subnet", namespace.subnet))
    # If the Subnet in the label is missing, it may yet be created in this Vpc, so the object only waits.
    subnet_may_follow = namespace_decision.names_missing_subnet(objects, namespace)
    if subnet_may_follow:
        hint = _name_a_subnet_hint(namespace)
    else:
        # We do not advise a label, because it would take the namespace's Services out of their network. And a
        # first selector ends the access by label, so it must select the present users too.
        hint = f"set {_FIELD} of {vpc_label} to select it, and all namespaces that use the Vpc already"
    return Refusal(f"{namespace} may not use {vpc_label}", hint, tuple(because), waits=subnet_may_follow)


def check_subnet_access(
    objects: Objects, namespace: Namespace, subnet_name: str, tenancy: Tenancy, *, shown_as: str = ""
) -> Refusal | None:
    """Return why Pods of `namespace` may not be in a Subnet, or None if they may. Both the Subnet and its Vpc
    must allow the namespace.

    If the tenant has not written the Subnet's name, and so must not learn it, pass a text to use in its place
    as `shown_as`.
    """
    if namespace_decision.is_revoked(objects, namespace):
        return _revoked_refusal(namespace)
    if subnet_name == DEFAULT_SUBNET:  # the cluster network has no selector of its own
        return check_vpc_access(objects, namespace, DEFAULT_VPC, tenancy)
    subnet = objects.get(Subnet, subnet_name)
    if subnet is None:  # another rule reports that
        return None

    # The tenant must not learn the Vpc's name either, unless it is the Subnet's name that the tenant wrote.
    vpc_name = subnet.spec.vpc
    subnet_label = shown_as or str(subnet)
    knows_vpc_name = vpc_name == subnet_name and not shown_as
    vpc_shown_as = "" if knows_vpc_name else f"the Vpc of {subnet_label}"
    refusal = check_vpc_access(objects, namespace, vpc_name, tenancy, shown_as=vpc_shown_as)
    if refusal:
        return refusal

    name_in_cause = shown_as or f"{subnet} of Vpc {vpc_name}"
    return _check_allowed_namespaces(namespace, subnet, name_in_cause, name_in_hint=subnet_label)


def usable_networks(objects: Objects, namespace: Namespace, kind: str, tenancy: Tenancy) -> Iterator[Key]:
    """Yield the keys of the Vpc or of the Subnets, depending on `kind`, that the namespace may use.

    Only the Vpc of the Subnet in the namespace's label is considered.
    """
    own_subnet = objects.get(Subnet, namespace.subnet)
    if own_subnet is None:
        return
    refusal = check_vpc_access(objects, namespace, own_subnet.spec.vpc, tenancy)
    if refusal:
        return
    vpc = Key("Vpc", own_subnet.spec.vpc)
    if kind == "Vpc" and objects.at(vpc):  # a Subnet may have been created before its Vpc
        yield vpc
    elif kind == "Subnet":
        for subnet in objects.referring(Subnet, vpc):
            selector = subnet.spec.allowed_namespaces
            if selector is None or selector.matches(namespace.labels):
                yield subnet.key


def _revoked_refusal(namespace: Namespace) -> Refusal:
    because = [namespace.key]
    if namespace.subnet != REVOKED:  # a Subnet may get this name, which ends the revocation
        because.append(Key("Subnet", namespace.subnet))

    cause = f"{namespace} may not use any Vpc, because its label {_LABEL}"
    if namespace_decision.says_revoked(namespace):
        hint = "set the label to the name of a Subnet"
        return Refusal(f"{cause} is {namespace.subnet}", hint, tuple(because))
    cause += f" was {REVOKED}, and now names a missing Subnet"
    return Refusal(cause, _name_a_subnet_hint(namespace), tuple(because), waits=True)


def _name_a_subnet_hint(namespace: Namespace) -> str:
    return f"create Subnet {namespace.subnet}, or correct the namespace's label"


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
    namespace: Namespace, network: Vpc | Subnet, name_in_cause: str, name_in_hint: str
) -> Refusal | None:
    """Return a refusal if `spec.allowedNamespaces` of a Vpc or Subnet excludes the namespace, and otherwise
    None. The last two arguments say how the messages call that network.
    """
    selector = network.spec.allowed_namespaces
    if selector is None or selector.matches(namespace.labels):
        return None
    hint = f"select it in {_FIELD} of {name_in_hint}"
    return Refusal(f"{namespace} may not use {name_in_cause}", hint, because=(namespace.key, network.key))


def namespace_of(objects: Objects, resource: Resource) -> Namespace:
    """Return the Namespace of `resource`, or one without labels if it does not exist.

    A lab creates a namespace only together with its first object.
    """
    namespace = objects.get(Namespace, resource.namespace)
    return namespace or Namespace.model_validate({"metadata": {"name": resource.namespace}})


def check_service_access(objects: Objects, service: Service, tenancy: Tenancy) -> Refusal | None:
    """Return why a Service may not be in the Vpc that it names, or None if it may."""
    if service.is_api_server and service.vpc == DEFAULT_VPC:
        return None  # the API server's Service belongs in the cluster network, whatever its namespace may use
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
    is_pod_of_same_namespace = (
        target is not None and target.kind == "Pod" and target.namespace in ("", service.namespace)
    )
    if is_pod_of_same_namespace or service.vpc == DEFAULT_VPC:
        return None
    try:
        address = IPv4Network(backend.addresses[0])
    except (IndexError, ValueError):
        return None  # it has no IPv4 address, so it is in no Subnet
    for owned in objects.ranges.overlapping(Key("Vpc", service.vpc), address):
        if not owned.is_pool:  # a Vpc's ranges are Subnets or endpoint pools, and only Subnets have selectors
            namespace = namespace_of(objects, service)
            return check_subnet_access(
                objects, namespace, owned.owner.name, tenancy, shown_as="the Subnet of this address"
            )
    return None


def is_restricted(vpc: Vpc, tenancy: Tenancy) -> bool:
    """Return whether some namespaces may not use the Vpc."""
    selector = vpc.spec.allowed_namespaces
    if selector is None:
        return tenancy.strict  # then only namespaces whose label names one of its Subnets may use it
    return not selector.is_empty


def access_fields(resource: Resource | None, tenancy: Tenancy) -> object:
    """Return the part of an object that the tenancy rules read, or None if they read nothing of it."""
    match resource:
        case Namespace():
            return resource.metadata.labels, namespace_decision.read(resource), resource.is_deleted
        case Vpc() if resource.spec.allowed_namespaces or tenancy.strict:
            return resource.metadata.uid, resource.spec.allowed_namespaces
        case Subnet():  # even without strict tenancy, its creation can end a revocation
            return resource.spec.vpc, resource.spec.allowed_namespaces
        case Service() if resource.vpc != DEFAULT_VPC:
            return resource.vpc
    return None


def interfaces_affected_by(objects: Objects, changed: Namespace | Vpc | Subnet) -> Iterator[NetworkInterface]:
    """Yield the interfaces of the Pods whose access may be different after a change of `changed`."""
    match changed:
        case Namespace():
            yield from objects.inside(NetworkInterface, changed.name)
        case Vpc():
            for subnet in objects.referring(Subnet, changed):
                yield from objects.referring(NetworkInterface, subnet)
        case Subnet():
            yield from objects.referring(NetworkInterface, changed)
            for namespace in objects.granting(changed.key):  # their label names this Subnet
                yield from objects.inside(NetworkInterface, namespace.name)


def services_affected_by(objects: Objects, changed: Resource, tenancy: Tenancy) -> Iterator[Service]:
    """Yield the Services whose access, or whose backends' access, may be different after a change of
    `changed`.
    """
    match changed:
        case Namespace():
            yield from objects.inside(Service, changed.name)
        case Vpc() if changed.name != DEFAULT_VPC:
            yield from objects.referring(Service, changed)
        case Subnet():
            # With strict tenancy, a Subnet also gives access to its Vpc, to the namespaces that name it.
            gives_access_to_vpc = tenancy.strict and changed.name != DEFAULT_SUBNET
            if changed.spec.allowed_namespaces or gives_access_to_vpc:
                yield from objects.referring(Service, Key("Vpc", changed.spec.vpc))
            # For those namespaces, it also replaces their last decision, which may concern any Vpc.
            for namespace in objects.granting(changed.key):
                yield from objects.inside(Service, namespace.name)


# Admission


def validate_namespace(
    objects: Objects, new: Namespace, old: Namespace | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse a new value of the label `subnet` that names a Subnet which the namespace may not use. With
    strict tenancy, also refuse the loss of that label.

    Other labels may change even if no selector matches afterwards, because that is how an operator revokes
    access.
    """
    if installation.tenancy.strict:
        refusal = check_label_not_lost(new, old)
        if refusal:
            yield refusal
    old_subnet = old.subnet if old else ""
    if new.subnet not in ("", old_subnet) and not namespace_decision.is_revoked(objects, new):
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
    """Refuse a `spec.allowedNamespaces` that is invalid, or that is set on the cluster network."""
    selector = new.spec.allowed_namespaces
    if selector is None:
        return
    if new.name in (DEFAULT_VPC, DEFAULT_SUBNET):
        hint = "with the chart's tenancy.strict, namespaces that name a Subnet cannot use it"
        yield Refusal(f"{_FIELD}: the cluster network takes no selector", hint)
    yield from check_match_expressions(_FIELD, selector)
