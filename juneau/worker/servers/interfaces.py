"""Tells web applications from handlers and from each other. Where that fails, the user says which."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable
from enum import Enum
from functools import wraps
from typing import Final, cast

from juneau.services.framework import CannotRun

HINT: Final = "if it is a WSGI or ASGI application, add `--interface wsgi` or `asgi`, or write NAME[wsgi]"
_OF_HANDLERS: Final = {"reader", "writer", "request", "responder"}


class Interface(Enum):
    """The interfaces of web applications."""

    ASGI = "an ASGI application"
    WSGI = "a WSGI application"
    AIOHTTP = "an aiohttp application"

    @property
    def port(self) -> int:
        """The default TCP port of such an application: 8080 for aiohttp, and otherwise uvicorn's 8000."""
        return 8080 if self is Interface.AIOHTTP else 8000


def required_arguments(function: Callable[..., object]) -> list[str] | None:
    """Return the names of the function's required positional parameters, or None if its signature is
    unknown.
    """
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # some functions in C
        return None
    positional = inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD
    return [each.name for each in found if each.kind in positional and each.default is each.empty]


def interface_of(target: object) -> Interface | None:
    """Return the interface of `target` if it is a web application, or None.

    aiohttp is recognized by its class, and ASGI by three required parameters. WSGI has two, of which the
    first is named `environ` or the second begins with `start_resp`. A class is never an application.
    """
    if isinstance(target, getattr(sys.modules.get("aiohttp.web_app"), "Application", ())):
        return Interface.AIOHTTP
    if not callable(target) or inspect.isclass(target):
        return None
    match required_arguments(target):
        case [_, _, _]:
            return Interface.ASGI
        case [first, second] if first == "environ" or second.startswith("start_resp"):
            return Interface.WSGI
    return None


def takes(function: Callable[..., object], count: int) -> bool:
    """Return whether the function can be called with `count` positional arguments. Return True if its
    signature is unknown.
    """
    try:
        inspect.signature(function).bind(*range(count))
    except TypeError:
        return False
    except ValueError:  # some functions in C
        return True
    return True


def takes_any_number(function: Callable[..., object]) -> bool:
    """Return whether the function seems to have `*args`: whether it takes nine positional arguments, which is
    more than any handler has, or its signature is unknown.
    """
    return takes(function, 9)


def is_async(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def is_likely_wsgi(function: Callable[..., object], *, has_port: bool) -> bool:
    """Return whether a function with two parameters is more likely a WSGI application than a TCP handler.

    It is not if it is `async`, or has a parameter with a handler's name, such as `reader`. Otherwise it is if
    the user has given no TCP port (`has_port` is false), its first parameter is `env`, or it is a generator.
    """
    arguments = required_arguments(function) or []
    if len(arguments) != 2 or is_async(function) or _OF_HANDLERS.intersection(arguments):
        return False
    return not has_port or arguments[0] == "env" or inspect.isgeneratorfunction(function)


def as_application(result: object) -> object:
    """Return what a factory function has returned as a web application, or None if it cannot be one. A
    factory never returns a handler, so a callable with an unclear signature counts as ASGI if it is `async`,
    and otherwise as WSGI.
    """
    if interface_of(result) is not None:
        return result
    if not callable(result) or inspect.isclass(result):
        return None
    name = "asgi" if is_async(result) else "wsgi"
    wrapper, count = NAMED[name]
    return wrapper(result) if takes(result, count) else None


class _Named:
    """The base class of wrappers that give an application the signature by which `interface_of` and uvicorn
    recognize its interface.
    """

    def __init__(self, app: Callable[..., object]) -> None:
        self.juneau_wraps = app


class _Wsgi(_Named):
    def __call__(self, environ: object, start_response: object) -> object:
        return self.juneau_wraps(environ, start_response)


class _Asgi(_Named):
    async def __call__(self, scope: object, receive: object, send: object) -> None:
        await cast(Awaitable[None], self.juneau_wraps(scope, receive, send))


NAMED: Final[dict[str, tuple[type[_Named], int]]] = {"asgi": (_Asgi, 3), "wsgi": (_Wsgi, 2)}
"""The interfaces that a user can name, each with its wrapper class and its number of arguments."""


def with_interface(target: object, name: str) -> object:
    """Return `target` wrapped as an application of the interface `name` ("asgi" or "wsgi"). If `target` is a
    factory without arguments, return a factory that wraps its result.

    Raises CannotRun if `name` is unknown, or `target` cannot be called in either way.
    """
    if name not in NAMED:
        raise CannotRun(f"the interface is {name!r}, allowed {' or '.join(NAMED)}")
    wrapper, count = NAMED[name]
    if not callable(target):
        raise CannotRun(f"{type(target).__name__} is no {name.upper()} application: it cannot be called")
    if name == "wsgi" and is_async(target) and takes(target, count):
        raise CannotRun("a WSGI application is not `async` (omit the interface, or name asgi)")
    if takes(target, count):
        return wrapper(target)
    if not takes(target, 0) or interface_of(target) is not None:
        raise CannotRun(f"it cannot be called with the {count} arguments of {name.upper()}")

    @wraps(target)
    def factory() -> object:
        return with_interface(target(), name)

    @wraps(target)
    async def async_factory() -> object:
        return with_interface(await target(), name)

    return async_factory if is_async(target) else factory
