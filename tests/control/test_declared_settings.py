"""A cluster checks settings against the schema of a class, and a worker against the class itself."""

import json
import re
import socket
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address
from typing import Annotated, Literal
from uuid import UUID

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    AnyUrl,
    BeforeValidator,
    ConfigDict,
    Field,
    HttpUrl,
    IPvAnyAddress,
    Json,
    PlainValidator,
    SecretStr,
    StringConstraints,
    WrapValidator,
    create_model,
    field_validator,
    model_validator,
)

from juneau.control.api.declared_settings import settings_class
from juneau.model.settings_schema import schema_of
from juneau.model.tenant_trust import Tenancy
from juneau.model.virtual_service_settings import (
    InvalidSettings,
    ServerNotAllowed,
    SettingsPart,
    read,
    servers_in,
)
from juneau.services import ServerAddress, ServiceSettings


def declared(model):
    return settings_class(schema_of(model), model().enabled)


def problems(model, settings, **options):
    try:
        read(model, settings, **options)
    except InvalidSettings as error:
        return dict(error.problems)
    return {}


def with_value(annotation):
    return create_model("Settings", __base__=ServiceSettings, value=(annotation, None))


# The schema accepts whatever the class accepts


class Colour(Enum):
    red = "red"
    one = 1


class Part(SettingsPart):
    size: Annotated[int, Field(ge=0)] = 0
    long_name: str | None = None


class Tree(SettingsPart):
    children: tuple["Tree", ...] = ()


class Short(SettingsPart):
    size: int = 0

    @model_validator(mode="before")
    @classmethod
    def from_number(cls, given):
        return given if isinstance(given, dict) else {"size": given}


class Aliased(SettingsPart):
    size: Annotated[int, Field(alias="a")] = 0
    name: Annotated[str, Field(validation_alias=AliasChoices("longName", "b"))] = ""


class AliasedAndRequired(SettingsPart):
    size: Annotated[int, Field(validation_alias=AliasChoices("size", "a", AliasPath("children", 0)))]


class Open(SettingsPart):
    model_config = ConfigDict(extra="allow")
    size: int = 0


class Stripped(SettingsPart):
    model_config = ConfigDict(str_strip_whitespace=True, str_max_length=2)
    a: str = ""


class Keywords(SettingsPart):
    """Its fields and their defaults look like keywords of a schema."""

    pattern: str = "("
    format: str = "date"
    unique_items: bool = True


class Cat(SettingsPart):
    a: Literal["red"]
    size: int = 0


class Dog(SettingsPart):
    a: Literal["a"]


def or_zero(value, handler):
    try:
        return handler(value)
    except ValueError:
        return 0


TYPES = {
    "plain": int | float | bool | str | None,
    "bounds": Annotated[float, Field(gt=0, le=1)],
    "multiple": Annotated[float, Field(multiple_of=0.1)],
    "decimal": Annotated[Decimal, Field(max_digits=4, decimal_places=2)],
    "choice": Literal["a", 1, True] | Colour,
    "part": Part | None,
    "parts": dict[str, list[Part]],
    "tree": Tree,
    "set": set[int],
    "short set": Annotated[frozenset[int], Field(max_length=1)],
    "tuple": tuple[int, str] | tuple[bool, ...],
    "number keys": dict[int, int],
    "address keys": dict[IPv4Address, int],
    "pattern keys": dict[Annotated[str, Field(pattern="^a")], int],
    "before": Annotated[list[str], BeforeValidator(lambda value: str(value).split(","))],
    "bound of a result": Annotated[int, AfterValidator(abs), Field(ge=0)],
    "length of a result": Annotated[str, AfterValidator(str.strip), Field(max_length=2, pattern="^a")],
    "bound behind a validator": Annotated[int, BeforeValidator(lambda value: 0), Field(le=0)],
    "wrap": Annotated[int, WrapValidator(or_zero)],
    "plain validator": Annotated[int, PlainValidator(lambda value: len(str(value)))],
    "model validator": list[Short],
    "aliases": Aliased,
    "required aliases": AliasedAndRequired,
    "open": Open,
    "keywords": Keywords,
    "tagged": Annotated[Cat | Dog, Field(discriminator="a")],
    "url": AnyUrl,
    "http": HttpUrl,
    "ipv4": IPv4Address,
    "ipv6": IPv6Address,
    "any address": IPvAnyAddress,
    "network": IPv4Network,
    "pattern": Annotated[str, Field(pattern=r"^\w+$")],
    "digits": Annotated[str, Field(pattern=r"^\d+\s?$")],
    "look-ahead": Annotated[str, Field(pattern=re.compile(r"^(?!b)[a-z]+$"))],
    "flags": Annotated[str, Field(pattern=re.compile(r"^[a-z]+$", re.IGNORECASE))],
    "stripped": Annotated[str, StringConstraints(strip_whitespace=True, max_length=2, pattern="^[a-z]+$")],
    "stripped part": Stripped,
    "length": Annotated[str, Field(min_length=1, max_length=2)],
    "bytes": Annotated[bytes, Field(min_length=2)],
    "lax": Annotated[int, Field(strict=False)],
    "secret": SecretStr,
    "json": Json[list[int]],
    "regex": re.Pattern,
    "datetime": datetime,
    "date": date,
    "duration": timedelta,
    "uuid": UUID,
    "server": ServerAddress,
}
MODELS = {name: with_value(annotation) for name, annotation in TYPES.items()}
SAMPLES = [
    *(None, True, False, 0, 1, -1, 1.0, 0.3, 0.5, 86400, 10**30),
    *("", "a", "A", "ab", " ab ", "red", "a,b", "1", "1.50", "1e1", " 1", "é", "٣", "1\u00a0", "[1]", "a\n"),
    *("192.0.2.1", "192.0.2.0/24", "2001:db8::1", "fe80::1%eth0", "http://bücher.example/a", "a.example:80"),
    *("2020-01-02", "2020-01-02 03:04", "2020-01-02T03:04:05Z", "PT1S", "01:00:00", "0" * 32),
    *([], [1, 1], [1, "a"], [True], [3, {"size": 1}], {}, {"1": 1}, {"192.0.2.1": 1}, {"children": [1]}),
    *({"a": 1}, {"a": "red"}, {"a": " ab "}, {"b": "a"}, {"size": 1, "b": 2}, {"a": [{"longName": None}]}),
    *({"children": [{"children": []}]}, {"pattern": "a", "format": "b", "uniqueItems": False}),
]
VALUES = st.recursive(
    st.sampled_from(SAMPLES)
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=4),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["a", "b", "1", "size", "longName", "children"]), inner, max_size=3)
    ),
    max_leaves=5,
)


