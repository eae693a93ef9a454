"""The settings of services. Operators write them into `spec.virtualServices` of Vpcs and Subnets."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, Any, ClassVar, Final, NamedTuple, TypeAlias, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, ValidationError, ValidationInfo, WithJsonSchema
from pydantic.alias_generators import to_camel

from juneau.model.tenant_trust import TRUSTING, Tenancy

_SHORT: Final = 8
"""The most items in a list of settings that is still parsed on each `read`. The result for a longer list is
cached, if the service declares that list as independent of its other fields (`independent_lists`).
"""
SERVER_KEYWORD: Final = "x-juneau-server"
"""The keyword that marks a `ServerAddress` in a JSON Schema."""
_SERVER: Final = re.compile(
    r"(?:([a-z][a-z0-9+.-]*)://)?(\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+)(?::([0-9]{1,5}))?(?:/[!-~]*)?"
)
"""It allows no user name, because libraries disagree on where the host of such a URL begins."""
_PORT_OF_SCHEME: Final = {"http": 80, "ws": 80, "https": 443, "wss": 443}

NamedServer: TypeAlias = tuple[str, str, int | None]
"""A field, and the host and the port that it names."""


class Reading:
    """The context that validators get while settings are read."""

    def __init__(self, ignores_unknown: bool) -> None:
        self.ignores_unknown = ignores_unknown
        self.servers: list[NamedServer] = []
        """What the fields of the type `ServerAddress` have named so far."""

    def add_server(self, setting: str, text: str) -> None:
        """Raises ValueError if `text` is neither empty nor the address of a server."""
        if not text:
            return
        found = _SERVER.fullmatch(text)
        if found is None:
            raise ValueError(f"{text!r:.80} is not HOST, HOST:PORT, or a URL without a user name")
        scheme, host, port = found.groups()
        self.servers.append((setting, host.strip("[]"), int(port) if port else _PORT_OF_SCHEME.get(scheme)))


def _note_server(text: str, info: ValidationInfo) -> str:
    reading = info.context if isinstance(info.context, Reading) else Reading(ignores_unknown=False)
    reading.add_server(to_camel(info.field_name or ""), text)
    return text


ServerAddress: TypeAlias = Annotated[
    str, AfterValidator(_note_server), WithJsonSchema({"type": "string", SERVER_KEYWORD: True})
]
"""The type of a setting that names a server, as HOST, HOST:PORT or a URL. An empty text names none.

With `tenancy.strict`, the operator must have allowed the server, unless it is the field's default. If it has
no port, and is no URL of HTTP or WebSocket, the operator must have allowed all ports of the host.
"""


class SettingsPart(BaseModel):
    """Base class of groups of fields inside the settings of a service.

    In manifests, the names of the fields are in camelCase. `juneau explain` shows the text below each field.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, alias_generator=to_camel, populate_by_name=True)
    model_config["use_attribute_docstrings"] = True


class ServiceSettings(SettingsPart):
    """Base class of a service's settings. Every field needs a default value."""

    enabled: bool = True
    """Whether the service runs."""

    independent_lists: ClassVar[tuple[str, ...]] = ()
    """The camelCase names of list fields that no validator compares with another field. If such a list of a
    Vpc is long, it is parsed once, and not once for each Subnet.
    """

    def named_servers(self) -> Iterable[tuple[str, str, int | None]]:
        """Return field, host and port of each server that these settings make the node connect to.

        With `tenancy.strict`, the operator must have allowed each. Leave out the service's own defaults. If
        the port is None, the operator must have allowed all ports of the host. On a cluster, only the worker
        calls this method, so prefer the type `ServerAddress`, which admission checks too.
        """
        return ()


class Problem(NamedTuple):
    field: str
    """The path of the field, for example `upstreams.0`, or "" for the settings as a whole."""
    cause: str


class InvalidSettings(ValueError):
    def __init__(self, problems: list[Problem]) -> None:
        super().__init__("; ".join(": ".join(filter(None, problem)) for problem in problems))
        self.problems = problems


class ServerNotAllowed(InvalidSettings):
    """A service's settings name a server that is not in `tenancy.allowedServers`, the list of servers that
    the cluster's operator allows under strict tenancy.
    """


S = TypeVar("S", bound=ServiceSettings)


