"""Admission rules for the settings of services, in `spec.virtualServices` of Vpcs and Subnets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from juneau.control.api.admission.refusal_and_common_rules import Refusal
from juneau.control.api.cluster_settings import Installation
from juneau.control.api.graph.object_index import Objects
from juneau.control.api.manifest.manifest_errors import did_you_mean
from juneau.control.api.resources import Key, Subnet, Vpc
from juneau.control.api.resources.meta import DNS_NAME
from juneau.model.addressing import InstalledService
from juneau.model.virtual_service_settings import InvalidSettings, ServiceSettings, long_lists, read

_FIELD = "spec.virtualServices"


def check_vpc(objects: Objects, new: Vpc, old: Vpc | None, installation: Installation) -> Iterator[Refusal]:
    """Refuse changed settings of a Vpc's virtual services that are invalid, alone or merged with those of one
    of its Subnets.
    """
    services = _services_by_name(installation)
    changed = dict(_changed_settings(new, old))
    if old is not None:
        # Removing a service's settings is a change too, because those of a Subnet may depend on them.
        removed_names = old.spec.virtual_services.keys() - new.spec.virtual_services.keys()
        changed |= {name: {} for name in removed_names & services.keys()}

    for name, vpc_settings in changed.items():
        refusals = list(_check_service_settings(new, name, installation, vpc_settings))
        if refusals:
            yield from refusals
            continue  # the Vpc's settings are invalid by themselves, so its Subnets need no check
        if old is None:
            continue  # the controller checks the Subnets that were created before their Vpc

        model = services[name].settings or ServiceSettings
        for subnet in objects.referring(Subnet, new):
            subnet_settings = subnet.spec.virtual_services.get(name)
            if not subnet_settings:
                continue
            # The Subnet's long lists were checked when they were written, so empty them to save that work.
            shortened = subnet_settings | {key: [] for key in long_lists(model, subnet_settings)}
            for refusal in _check_service_settings(new, name, installation, vpc_settings, shortened):
                yield Refusal(f"with those of {subnet}: {refusal.cause}", refusal.hint, because=(subnet.key,))


def check_subnet(
    objects: Objects, new: Subnet, old: Subnet | None, installation: Installation
) -> Iterator[Refusal]:
    """Refuse changed settings of a Subnet's virtual services that are invalid when merged with those of its
    Vpc.
    """
    vpc = objects.get(Vpc, new.spec.vpc)
    services = _services_by_name(installation)
    for name, settings in _changed_settings(new, old):
        inherited = vpc.spec.virtual_services.get(name, {}) if vpc else {}
        for refusal in _check_service_settings(new, name, installation, inherited, settings):
            # A Vpc that is created later may supply the missing settings, so then the Subnet only waits.
            may_be_completed = vpc is None and name in services
            because = Key("Vpc", new.spec.vpc), *refusal.because
            yield refusal._replace(because=because, waits=may_be_completed)


def _services_by_name(installation: Installation) -> Mapping[str, InstalledService]:
    return {service.name: service for service in installation.services}


def _changed_settings(new: Vpc | Subnet, old: Vpc | Subnet | None) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name and the settings of each service whose settings are new or changed.

    Only these are validated, because settings for an earlier version of a service must not prevent other
    changes.
    """
    old_settings = old.spec.virtual_services if old else {}
    return (
        (name, settings)
        for name, settings in new.spec.virtual_services.items()
        if old_settings.get(name) != settings
    )


def _check_service_settings(
    new: Vpc | Subnet, name: str, installation: Installation, *levels: Mapping[str, Any]
) -> Iterator[Refusal]:
    """Refuse the settings of the virtual service `name` if it is not installed, or if they are invalid.
    `levels` are merged, and the last takes precedence.
    """
    services = _services_by_name(installation)
    if name not in services:
        hint = did_you_mean(name, sorted(services))
        if installation.missing_service_hint:
            hint = f"{installation.missing_service_hint}; {hint}"
        # A package usually has the name of its service, and may have been applied a moment ago.
        cause = f"{_FIELD}.{name}: no service of this name is installed"
        yield Refusal(cause, hint, because=(Key("ServicePackage", name),) if DNS_NAME.fullmatch(name) else ())
        return
    try:
        read(services[name].settings or ServiceSettings, *levels, tenancy=installation.tenancy)
    except InvalidSettings as error:
        hint = f"try: juneau explain {new.kind.lower()}.{_FIELD}.{name}"
        if name in installation.declared_in:
            hint = f"see the schema in: kubectl get servicepackage {installation.declared_in[name]} -o yaml"
        for field, cause in error.problems:
            yield Refusal(f"{'.'.join(filter(None, (_FIELD, name, field)))}: {cause}", hint)
