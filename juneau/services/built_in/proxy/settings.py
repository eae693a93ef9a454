"""Settings of the HTTP proxy."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cached_property, lru_cache
from ipaddress import IPv4Address, IPv4Network
from typing import Annotated, Any, ClassVar, Final, NamedTuple, TypeAlias

from pydantic import AfterValidator, Field, GetCoreSchemaHandler, PlainValidator, WithJsonSchema

from juneau.model.domain_patterns import parse_pattern, parse_port, patterns_matching
from juneau.model.virtual_service_settings import ServiceSettings

Host: TypeAlias = str | IPv4Address
"""The host of a request: an address, or a name in lower case without a final dot."""
_Key: TypeAlias = str | tuple[int, int]
"""The hosts of a rule: a pattern, or the address and the mask of a network."""

MAX_IDLE_S: Final = 3600


class Rule(NamedTuple):
    hosts: str | IPv4Network
    """The hosts that the rule covers: an exact name, `*.example.com` for all names below that domain, `*` for
    all names and addresses, or a network of addresses.
    """
    port: int | None


@lru_cache(4096)  # settings are read again after each change in the cluster
def _rule(text: str) -> Rule:
    hosts, colon, port = text.partition(":")
    try:
        return Rule(_hosts(hosts), parse_port(port) if colon else None)
    except ValueError:
        examples = "example.com, *.example.com, *, 192.0.2.7 or 192.0.2.0/24"
        raise ValueError(f"{text!r}: allowed {examples}, each also with :PORT") from None


def _hosts(text: str) -> str | IPv4Network:
    return IPv4Network(text) if re.fullmatch("[0-9./]+", text) else parse_pattern(text)


RuleText: TypeAlias = Annotated[
    Rule, PlainValidator(lambda text: _rule(str(text))), WithJsonSchema({"type": "string"})
]


class Rules(tuple[Rule, ...]):
    """A list of rules with an index, so that a long list does not slow down the check of each request."""

    def covering(self, host: Host) -> list[Rule]:
        """Return the rules that cover a host, whatever their ports."""
        keys: Sequence[_Key]
        if isinstance(host, str):
            keys = patterns_matching(host)
        else:
            keys = ["*", *((int(host) & mask, mask) for mask in self._masks)]
        return [rule for key in keys for rule in self._by_hosts.get(key, ())]

    @cached_property
    def _by_hosts(self) -> dict[_Key, list[Rule]]:
        index: dict[_Key, list[Rule]] = {}
        for rule in self:
            hosts = rule.hosts
            key = hosts if isinstance(hosts, str) else (int(hosts.network_address), int(hosts.netmask))
            index.setdefault(key, []).append(rule)
        return index

    @cached_property
    def _masks(self) -> set[int]:
        return {int(rule.hosts.netmask) for rule in self if isinstance(rule.hosts, IPv4Network)}

    @classmethod
    def __get_pydantic_core_schema__(cls, source: object, handler: GetCoreSchemaHandler) -> Any:
        as_written = Annotated[tuple[RuleText, ...], Field(max_length=500), AfterValidator(cls)]
        return handler.generate_schema(as_written)


class ProxySettings(ServiceSettings):
    independent_lists: ClassVar[tuple[str, ...]] = ("allow", "deny")

    enabled: bool = False
    """Whether the Subnet has an HTTP proxy. New Pods get its address in `http_proxy` and `https_proxy`."""
    allow: Rules = Rules()
    """What Pods may reach: example.com, *.example.com, *, 192.0.2.7 or 192.0.2.0/24, each also with :PORT.
    Without a port: 80 and 443. A private address must be listed itself, even if its name is allowed."""
    deny: Rules = Rules()
    """Exceptions from `allow`, in the same form. Without a port: all ports."""
    idle_seconds: Annotated[int, Field(ge=5, le=MAX_IDLE_S)] = 60
    """A request is ended after this time without data in either direction."""
    tunnel_idle_seconds: Annotated[int, Field(ge=5, le=MAX_IDLE_S)] = 350
    """A tunnel (CONNECT), which HTTPS uses, is ended after this time without data in either direction."""
    access_log: bool = False
    """Write a line for each request into the log of the node daemon."""