@pytest.mark.parametrize("name", MODELS)
def test_the_schema_accepts_the_samples_that_the_class_accepts(name):
    model = MODELS[name]
    accepted = [each for each in SAMPLES if not problems(model, {"value": each})]
    assert accepted
    assert [each for each in accepted if problems(declared(model), {"value": each})] == []


DECLARED = {name: declared(model) for name, model in MODELS.items()}


@given(VALUES, st.booleans())
@example({"size": 1, "later": 2}, True)
def test_the_schema_accepts_whatever_the_class_accepts(value, ignore_unknown):
    for name, model in MODELS.items():
        if not problems(model, {"value": value}, ignore_unknown=ignore_unknown):
            assert problems(DECLARED[name], {"value": value}, ignore_unknown=ignore_unknown) == {}, name


def test_a_validator_of_the_whole_settings_may_take_other_fields():
    class Renamed(ServiceSettings):
        size: int = 0

        @model_validator(mode="before")
        @classmethod
        def from_old_name(cls, given):
            return {"size" if key == "count" else key: value for key, value in given.items()}

    assert read(Renamed, {"count": 2}).size == 2
    assert read(declared(Renamed), {"count": 2}).enabled
    assert not read(declared(Renamed), {"enabled": False}).enabled
    assert list(problems(declared(Renamed), {"enabled": "no"})) == ["enabled"]


# What the schema refuses


class Shop(ServiceSettings):
    enabled: bool = False
    most_items: Annotated[int, Field(le=9)] = 1
    colour: Literal["red", "blue"] = "red"
    code: Annotated[str, Field(pattern="^[a-z]+$")] = "a"
    digits: Annotated[str, Field(pattern=r"^\d+$")] = "1"
    ports: frozenset[int] = frozenset()
    address: IPv4Address | None = None
    part: Part | None = None
    parts: list[Part] = Field([])


@pytest.mark.parametrize(
    ("settings", "field"),
    [
        ({"enabled": "yes"}, "enabled"),
        ({"mostItems": "1"}, "mostItems"),
        ({"mostItems": 10}, "mostItems"),
        ({"colour": "green"}, "colour"),
        ({"code": "A"}, "code"),
        ({"digits": "1a"}, "digits"),
        ({"ports": [1, "2"]}, "ports.1"),
        ({"address": "192.0.2"}, "address"),
        ({"part": {"size": -1}}, "part.size"),
        ({"parts": [{}, {"longName": 1}]}, "parts.1.longName"),
    ],
)
def test_both_refuse_a_wrong_value_with_its_path(settings, field):
    for model in Shop, declared(Shop):
        assert (
            list(problems(model, settings)) == list(problems(model, settings, ignore_unknown=True)) == [field]
        )


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"size": 1}, {"size": "unknown"}),
        ({"most_items": 1}, {"most_items": "unknown (write mostItems)"}),
        ({"part": {"a": 1}, "parts": [{"b": 1}]}, {"part.a": "unknown", "parts.0.b": "unknown"}),
    ],
)
def test_both_refuse_an_unknown_field_unless_they_are_to_ignore_it(settings, expected):
    for model in Shop, declared(Shop):
        assert problems(model, settings) == expected
        assert problems(model, settings, ignore_unknown=True) == {}


def test_enabled_has_the_default_of_the_class():
    assert [read(declared(Shop), each).enabled for each in ({}, {"enabled": True})] == [False, True]
    assert read(settings_class("", True), {}).enabled
    assert problems(settings_class("", True), {"size": 1}) == {"size": "unknown"}


