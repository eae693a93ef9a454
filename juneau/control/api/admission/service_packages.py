"""Admission rules for ServicePackages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from juneau.base.package_env import normalized
from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.resources import Key, Namespace, ServicePackage
from juneau.model.link_local_service_addresses import parse_addresses, parse_identity_service

_ENFORCE: Final = "pod-security.kubernetes.io/enforce"
_LONGEST_NAME: Final = 52


def validate_service_package(
    objects: Objects, new: ServicePackage, old: ServicePackage | None, installation: Installation
) -> Iterator[Refusal]:
    from juneau.control.api.declared_settings import settings_class

    if new.name != normalized(new.name) or len(new.name) > _LONGEST_NAME or new.name == "built-in":
        hint = f"use at most {_LONGEST_NAME} lower-case letters and digits, with '-' between them"
        yield Refusal("no package can have this name", hint)
    if old is None or old.spec.namespace != new.spec.namespace:
        yield from check_namespace(objects, new)
    yield from _check_owners(objects, new, old, installation)

    for service in new.spec.services:
        try:
            settings_class(service.settings_schema, not service.disabled_by_default)
        except (ValueError, RecursionError) as error:
            cause = str(error).partition("\n")[0]
            yield Refusal(f"the settingsSchema of service {service.name} is no JSON Schema: {cause:.200}")
    for text in new.spec.identity_services:
        try:
            parse_identity_service(text)
        except ValueError as error:
            yield Refusal(f"spec.identityServices: {error}")


def check_namespace(objects: Objects, package: ServicePackage) -> Iterator[Refusal]:
    """Refuse a namespace whose Pods may be root, which could replace the package's socket, or a tenant's."""
    namespace = objects.get(Namespace, package.spec.namespace)
    if namespace is None:
        return
    if namespace.is_confined:
        hint = "its workers would serve all other tenants, so choose another namespace"
        yield Refusal(f"{namespace} belongs to a tenant", hint, (namespace.key,))
    elif namespace.labels.get(_ENFORCE) != "restricted":
        cause = f"{namespace} does not enforce the Pod Security level restricted"
        yield Refusal(cause, _how_to_restrict(namespace.name), (namespace.key,))


def warnings(objects: Objects, package: ServicePackage) -> Iterator[Refusal]:
    key = Key("Namespace", package.spec.namespace)
    if objects.at(key) is None:
        yield Refusal(f"{key} does not exist", f"create it, and then {_how_to_restrict(key.name)}", (key,))


def _how_to_restrict(namespace: str) -> str:
    return f"run: kubectl label --overwrite namespace {namespace} {_ENFORCE}=restricted"


def _check_owners(
    objects: Objects, new: ServicePackage, old: ServicePackage | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse the name or the link-local address of a service if another service has it."""
    own = {service.name for service in old.spec.services} if old else set()
    taken = {service.name for service in installation.services} - own
    owners = {
        service.name: each.key for each in objects.all(ServicePackage) for service in each.spec.services
    }
    for service in new.spec.services:
        if service.name in taken:
            owner = owners.get(service.name)
            cause = f"{owner or 'this package or juneau'} has a service {service.name} already"
            yield Refusal(cause, "rename the service", (owner,) if owner else ())
        taken.add(service.name)

    addresses = {name: address for name, address in installation.link_local.items() if name not in own}
    try:
        parse_addresses(
            {name: str(each) for name, each in (addresses | {**new.declared().link_local}).items()}
        )
    except ValueError as error:
        yield Refusal(f"linkLocalAddress of {error}")
