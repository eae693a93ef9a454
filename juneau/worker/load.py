"""Loading of services: installed ones from entry points, others from `FILE_OR_MODULE:NAME`."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any, Final

from juneau.base import package_env
from juneau.services import import_watch
from juneau.services import references as _references
from juneau.services.framework import (
    HANDLER_OFFSET,
    NAME_OF_BUILT_IN,
    CannotRun,
    FunctionService,
    VirtualService,
)
from juneau.services.metrics import own_metric_names
from juneau.services.packages import GROUP as GROUP
from juneau.services.packages import ServicePackage, entry_points, is_own, package_of, packages
from juneau.services.references import LoadError as LoadError
from juneau.services.references import ServiceReference as ServiceReference
from juneau.services.references import short
from juneau.sockets import scoped_socket
from juneau.worker import library_logs, members
from juneau.worker.servers import apps, interfaces, own_log
from juneau.worker.servers.apps import ProgramService, UncertainHandler
from juneau.worker.servers.interfaces import interface_of, required_arguments, takes, takes_any_number

_WITH_INTERFACE: Final = re.compile(r"(.*:[^:\[]*?)\s*\[([^\]]*)\]\s*")
"""The pattern of `FILE_OR_MODULE:NAME[INTERFACE]`. An entry point names its extras in the same way."""


def load_services(references: Sequence[str] = (), *, installed: bool = True) -> list[VirtualService]:
    """Return all installed services (none unless `installed`), then those that `references` name as
    `FILE_OR_MODULE:NAME`. Raises LoadError if one cannot be loaded, or a named one has the name of an
    installed one.
    """
    found = {point.name: point for point in entry_points()} if installed else {}
    with own_log.restored():
        services = [_load_point(point) for point in found.values()]
        named = [_load_named(reference) for reference in references]
    if installed:
        for reference, service in zip(references, named, strict=True):
            check_name_is_free(reference, service.name)
    return services + named


def check_name_is_free(reference: str, name: str) -> None:
    """Raise LoadError if an installed service has the `name` of the service at `reference`."""
    for point in entry_points():
        if point.name != name:
            continue
        if is_own(point):
            raise LoadError(f"load {reference}: {NAME_OF_BUILT_IN.format(name)}")
        raise LoadError(
            f"load {reference}: the service {name} is installed already"
            " (leave out --service; `pip install -e .` installs a package so that changes apply)"
        )


def _load_point(point: EntryPoint) -> VirtualService:
    with _apart(package_of(point)):
        try:
            with import_watch.watched():
                target = point.load()
        except (Exception, SystemExit) as error:
            raise LoadError(
                f"load entry point {point.name} = {point.value}: {short(error)}"
                " (reinstall or remove its package)"
            ) from error
        service = _of_entry_point(point.name, _with_extras(target, point.value))
    if service.name != point.name:
        raise LoadError(f"load entry point {point.name}: its service is called {service.name} (use one name)")
    return service


def _load_named(reference: str) -> VirtualService:
    [package] = packages([ServiceReference(reference)], installed=False)
    with _apart(package.name):
        return load_service(reference)


@contextmanager
def _apart(package: str) -> Iterator[None]:
    """Use the environment variables of `package` during this block, in which the package is loaded."""
    with scoped_socket.loading(), ExitStack() as undo:
        try:
            undo.enter_context(package_env.variables_of(package))
        except ValueError as error:
            raise LoadError(str(error)) from None
        undo.enter_context(own_metric_names())
        yield


def own_services() -> list[VirtualService]:
    """Return the built-in services."""
    found = {point.name: point.load() for point in entry_points() if is_own(point)}
    return [_make(f"entry point {name}", target) for name, target in found.items()]


def load_package(package: ServicePackage, *, configures_log: bool = False) -> list[VirtualService]:
    """Import a package, and return its services. Raises LoadError if one cannot be imported or is no valid
    service.

    Changes that the import makes to the configuration of `logging` are undone. With `configures_log`, the
    process belongs to the package, so they are kept, and its libraries log only warnings by default.
    """
    if configures_log:
        library_logs.limit_to_warnings(package.references)
    services = []
    with nullcontext() if configures_log else own_log.restored():
        for each in package.references:
            with _apart(package.name):
                services.append(_load_reference(each))
    return services


def _load_reference(reference: ServiceReference) -> VirtualService:
    if reference.entry_point:
        return _of_entry_point(reference.entry_point, _resolve_entry_point(reference.name))
    return load_service(
        reference.name, tcp_ports=reference.tcp_ports, udp_ports=reference.udp_ports, offset=reference.offset
    )


def load_service(
    reference: Any,
    *,
    tcp_ports: tuple[int, ...] = (),
    udp_ports: tuple[int, ...] = (),
    offset: int | None = None,
    name: str = "",
    interface: str = "",
) -> VirtualService:
    """Make a service of `reference`, which is an object or names one as `FILE_OR_MODULE:NAME`.

    That is a VpcService or its class; a handler function; a web application for ASGI, WSGI or aiohttp;
    or a function without arguments that runs a server, or returns such an application. The ports are for
    handlers and applications. `offset` is 3 by default, or that of the class. `name` is by default
    that of the file or the function, or else "app". `interface` is "wsgi" or "asgi", for an application
    whose signature does not show it; `FILE_OR_MODULE:NAME[wsgi]` means the same. Raises LoadError.

    A module is looked for among the installed packages, and then in the working directory. An application is
    recognised by its arguments: ASGI takes three, and WSGI two. But a handler takes two as well, and a
    decorator may hide them. For a factory, `interface` is that of the application that it returns.
    """
    if isinstance(reference, str):
        target = resolve(reference)
    else:
        target = reference
        own_name = getattr(reference, "__name__", "")
        reference = own_name if own_name.isidentifier() and interface_of(target) is None else "app"
    if interface:
        target = _with_interface(target, interface, reference)
    return service_of(target, reference, tcp_ports=tcp_ports, udp_ports=udp_ports, offset=offset, name=name)


@scoped_socket.loading()
def resolve(reference: str) -> Any:
    """Import the object at `FILE_OR_MODULE:NAME`. With the suffix `[wsgi]` or `[asgi]`, return it wrapped as
    an application of that interface. Raises LoadError if it cannot be imported, or does not fit the
    interface.
    """
    found = _WITH_INTERFACE.fullmatch(reference)
    if found:
        return _with_interface(_references.resolve(found[1]), found[2].strip(), reference)
    return _references.resolve(reference)


def _resolve_entry_point(value: str) -> object:
    return _with_extras(_references.resolve(value.partition("[")[0].strip()), value)


def _with_extras(target: object, value: str) -> object:
    """Return `target` wrapped as a WSGI or ASGI application if the entry point's `value` has that extra, as
    `pkg:app [wsgi]` does, and otherwise unchanged. Other extras are ignored, as by `importlib.metadata`.
    Raises LoadError if `target` does not fit the interface.
    """
    for extra in re.findall(r"\w+", value.partition("[")[2]):
        if extra in interfaces.NAMED:
            return _with_interface(target, extra, value)
    return target


def _with_interface(target: object, interface: str, reference: str) -> object:
    try:
        return interfaces.with_interface(target, interface)
    except CannotRun as error:
        raise LoadError(f"load {reference}: {error}") from None


@scoped_socket.loading()
def service_of(
    target: Any,
    reference: str,
    *,
    tcp_ports: tuple[int, ...] = (),
    udp_ports: tuple[int, ...] = (),
    offset: int | None = None,
    name: str = "",
) -> VirtualService:
    """Make a service of `target`, the imported object that `reference` (`FILE_OR_MODULE:NAME`) names.

    The ports and `name` are for an application or a function. `offset` is the position of the service's
    address in each Subnet. Raises LoadError if `target` cannot be run as a service with these arguments.
    """
    if inspect.isclass(target) or isinstance(target, VirtualService):
        is_service = isinstance(target, VirtualService) or issubclass(target, VirtualService)
        if is_service and (tcp_ports or udp_ports or name):
            what = "name (set it in the class)" if name else "ports (omit --tcp and --udp)"
            raise LoadError(f"load {reference}: a service's class defines its own {what}")
        service = _make(reference, target)
        if offset is not None:
            service.offset = offset
        return service
    name = name or Path(reference.rpartition(":")[0] or reference).stem.rpartition(".")[2]
    try:
        return _wrap(target, name, tcp_ports, udp_ports, HANDLER_OFFSET if offset is None else offset)
    except CannotRun as error:
        raise LoadError(f"load {reference}: {error}") from None


def _of_entry_point(name: str, target: Any) -> VirtualService:
    """Make a service of an entry point's object. An application or a function gets the entry point's name,
    and a free address.
    """
    if inspect.isclass(target) or isinstance(target, VirtualService):
        return _make(f"entry point {name}", target)
    service = service_of(target, f"entry point {name}", name=name)
    service.offset = None
    return service


def _wrap(target: Any, name: str, tcp: tuple[int, ...], udp: tuple[int, ...], offset: int) -> VirtualService:
    """Make a service of a web application, of a function without arguments that runs a server or returns an
    application, or of a handler function. `tcp` and `udp` are its ports, and `offset` is the position of its
    address in each Subnet.

    Raises CannotRun if `target` is none of these, or the ports do not suit it.
    """
    kind = type(target)
    port = next(iter(tcp), None)
    if kind.__module__.partition(".")[0] == "grpc":
        raise CannotRun(apps.GRPC)
    if not callable(target):
        raise CannotRun(
            f"{kind.__name__} is neither a function nor a VpcService, nor a web application"
            " (name a function that runs it)"
        )

    # A WSGI function takes two arguments, as a handler does, so it must be told from one first.
    if not udp and interface_of(target) is None and interfaces.is_likely_wsgi(target, has_port=bool(tcp)):
        target = interfaces.with_interface(target, "wsgi")

    interface = interface_of(target)
    if interface is not None or is_program(target, has_ports=bool(tcp or udp)):
        if udp or len(tcp) > 1:
            what = interface.value if interface else "a function without arguments"
            raise CannotRun(f"{what} takes no --udp, and at most one --tcp")
        if interface is not None:
            return apps.service_of_app(target, name=name, port=port, offset=offset)

        # A port suits only a factory, whose application juneau serves.
        if tcp and not apps.may_return(target):
            raise CannotRun("it opens its own ports (omit --tcp)")
        apps.import_lazy(target)
        return ProgramService(target, name=name, port=port, offset=offset)
    return _wrap_handler(target, name, tcp, udp, offset)


def _wrap_handler(
    target: Any, name: str, tcp: tuple[int, ...], udp: tuple[int, ...], offset: int
) -> VirtualService:
    """Make a service of a handler function for the ports `tcp` or `udp`. Raises CannotRun if the function
    cannot take two arguments, or unless exactly one of `tcp` and `udp` has ports.
    """
    arguments = required_arguments(target)
    if arguments and not takes(target, 2):
        raise CannotRun(
            f"it takes ({', '.join(arguments)}), but a handler takes (reader, writer) or (request, responder)"
            " (or name a function without arguments that runs the server, or returns an application)"
        )
    if tcp and udp:
        raise CannotRun("a function needs a port of either TCP or UDP (for both, write a VpcService class)")
    if not (tcp or udp):
        raise CannotRun(
            "a function needs a port (juneau serve FILE:NAME --tcp PORT, or --udp PORT). For a lab, a cluster"
            f" or a test, add this class to its file, and name the class:\n\n{_class_around(target, name)}"
        )
    if tcp and not interfaces.is_async(target):
        return UncertainHandler(target, name=name, tcp_ports=tcp, offset=offset)
    return FunctionService(target, name=name, tcp_ports=tcp, udp_ports=udp, offset=offset)


def _class_around(handler: Any, name: str) -> str:
    """Return the source of a class that runs a handler function as the service `name`."""
    function = getattr(handler, "__name__", "")
    function = function if function.isidentifier() else "handle"
    is_async = interfaces.is_async(handler)
    arguments = required_arguments(handler) or []
    if not is_async or arguments[:1] == ["request"]:
        proto, parameters = "udp", "request, responder"
    else:
        proto, parameters = "tcp", "reader, writer"
    return (
        "from juneau.services import VpcService\n\n"
        f"class {members.class_name_for(name)}(VpcService):\n"
        f"    {proto}_ports = (7000,)\n\n"
        f"    {'async ' if is_async else ''}def handle_{proto}(self, {parameters}):\n"
        f"        return {'await ' if is_async else ''}{function}({parameters})"
    )


def is_program(target: Any, *, has_ports: bool = False) -> bool:
    """Return whether `target` is a function without required arguments, which runs a server or returns an
    application. If the user has given ports (`has_ports`), a function with `*args` counts as a handler
    instead.
    """
    if inspect.isclass(target) or not callable(target) or interface_of(target) is not None:
        return False
    return required_arguments(target) == [] and not (has_ports and takes_any_number(target))


def _make(reference: str, target: Any) -> VirtualService:
    if isinstance(target, VirtualService):
        return target
    if not (inspect.isclass(target) and issubclass(target, VirtualService)):
        if inspect.isclass(target) and issubclass(target, asyncio.BaseProtocol):
            call = f"create_server({target.__name__}, port=PORT)"
            if hasattr(target, "datagram_received"):
                call = f'create_datagram_endpoint({target.__name__}, ("0.0.0.0", PORT))'
            raise LoadError(
                f"load {reference}: it is an asyncio protocol (name a function that opens its server, without"
                f" --tcp and --udp: `async def main(): await asyncio.get_running_loop().{call}`)"
            )
        problem = f"{target!r} is not a VpcService (derive it from that class)"
        if takes(target, 2):
            problem += f"; {interfaces.HINT}"
        raise LoadError(f"load {reference}: {problem}")
    for ports, handler in (("tcp_ports", "handle_tcp"), ("udp_ports", "handle_udp")):
        if ports == "tcp_ports" and members.has_app(target):
            continue
        is_missing = getattr(target, handler) is getattr(VirtualService, handler)
        if is_missing and getattr(target, ports) and target.listeners is VirtualService.listeners:
            raise LoadError(f"load {reference}: {target.__name__} has {ports}, but no {handler}")
    try:
        return target()
    except Exception as error:
        raise LoadError(f"load {reference}: {target.__name__}(): {short(error)}") from error
