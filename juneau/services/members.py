"""Reads those members of a service that the manual does not list.

An author does not know of them, and so may use their names for other things: `self.address` for an upstream
server, or `mac` for a signature. Built-in services and classes of earlier releases do override them. So a
member counts as an override only if it has the shape of ours, such as a synchronous method that takes the
same number of arguments. Otherwise juneau uses the default of `VirtualService`.
"""

from __future__ import annotations

import inspect
import math
import os
from collections.abc import Awaitable, Callable, Mapping
from ipaddress import IPv4Address
from types import NoneType
from typing import Any, Final

from juneau.model.addressing import InstalledService
from juneau.model.cluster import Subnet
from juneau.model.ids import Mac
from juneau.services.framework import (
    NotRunningYet,
    ServiceContext,
    VirtualService,
    VpcService,
    default_claim,
    foreign_service_id,
)
from juneau.services.hosting.interfaces import is_async, takes

_MISSING: Final = object()
_MAC_BYTES: Final = 6
START_TIMEOUT_S: Final = 600.0
_START_TIMEOUT_VARIABLE: Final = "JUNEAU_START_TIMEOUT_S"


def set_context(service: VirtualService, context: ServiceContext) -> None:
    """Give a service its `ServiceContext`, as `_juneau_context` and as `context`. If the author uses the
    attribute `context` for something else, that attribute keeps its value.
    """
    service._juneau_context = context
    own = inspect.getattr_static(service, "context", _MISSING)
    if own is _MISSING or isinstance(own, ServiceContext):
        service.context = context


def has_app(service_class: type[VirtualService]) -> bool:
    return issubclass(service_class, VpcService) and service_class._juneau_app is not None


def has_listeners(service: VirtualService) -> bool | None:
    """Return whether a service that is not hosted yet declares any port. Return None if its `listeners` can
    tell only on a node, for example because it loads a certificate from the Secret.
    """
    try:
        return bool(service.listeners())
    except NotRunningYet:
        return None


def id_of(service: VirtualService) -> int:
    found = getattr(service, "service_id", None)
    return found if isinstance(found, int) else foreign_service_id(service.name)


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

    `link_local` has the link-local addresses that the operator has given to services, by name. `{link_local}`
    in the file and the variables is replaced by the service's, or by `{address}` if it has none.
    """
    found = getattr(service, "claim", None)
    claim = found if isinstance(found, InstalledService) else default_claim(service)
    address = str((link_local or {}).get(service.name, "{address}"))
    pod_env = {name: value.replace("{link_local}", address) for name, value in claim.pod_env.items()}
    file = claim.pod_file
    if file is not None:
        claim = claim._replace(pod_file=file._replace(text=file.text.replace("{link_local}", address)))
    return claim._replace(pod_env=pod_env)


def address_of(service: VirtualService, subnet: Subnet) -> IPv4Address | None:
    """Return the service's address in the Subnet, or None if it has none there. Raise ValueError if an
    override of `address` fails or returns another type.
    """
    found: IPv4Address | None = _call(service, "address", (subnet,), (IPv4Address, NoneType))
    return found


def mac_of(service: VirtualService, subnet: Subnet, ip: IPv4Address) -> Mac:
    """Return the MAC for the service's address `ip` in the Subnet. Raise ValueError if an override of `mac`
    fails or does not return six bytes.
    """
    found: Mac = _call(service, "mac", (subnet, ip), (bytes,))
    if len(found) != _MAC_BYTES:
        raise ValueError(_clash(service, "mac", f"returns {len(found)} bytes"))
    return found


def questions_of(service: VirtualService) -> Mapping[str, Callable[..., Awaitable[Any]]]:
    """Return the service's handlers for diagnostic queries, by name. Raise ValueError if an override of
    `questions` fails or returns no mapping.
    """
    found: Mapping[str, Callable[..., Awaitable[Any]]] = _call(service, "questions", (), (Mapping,))
    return found


def _call(service: VirtualService, name: str, arguments: tuple[object, ...], result: tuple[type, ...]) -> Any:
    """Call the service's method `name` with `arguments`, and return the result. If that member is not
    callable, is `async` or cannot take that many arguments, call the method of `VirtualService` instead.

    Raise ValueError if the override returns none of the types in `result`, or raises TypeError,
    AttributeError or LookupError.
    """
    default = getattr(VirtualService, name)
    is_inherited = name not in vars(service) and getattr(type(service), name) is default
    method: Any = None if is_inherited else getattr(service, name, None)
    if not callable(method) or is_async(method) or not takes(method, len(arguments)):
        return default(service, *arguments)
    try:
        found = method(*arguments)
    except (TypeError, AttributeError, LookupError) as error:  # as from arguments that it does not expect
        raise ValueError(_clash(service, name, f"raises {error!r}")) from error
    if not isinstance(found, result):
        raise ValueError(_clash(service, name, f"returns {type(found).__name__}"))
    return found


def _clash(service: VirtualService, name: str, problem: str) -> str:
    arguments = ", ".join(inspect.signature(getattr(VirtualService, name)).parameters)
    return (
        f"{type(service).__name__}.{name} {problem}, but a method {name}({arguments}) is reserved:"
        " juneau calls it (rename yours, or correct the override)"
    )