def read(
    model: type[S], *levels: Mapping[str, Any], ignore_unknown: bool = False, tenancy: Tenancy = TRUSTING
) -> S:
    """Merge and parse the settings of one service. `levels` are its raw settings, such as those of the Vpc
    and then of the Subnet; a field in a later one replaces that of an earlier one.

    Raise InvalidSettings if they do not fit `model`, or its subclass ServerNotAllowed if an enabled service
    names a server that `tenancy` forbids. Nodes pass `ignore_unknown`, because they may run an older version
    of the service than the controller.
    """
    merged = {key: value for level in levels for key, value in level.items()}
    parts = [
        _parse_once(model, key, _ByIdentity(merged.pop(key)), ignore_unknown, tenancy)
        for key in long_lists(model, merged)
    ]
    parts.insert(0, _parse(model, merged, ignore_unknown, tenancy))
    problems = [each for part in parts for each in part.problems]
    if problems:
        raise InvalidSettings(problems)
    found, *lists = (part.settings for part in parts)
    assert isinstance(found, model)
    refused = [each for part in parts for each in part.refused]
    if found.enabled and refused:
        raise ServerNotAllowed(refused)
    fields = {name: getattr(each, name) for each in lists if each for name in each.model_fields_set}
    return found.model_copy(update=fields) if fields else found


def servers_in(model: type[ServiceSettings], *levels: Mapping[str, Any]) -> list[NamedServer]:
    """Return the servers that a service's raw settings name. Raise InvalidSettings if they do not fit."""
    reading = Reading(ignores_unknown=True)
    found = _validate(model, {key: value for level in levels for key, value in level.items()}, reading)
    return [*reading.servers, *found.named_servers()]


def long_lists(model: type[ServiceSettings], given: Mapping[str, Any]) -> list[str]:
    """Return the names in `model.independent_lists` whose lists in `given` are expensive to parse, because
    they have more than 8 items or contain a mapping.
    """
    lists = ((key, given[key]) for key in model.independent_lists if isinstance(given.get(key), list))
    return [key for key, items in lists if len(items) > _SHORT or dict in map(type, items)]


class _Parsed(NamedTuple):
    settings: ServiceSettings | None
    problems: list[Problem]
    refused: list[Problem]
    """A problem for each server that the operator has not allowed."""


@dataclass(frozen=True, eq=False, slots=True)
class _ByIdentity:
    """Wraps a list from a resource's settings as a cache key, which is hashed and compared by the list's
    identity. That is safe because the list is never modified.
    """

    value: object

    def __hash__(self) -> int:
        return id(self.value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _ByIdentity) and other.value is self.value


@lru_cache(64)
def _parse_once(
    model: type[ServiceSettings], key: str, items: _ByIdentity, ignore_unknown: bool, tenancy: Tenancy
) -> _Parsed:
    return _parse(model, {key: items.value}, ignore_unknown, tenancy)


def _parse(
    model: type[ServiceSettings], given: Mapping[str, Any], ignore_unknown: bool, tenancy: Tenancy
) -> _Parsed:
    reading = Reading(ignore_unknown)
    try:
        found = _validate(model, given, reading)
    except InvalidSettings as error:
        return _Parsed(None, error.problems, [])
    # A list that is parsed alone does not say whether the service is enabled.
    is_checked = tenancy.strict and (found.enabled or model.independent_lists)
    refused = [
        Problem(setting, f"{_server(host, port)} is not in the operator's list tenancy.allowedServers")
        for setting, host, port in ((*reading.servers, *found.named_servers()) if is_checked else ())
        if not tenancy.allows(host, port)
    ]
    return _Parsed(found, [], refused)


def _validate(model: type[S], given: Mapping[str, Any], reading: Reading) -> S:
    try:
        # As JSON, so that numbers in quotes are refused, but addresses are read from text.
        return model.model_validate_json(
            json.dumps(given),
            strict=True,
            extra="ignore" if reading.ignores_unknown else None,
            context=reading,
            by_alias=True,
            by_name=False,
        )
    except ValidationError as error:
        raise InvalidSettings(list(_problems(error))) from None


def unknown_field(path: str) -> Problem:
    is_python_name = "_" in path
    return Problem(path, f"unknown (write {to_camel(path)})" if is_python_name else "unknown")


def _server(host: str, port: int | None) -> str:
    return f"{host} at any port" if port is None else f"{host} at port {port}"


def _problems(error: ValidationError) -> Iterator[Problem]:
    for each in error.errors(include_url=False):
        field = ".".join(map(str, each["loc"]))
        match each["type"]:
            case "extra_forbidden":
                yield unknown_field(field)
            case "value_error" if isinstance(each.get("ctx", {}).get("error"), InvalidSettings):
                yield from each["ctx"]["error"].problems  # those that a declared schema has found
            case "value_error" if isinstance(each.get("ctx", {}).get("error"), BaseException):
                # A validator has raised ValueError. A PydanticCustomError may have this type too, as that
                # of EmailStr does, but then only its message has the cause.
                cause = each["ctx"]["error"]
                yield Problem(field, str(cause) or repr(cause))
            case "missing":  # its input is the whole group of fields, which is not the cause
                yield Problem(field, "missing")
            case _:
                message = each["msg"].removesuffix(".")
                yield Problem(field, f"{message[:1].lower()}{message[1:]}, not {each['input']!r:.80}")