# Servers


class Backend(SettingsPart):
    url: ServerAddress = ""


class Proxy(ServiceSettings):
    server: ServerAddress = "default.example:1"
    optional: ServerAddress | None = None
    several: list[ServerAddress] = Field([])
    by_name: dict[str, Backend] = Field({})
    backend: Backend | None = None


PLACES = {
    "server": lambda text: {"server": text},
    "optional": lambda text: {"optional": text},
    "several.1": lambda text: {"several": ["", text]},
    "byName.a/b~c.url": lambda text: {"byName": {"a/b~c": {"url": text}}},
    "byName.1.url": lambda text: {"byName": {"1": {"url": text}}},
    "byName.é %20.url": lambda text: {"byName": {"é %20": {"url": text}}},
    "backend.url": lambda text: {"backend": {"url": text}},
}
ALLOWED = Tenancy(True, ("all.example", "web.example:443", "192.0.2.1:53"))


def verdict(model, settings):
    try:
        read(model, settings, tenancy=ALLOWED)
    except InvalidSettings as error:
        return type(error)
    return None


@pytest.mark.parametrize("field", PLACES)
@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["", "all.example", "redis://all.example/0", "https://web.example/a?b", "192.0.2.1:53"], None),
        (["web.example", "http://web.example", "tls://web.example", "other.example:443"], ServerNotAllowed),
        (["https://web.example@other.example", "all.example:x", "all.example ", "a\n"], InvalidSettings),
    ],
)
def test_admission_and_the_worker_judge_a_server_alike(field, texts, expected):
    for settings in map(PLACES[field], texts):
        assert verdict(Proxy, settings) is verdict(declared(Proxy), settings) is expected, settings
        assert list(problems(declared(Proxy), settings, tenancy=ALLOWED)) == [field] * bool(expected)


@given(
    st.sampled_from(list(PLACES.values())),
    st.text("a1.:/@[]# \\", max_size=8),
    st.sampled_from(["", "ws://"]),
)
def test_admission_and_the_worker_find_the_same_host_and_port(place, text, scheme):
    def found(model):
        try:
            return [server[1:] for server in servers_in(model, place(scheme + text))]
        except InvalidSettings:
            return None

    assert found(Proxy) == found(declared(Proxy))


def test_a_disabled_service_may_name_any_server():
    for model in Proxy, declared(Proxy):
        assert verdict(model, {"enabled": False, "server": "other.example"}) is None


def test_both_judge_the_written_server_if_a_later_validator_changes_it():
    class WithPath(ServiceSettings):
        url: ServerAddress = ""

        @field_validator("url")
        @classmethod
        def add_path(cls, url):
            return f"{url}/v1?key=a b"

    assert read(WithPath, {"url": "https://web.example"}, tenancy=ALLOWED).url.endswith("/v1?key=a b")
    for model in WithPath, declared(WithPath):
        assert verdict(model, {"url": "https://web.example"}) is None
        assert verdict(model, {"url": "https://other.example"}) is ServerNotAllowed


def test_only_the_worker_judges_a_server_that_an_earlier_validator_makes():
    model = with_value(Annotated[ServerAddress, BeforeValidator(lambda name: f"https://{name}.example")])
    assert [verdict(model, {"value": name}) for name in ("web", "other")] == [None, ServerNotAllowed]
    assert [verdict(declared(model), {"value": name}) for name in ("web", "other")] == [None, None]


def test_a_named_server_without_a_port_needs_all_ports_of_its_host():
    class Named(ServiceSettings):
        host: str = ""

        def named_servers(self):
            yield "host", self.host, None

    assert verdict(Named, {"host": "all.example"}) is None
    assert problems(Named, {"host": "web.example"}, tenancy=ALLOWED) == {
        "host": "web.example at any port is not in the operator's list tenancy.allowedServers"
    }


# Schemas that could harm the webhook


@pytest.mark.timeout(60, method="thread")  # a signal would not interrupt the match
def test_a_pattern_that_backtracks_elsewhere_is_decided():
    model = declared(with_value(Annotated[str, Field(pattern="^(a+)+$")]))
    assert list(problems(model, {"value": "a" * 10_000 + "!"})) == ["value"]


def test_a_pattern_that_needs_backtracking_is_left_to_the_worker():
    pattern = r"^(a+)+\1$"
    model = with_value(Annotated[str, Field(pattern=re.compile(pattern))])
    assert (list(problems(model, {"value": "b"})), problems(declared(model), {"value": "b"})) == (
        ["value"],
        {},
    )
    with pytest.raises(ValueError, match="regex"):
        settings_class(json.dumps({"properties": {"value": {"pattern": pattern}}}), True)


def test_a_reference_is_not_fetched(tmp_path):
    (tmp_path / "schema.json").write_text("{}")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        for url in f"http://127.0.0.1:{server.getsockname()[1]}/", (tmp_path / "schema.json").as_uri():
            with pytest.raises(ValueError, match=re.escape(url)):
                settings_class(json.dumps({"$ref": url}), True)
        with pytest.raises(BlockingIOError):
            server.accept()
