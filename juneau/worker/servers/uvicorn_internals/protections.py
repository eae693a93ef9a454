"""How a module of this package declares the private names of uvicorn that it needs."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from importlib.util import find_spec
from pkgutil import resolve_name
from types import CodeType
from typing import Final

log = logging.getLogger(__name__)

SERVER: Final = "uvicorn.server:Server"
CONFIG: Final = "uvicorn.config:Config"
H11_PROTOCOL: Final = "uvicorn.protocols.http.h11_impl:H11Protocol"
H11_REQUEST: Final = "uvicorn.protocols.http.h11_impl:RequestResponseCycle"
HTTPTOOLS_PROTOCOL: Final = "uvicorn.protocols.http.httptools_impl:HttpToolsProtocol"
HTTPTOOLS_REQUEST: Final = "uvicorn.protocols.http.httptools_impl:RequestResponseCycle"


@dataclass(frozen=True, eq=False)
class Protection:
    """Something that juneau adds to uvicorn."""

    what: str
    """Its name in the error message."""
    names: Mapping[str, str]
    """The members that it needs, separated by spaces, by `MODULE:CLASS`. `name()` is a method, `name` is an
    attribute of the instances, and `one|other` allows two spellings.
    """
    further_check: Callable[[], str] = lambda: ""
    """Returns what else uvicorn lacks, or "". It is called only if uvicorn has all `names`."""

    @cached_property
    def lacking(self) -> list[str]:
        """What this protection needs, and the installed uvicorn does not have."""
        lacking = [each for place, names in self.names.items() for each in _lacking_in(place, names.split())]
        if not lacking and (further := self.further_check()):
            return [further]
        return lacking

    @cached_property
    def is_possible(self) -> bool:
        """Whether its patch fits. A patch that does not fit is left out, or every request would fail."""
        return not self.lacking


def has_httptools() -> bool:
    return find_spec("httptools") is not None


def _lacking_in(place: str, names: list[str]) -> list[str]:
    if "httptools" in place and not has_httptools():  # that parser is optional
        return []
    try:
        cls = resolve_name(place)
    except (ImportError, AttributeError):
        return [place.replace(":", ".")]

    # Instances would need a loaded application and a connection, so look at what the methods refer to.
    attributes = {name for code in code_of(cls) for name in code.co_names}

    def has(name: str) -> bool:
        return hasattr(cls, name.removesuffix("()")) or name in attributes

    return [f"{cls.__name__}.{name}" for name in names if not any(map(has, name.split("|")))]


def code_of(cls: type) -> Iterator[CodeType]:
    """Yield the code of each method of a class, also of those that are inherited or patched."""
    for base in cls.__mro__:
        for member in vars(base).values():
            if inspect.isfunction(member) and (code := getattr(inspect.unwrap(member), "__code__", None)):
                yield code


@cache
def report_missing(what: str, cause: str, advice: str) -> None:
    """Log that a protection is missing, once for the process."""
    import uvicorn

    version = getattr(uvicorn, "__version__", "of an unknown version")
    log.error("patch uvicorn %s: %s, so this protection is missing: %s (%s)", version, cause, what, advice)
