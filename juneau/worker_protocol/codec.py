"""Converts values to JSON and back, as their type annotations say.

A dataclass or a named tuple becomes an object with the names of its fields. Reading ignores unknown fields,
takes the default for a missing one, and checks each type. So both sides can gain fields, and neither needs to
trust the other. pydantic would do that too, but a package may not have it, or have any version of it.
"""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable, Mapping
from enum import Enum
from functools import cache
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Final, Literal, TypeAlias, TypeVar, cast

from juneau.model.ids import Mac

_T = TypeVar("_T")
_Reader: TypeAlias = Callable[[Any], Any]
_AS_TEXT: Final = (IPv4Address, IPv4Network, Mac, Path)
_PLAIN: Final = frozenset({str, int, bool, float, NoneType})


def to_json(value: Any) -> Any:
    kind: type = type(value)
    if kind in _PLAIN:
        return value
    if isinstance(value, _AS_TEXT):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    if fields := _fields(kind):
        return {name: to_json(getattr(value, name)) for name in fields}
    if isinstance(value, Mapping):
        return {key: to_json(each) for key, each in value.items()}
    return [to_json(each) for each in (sorted(value) if isinstance(value, frozenset) else value)]


def from_json(kind: type[_T], raw: Any) -> _T:
    """Raises ValueError or TypeError if `raw` is no value of that type."""
    return cast(_T, reader_of(cast(Any, kind))(raw))


@cache
def _fields(kind: type) -> dict[str, Any]:
    has_fields = dataclasses.is_dataclass(kind) or hasattr(kind, "_fields")
    return typing.get_type_hints(kind) if has_fields else {}


@cache
def reader_of(kind: Any) -> _Reader:
    """Return a function that works like `from_json`, for any annotation."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if kind is Any:
        return lambda raw: raw
    if origin is Literal:  # a later release may know further values
        return reader_of(cast(Any, type(arguments[0])))
    if origin in (UnionType, typing.Union):
        plain = _PLAIN.intersection(arguments)
        read = reader_of(arguments[0])
        return lambda raw: raw if type(raw) in plain else read(raw)
    if origin in (Mapping, dict):
        read = reader_of(arguments[1])
        return lambda raw: {key: read(each) for key, each in _checked(dict, raw).items()}
    if origin is tuple and arguments[-1] is not ...:
        readers = list(map(reader_of, arguments))
        return lambda raw: tuple(read(each) for read, each in zip(readers, _checked(list, raw), strict=True))
    if origin is not None:
        read = reader_of(arguments[0])
        return lambda raw: origin(map(read, _checked(list, raw)))
    if kind is float:
        return lambda raw: float(raw if type(raw) is int else _checked(float, raw))
    if kind in _PLAIN:
        return lambda raw: _checked(kind, raw)
    if issubclass(kind, _AS_TEXT):
        return lambda raw: kind(_checked(str, raw))
    if issubclass(kind, Enum):
        return cast(_Reader, kind)

    fields = {name: reader_of(annotation) for name, annotation in _fields(kind).items()}
    return lambda raw: kind(
        **{name: fields[name](each) for name, each in _checked(dict, raw).items() if name in fields}
    )


def _checked(kind: type[_T], raw: object) -> _T:
    if type(raw) is not kind:
        raise TypeError(f"{raw!r:.50} is no {kind.__name__}")
    return raw


class Vocabulary:
    """The messages that go in one direction.

    In Python, a message is a tuple of its name and its values. In JSON, it is an object with the name under
    "type", and a field for each value.
    """

    def __init__(self, messages: Mapping[str, Mapping[str, Any]]) -> None:
        """`messages` has the annotation of each field, by the name of the message and then of the field."""
        self._messages = messages

    def to_json(self, message: tuple[Any, ...]) -> dict[str, Any]:
        name, *values = message
        return {"type": name, **dict(zip(self._messages[name], map(to_json, values), strict=True))}

    def from_json(self, raw: object) -> Any:
        """Return the message, or None if its type is unknown. A missing field counts as null.

        Raises ValueError or TypeError if the message is malformed.
        """
        given = _checked(dict, raw)
        name = _checked(str, given.get("type"))
        if name not in self._messages:
            return None
        return name, *(reader_of(kind)(given.get(field)) for field, kind in self._messages[name].items())
