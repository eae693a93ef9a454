"""What is checked before a set of services runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from juneau.services.framework import NAME_OF_BUILT_IN, VirtualService
from juneau.worker import members

if TYPE_CHECKING:
    from juneau.model.virtual_service_settings import ServiceSettings


class ServiceError(ValueError):
    """The services cannot run together, or one of them cannot run at all."""


def check(services: Sequence[VirtualService]) -> None:
    """Raise ServiceError if two services have the same name or id, or if one has a setting without a
    default, or neither ports nor its own `start` or `serve`.
    """
    service_by_name: dict[str, VirtualService] = {}
    name_by_id: dict[int, str] = {}
    for service in services:
        if service_by_name.setdefault(service.name, service) is not service:
            pair = service, service_by_name[service.name]
            if sum(each._juneau_built_in_id is not None for each in pair) == 1:
                raise ServiceError(NAME_OF_BUILT_IN.format(service.name))
            raise ServiceError(f"two services have the name {service.name!r} (set `name` in one class)")

        service_id = members.id_of(service)
        other = name_by_id.setdefault(service_id, service.name)
        if other != service.name:
            raise ServiceError(
                f"services {other!r} and {service.name!r} share the id {service_id} (rename one)"
            )

        may_open_servers = (
            type(service).serve is not VirtualService.serve or type(service).start is not VirtualService.start
        )
        if (
            not (may_open_servers or members.has_app(type(service)))
            and members.has_listeners(service) is False
        ):
            raise ServiceError(f"service {service.name!r} has no ports (set tcp_ports or udp_ports)")

        try:
            members.start_timeout_of(service)  # only to validate it
        except ValueError as error:
            raise ServiceError(str(error)) from None
        if service.settings_class is not None:
            _check_settings(service.name, service.settings_class)


def _check_settings(service: str, model: type[ServiceSettings]) -> None:
    for name, field in model.model_fields.items():
        if field.is_required():
            raise ServiceError(f"service {service!r}: the setting {name} needs a default value")
