"""Settings of services, as operators write them into Vpcs and Subnets."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address
from typing import Annotated, get_args

import pytest
from pydantic import AfterValidator, Field, model_validator
from pydantic_core import PydanticCustomError, PydanticKnownError, core_schema

from juneau.model.ids import TenantId
from juneau.model.virtual_service_settings import InvalidSettings, read
from juneau.services import ServiceError, ServiceSettings, VirtualService
from juneau.worker.host.service_manager import ServiceManager
from tests.services.service_fakes import subnet, view
from tests.services.service_stacks import node


class GreetSettings(ServiceSettings):
    greeting: str = "hello"
    most_words: Annotated[int, Field(ge=1)] = 5
    upstream: IPv4Address | None = None

    @model_validator(mode="after")
    def _polite(self):
        if self.greeting == "go away" and self.most_words < 3:
            raise ValueError("too short for this greeting")
        return self


class Greet(VirtualService):
    offset = 3
    tcp_ports = (7,)
    settings_class = GreetSettings

    async def handle_tcp(self, reader, writer):
        while await reader.readline():
            writer.write(f"{self.settings_of(writer.get_extra_info('tenant')).greeting}\n".encode())


def with_settings(vpc: dict | None = None, **subnets: dict):
    """Return the Subnets a1 and a2 of Vpc `a`, and b1 of Vpc `b`, with settings for `greet`."""
    found = view(
        *(
            replace(
                subnet(name, name[0], vni, f"10.80.{vni}.0/24"), settings={"greet": subnets.get(name, {})}
            )
            for vni, name in enumerate(("a1", "a2", "b1"), 1)
        )
    )
    found.put(replace(found.vpcs["a"], settings={"greet": vpc or {}}))
    return found


async def test_a_change_applies_to_open_connections():
    async with node(Greet()) as n:

        async def follow(**settings):
            nonlocal cluster
            cluster = with_settings(**settings)
            await n.host.update(cluster)

        async def hear():
            writer.write(b"\n")
            return await reader.readline()

        cluster = with_settings()
        await n.host.update(cluster)
        reader, writer = await n.connect(7, ip="10.80.1.3")
        assert await hear() == b"hello\n"
        await follow(vpc={"greeting": "hi"})
        assert await hear() == b"hi\n"
        await follow(vpc={"greeting": "hi"}, a1={"greeting": "moin"})
        assert await hear() == b"moin\n"
        await follow(vpc={"greeting": "hi"}, a2={"greeting": "moin"})
        assert await hear() == b"hi\n"
        writer.close()


async def test_a_subnet_changes_single_fields():
    service = Greet()
    async with node(service) as n:
        await n.host.update(with_settings(vpc={"greeting": "hi", "mostWords": 9}, a2={"mostWords": 2}))
        found = [service.settings_of(TenantId(1, vni)) for vni in (1, 2)]
        assert [(each.greeting, each.most_words) for each in found] == [("hi", 9), ("hi", 2)]
        assert service.settings_of(TenantId(2, 3)) == GreetSettings()


async def test_operators_disable_services_with_and_without_settings():
    class Plain(VirtualService):
        offset = 4
        udp_ports = (9,)

        def handle_udp(self, request, responder): ...

    async with node(Greet(), Plain()) as n:
        cluster = with_settings(vpc={"enabled": False}, a2={"enabled": True})
        cluster.put(replace(cluster.subnets["b1"], settings={"plain": {"enabled": False}}))
        await n.host.update(cluster)
        assert [(row.service, row.subnet) for row in n.host.report.status()] == [
            ("greet", "a2"), ("greet", "b1"), ("plain", "a1"), ("plain", "a2"),
        ]  # fmt: skip


async def test_a_service_with_invalid_settings_does_not_run_and_says_why():
    """Admission refuses them, but the node may have another version of the service."""
    async with node(Greet()) as n:
        await n.host.update(with_settings(vpc={"newField": 1}, a2={"mostWords": 0}))
        errors = {row.subnet: row.error for row in n.host.report.status()}
    problem = "mostWords: input should be greater than or equal to 1, not 0"
    assert errors == {"a1": "", "a2": problem, "b1": ""}


async def test_the_clients_of_a_service_with_invalid_settings_are_refused_at_once():
    valid = replace(subnet("a-net", "a", 100), services=(("greet", IPv4Address("10.80.0.3")),))
    async with node(Greet()) as n:
        await n.host.update(view(replace(valid, settings={"greet": {"mostWords": 0}})))
        with pytest.raises(ConnectionRefusedError):
            await n.connect(7)

        await n.host.update(view(valid))
        assert await n.fetch(b"\n", 7) == b"hello\n"


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ({"mostWords": "3"}, "mostWords: input should be a valid integer, not '3'"),
        ({"most": 3}, "most: unknown"),
        ({"upstream": "1.2.3"}, "upstream: Expected 4 octets in '1.2.3'"),
        ({"greeting": "go away", "mostWords": 1}, "too short for this greeting"),
    ],
)
def test_problems_name_the_field(given, problem):
    with pytest.raises(InvalidSettings) as raised:
        read(GreetSettings, given)
    assert str(raised.value) == problem


def test_every_setting_needs_a_default():
    class Needy(ServiceSettings):
        key: str

    class NeedsKey(Greet):
        settings_class = Needy

    with pytest.raises(ServiceError, match="service 'needskey': the setting key needs a default value"):
        ServiceManager(None, [NeedsKey()])  # type: ignore[arg-type]


def refusing(error):
    def validate(_):
        raise error

    class Settings(ServiceSettings):
        sender_address: Annotated[str, AfterValidator(validate)] = ""

    return Settings


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (ValueError("no such domain"), "no such domain"),
        (ValueError(), "ValueError()"),
        (AssertionError("too long"), "assertion failed, too long, not 'x'"),
        # As EmailStr does:
        (
            PydanticCustomError("value_error", "No email: {reason}", {"reason": "no @"}),
            "no email: no @, not 'x'",
        ),
        (PydanticCustomError("value_error", "No email"), "no email, not 'x'"),
        (PydanticCustomError("value_error", "No email: {error}", {"error": 3}), "no email: 3, not 'x'"),
        (PydanticCustomError("own_type", "Unknown."), "unknown, not 'x'"),
        (PydanticKnownError("missing"), "missing"),
    ],
)
def test_each_kind_of_pydantics_errors_names_the_field_and_the_cause(error, cause):
    with pytest.raises(InvalidSettings) as raised:
        read(refusing(error), {"senderAddress": "x"})
    assert raised.value.problems == [("senderAddress", cause)]


def test_an_error_of_any_known_type_without_its_context_names_the_field():
    for error_type in get_args(core_schema.ErrorType):
        with pytest.raises(InvalidSettings, match=r"^senderAddress: \w"):
            read(refusing(PydanticCustomError(error_type, "Refused")), {"senderAddress": "x"})
