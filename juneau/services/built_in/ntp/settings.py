"""Settings of the NTP service."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address
from typing import Annotated, TypeAlias

from pydantic import Field, PlainValidator, WithJsonSchema

from juneau.model.virtual_service_settings import ServiceSettings
from juneau.services.built_in.ntp.upstream import PORT


def _server(text: object) -> str:
    try:
        address = ip_address(str(text))
    except ValueError:
        raise ValueError(f"NTP server {text!r}: allowed an IP address, such as 192.0.2.123") from None
    if address.is_multicast or address.is_unspecified:
        raise ValueError(f"NTP server {text}: allowed the address of one host")
    return str(address)


Server: TypeAlias = Annotated[str, PlainValidator(_server), WithJsonSchema({"type": "string"})]


class NtpSettings(ServiceSettings):
    enabled: bool = False
    """Whether Pods get the time at `.3` of their Subnet."""
    upstreams: Annotated[tuple[Server, ...], Field(max_length=10)] = ()
    """IP addresses of upstream NTP servers. If there are several, most of them must agree. Default: the clock
    of the node."""
    leap_smear: bool = False
    """Whether the upstream servers, or the node's clock, spread a leap second over many hours, as the servers
    of AWS and Google do. If true, replies to Pods are marked as smeared by their reference id, and a clock
    that announces a leap second is not used."""

    def named_servers(self) -> Iterator[tuple[str, str, int]]:
        return ((f"upstreams.{position}", host, PORT) for position, host in enumerate(self.upstreams))
