"""The format of files of rules. It is a promise: a file that one release accepts opens in all later ones."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Annotated, Any, Final, NamedTuple, Self, TypeAlias, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, model_validator

from juneau.services.forwarding import bounded_toml, headers
from juneau.services.forwarding.request_checks import WEBSOCKET
from juneau_credential_proxy.path_rules import PathPattern

ReadFile: TypeAlias = Callable[[str], bytes | None]
"""Returns the content of a file of the Secret, or None if that file is missing or unreadable."""

FILE_NAME: Final = "rules.toml"
KEY: Final = "{key}"
WHERE_THE_STORAGE_KEY_IS: Final = (
    "the part before the dot in the Vpc's annotation storage.juneau.loutres.me/key"
)
METHODS: Final = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", WEBSOCKET)
"""TRACE is missing because its answer contains the key, and CONNECT because it escapes the rules."""
_HOST: Final = re.compile(r"(?=.{1,249}\Z)((?!-)[a-z0-9-]{1,63}(?<!-)\.)*[a-z][a-z0-9-]{0,62}(?<!-)")
"""A host's name. It has at most 249 characters, because HOST.pem must be a valid key of a Secret."""


class InvalidEntry(ValueError):
    """A part of the file is invalid. No message quotes a value that could be a key in the wrong place."""


class Permission(NamedTuple):
    method: str
    path: PathPattern


@lru_cache(maxsize=4096)  # many rules have the same lines, and each reload parses all of them
def parse_permission(text: str) -> Permission:
    """Parse a line of `allow`, such as "GET /repos/**". Raises ValueError."""
    method, _, pattern = text.partition(" ")
    if method not in METHODS:
        raise ValueError(f'allowed a method and a path, as in "GET /v1/**"; methods: {", ".join(METHODS)}')
    return Permission(method, PathPattern(pattern))


def further_files(names: Iterable[str]) -> list[str]:
    """Return the names of the form NAME.rules.toml, in the order in which their rules are tried."""
    return sorted(name for name in names if name.endswith(f".{FILE_NAME}"))


def is_host(text: str) -> bool:
    return bool(_HOST.fullmatch(text))


def show_host(text: str) -> str:
    """Return a host for a message. If it is a URL by mistake, hide its user and query, which may be a key."""
    without_user = re.sub(r"(?s)^(\w+://)?.*@", r"\1...@", text)
    return re.sub(r"(?s)\?.*", "?...", without_user)


def parse_host(text: str) -> str:
    """Return a host's name in lower case and without a final dot. Raises ValueError."""
    host = text.lower().removesuffix(".")
    if not is_host(host):
        raise ValueError("allowed a name such as api.example.com, without https://, a port or a wildcard")
    return host


def _matching(pattern: str, allowed: str) -> AfterValidator:
    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(f"allowed {allowed}")
        return text

    return AfterValidator(check)


def _checked_permission(text: str) -> str:
    parse_permission(text)
    return text


def _checked_header(name: str) -> str:
    if headers.is_reserved(name.encode()):
        raise ValueError("the proxy sets or removes this header itself")
    return name


def _checked_address(text: str) -> str:
    host, _, port = text.rpartition(":")
    if not (re.fullmatch(r"[A-Za-z0-9.-]{1,253}", host) and re.fullmatch("[0-9]{1,5}", port)):
        raise ValueError("allowed HOST:PORT, such as gateway.example.com:8443")
    if not 0 < int(port) < 2**16 or not all(
        0 < len(label) < 64 for label in host.removesuffix(".").split(".")
    ):
        raise ValueError("its host or its port is invalid")
    return text


_Name = Annotated[str, _matching(r"[a-z0-9][a-z0-9.-]{0,252}", "one name of Kubernetes, without a wildcard")]
_FileName = Annotated[str, _matching(r"[-._a-zA-Z0-9]{1,253}", "the name of a file in the Secret")]
_StorageKey = Annotated[str, _matching(r"[!-~]{1,253}", "the Vpc's storage key, which is never empty")]
_HeaderName = Annotated[str, _matching(r"[A-Za-z0-9_-]{1,100}", "the name of a header, such as X-Api-Key")]
_Template = Annotated[str, _matching(r"(?! )[ -z|~]*\{key\}[ -z|~]*(?<! )", "ASCII text with one {key}")]


