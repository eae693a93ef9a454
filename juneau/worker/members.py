"""What juneau derives from the members of a service: its id, addresses, claim and time limit."""

from __future__ import annotations

import keyword
import math
import os
import re
from collections.abc import Mapping
from ipaddress import IPv4Address
from typing import Final

from juneau.model.addressing import InstalledService
from juneau.model.cluster import Subnet
from juneau.model.service_declaration import DeclaredService
from juneau.services.framework import (
    NotRunningYet,
    VirtualService,
    VpcService,
)
from juneau.services.packages import foreign_service_id

START_TIMEOUT_S: Final = 600.0
_START_TIMEOUT_VARIABLE: Final = "JUNEAU_START_TIMEOUT_S"


def has_app(service_class: type[VirtualService]) -> bool:
    return issubclass(service_class, VpcService) and service_class._juneau_app is not None


def class_name_for(name: str) -> str:
    """Return a class name to suggest for the service `name`, such as `GuestBook` for `guest_book`."""
    suggested = "".join(word.capitalize() for word in re.findall(r"[^\W_]+", name))
    return suggested if suggested.isidentifier() and not keyword.iskeyword(suggested) else "Service"


def has_listeners(service: VirtualService) -> bool | None:
    """Return whether a service that is not hosted yet declares any port. Return None if its `listeners` can
    tell only on a node, for example because it loads a certificate from the Secret.
    """
    try:
        return bool(service.listeners())
    except NotRunningYet:
        return None


def id_of(service: VirtualService) -> int:
    """Return the number that identifies the service in BPF maps."""
    built_in = service._juneau_built_in_id
    return foreign_service_id(service.name) if built_in is None else built_in


def start_timeout_of(service: VirtualService) -> float | None:
    """Return the seconds after which a start is cancelled, or None for no limit: the class's keyword, or else
    the variable, which also a program without a class can have. Raise ValueError if that is no such number.
    """
    seconds = service._juneau_start_timeout_s
    if seconds is None:
        text = os.environ.get(_START_TIMEOUT_VARIABLE) or START_TIMEOUT_S
        try:
            seconds = float(text)
        except ValueError:
            seconds = math.nan
        if not seconds > 0:
            raise ValueError(f"{_START_TIMEOUT_VARIABLE} is {text!r}, allowed seconds above 0, or inf")
    return None if math.isinf(seconds) else seconds


def claim_of(
    service: VirtualService, link_local: Mapping[str, IPv4Address] | None = None
) -> InstalledService:
    """Return what the control plane must know about a service: its name, offset, Pod file, Pod variables and
    settings class.

    `link_local` has the link-local addresses that the operator has given to services, by name.
    """
    claim = InstalledService(
        service.name, service.offset, service.pod_file, service.pod_env, service.settings_class
    )
    return claim.at((link_local or {}).get(service.name))


def declaration_of(service: VirtualService) -> DeclaredService:
    """Return what a cluster must know about a service, as plain data."""
    is_enabled, schema = True, ""
    if service.settings_class is not None:  # otherwise the worker needs no pydantic
        from juneau.model.settings_schema import schema_of

        is_enabled, schema = service.settings_class().enabled, schema_of(service.settings_class)
    chooses_subnets = type(service).applies_to is not VirtualService.applies_to
    return DeclaredService(
        service.name, service.offset, service.pod_file, service.pod_env, is_enabled, schema, chooses_subnets
    )


def address_of(service: VirtualService, subnet: Subnet) -> IPv4Address | None:
    """Return the service's address in the Subnet, or None if it has none there."""
    return service._juneau_address(subnet)
