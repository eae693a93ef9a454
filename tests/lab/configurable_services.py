"""A service with settings, and one that operators have to enable."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from juneau.services import ServiceSettings, VirtualService


class GreetSettings(ServiceSettings):
    greeting: str = "hello"
    """What each client gets first."""
    times: Annotated[int, Field(ge=1, le=9)] = 1
    """How often it gets it."""


class Greet(VirtualService):
    offset = 7
    tcp_ports = (7000,)
    settings_class = GreetSettings

    async def handle_tcp(self, reader, writer):
        while await reader.readline():
            settings = self.settings_of(writer.get_extra_info("tenant"))
            writer.write((" ".join([settings.greeting] * settings.times) + "\n").encode())


class SpareSettings(ServiceSettings):
    enabled: bool = False


class Spare(VirtualService):
    offset = 8
    tcp_ports = (7000,)
    settings_class = SpareSettings

    async def handle_tcp(self, reader, writer):
        writer.write(b"on\n")