class _Entry(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, frozen=True)


class RuleEntry(_Entry):
    """A `[[rule]]`: what one ServiceAccount may call at one host, and with which key."""

    namespace: _Name
    service_account: _Name
    vpc_storage_key: _StorageKey | None = None  # a rule without it can be read, but grants nothing
    host: Annotated[str, AfterValidator(parse_host)]
    allow: Annotated[list[Annotated[str, AfterValidator(_checked_permission)]], Field(min_length=1)]
    key_file: _FileName | None = None
    header: Annotated[_HeaderName, AfterValidator(_checked_header)] = "Authorization"
    value: _Template | None = None
    basic_auth: _Template | None = None
    no_key: bool = False
    keep_authorization: bool = False

    @model_validator(mode="after")
    def _check_choice_of_key(self) -> Self:
        if self.no_key:
            for name in ("key_file", "header", "value", "basic_auth"):
                if name in self.model_fields_set:
                    raise ValueError(f"allowed either no_key or {name}, not both")
        elif self.key_file is None:
            raise ValueError("key_file: missing (to pass calls without a key, write no_key = true)")
        elif self.keep_authorization:
            raise ValueError("keep_authorization: allowed only with no_key = true")
        return self

    @model_validator(mode="after")
    def _check_templates(self) -> Self:
        if f"${KEY}" in (self.value or self.basic_auth or ""):
            raise ValueError("write {key} without a $, which would be sent as a part of the key")
        if self.basic_auth is not None and self.value is not None:
            raise ValueError("allowed either value or basic_auth, not both")
        if self.basic_auth is not None and ":" not in self.basic_auth:
            raise ValueError('basic_auth: allowed USER:PASSWORD, as in "git:{key}"')
        return self


class HostEntry(_Entry):
    """A `[host."NAME"]`: how the proxy reaches one upstream server."""

    connect_to: Annotated[str, AfterValidator(_checked_address)] | None = None
    ca_file: _FileName | None = None


class Limits(_Entry):
    """`[limits]`. Each limit applies to each VPC on each node."""

    calls_per_second: Annotated[int, Field(ge=1)] = 100
    burst: Annotated[int, Field(ge=1)] = 1000
    open_calls: Annotated[int, Field(ge=1)] = 128
    open_calls_per_pod: Annotated[int, Field(ge=1)] = 64


class RulesFile(_Entry):
    """The whole file. Its entries are checked one by one, so that an invalid one leaves the others valid."""

    rule: list[Any] = Field(default=[])
    host: dict[str, Any] = Field(default={})
    limits: Any = Field(default={})


_EntryT = TypeVar("_EntryT", bound=_Entry)


def parse_file(content: bytes | None) -> RulesFile:
    """Raises InvalidEntry if the file as a whole is invalid."""
    if content is None:
        raise InvalidEntry("it is unreadable")
    try:
        return parse_entry(RulesFile, bounded_toml.parse(content))
    except ValueError as error:
        raise InvalidEntry(str(error)) from None


def parse_entry(model: type[_EntryT], given: object) -> _EntryT:
    """Raises InvalidEntry, whose message names each invalid field."""
    try:
        return model.model_validate(given)
    except ValidationError as error:
        causes = [_describe(model, problem) for problem in error.errors(include_input=False)]
        raise InvalidEntry("; ".join(causes)) from None


def _describe(model: type[_Entry], problem: Any) -> str:
    field = ", ".join(f"item {part + 1}" if isinstance(part, int) else part[:40] for part in problem["loc"])
    match problem["type"]:
        case "extra_forbidden":
            cause = f"unknown field (allowed: {', '.join(model.model_fields)})"
        case "missing":
            cause = "missing"
        case "model_type":
            cause = "allowed a table"
        case "list_type" if model is RulesFile:
            cause = "write [[rule]], with double brackets"
        case _:
            message = problem["msg"].removeprefix("Value error, ")
            cause = message[:1].lower() + message[1:]
    return f"{field}: {cause}" if field else cause
