"""A packet plane without a kernel, for tests of the code above it: every call succeeds and does nothing."""

from __future__ import annotations

from typing import Any

from juneau.netstack.types import Link
from juneau.packetplane import PlaneSettings


class NullPlane:
    link = Link(1450, True, True, gso_max_size=65_521, uso=True)
    settings = PlaneSettings()
    vxlan_ifindex = 0
    name_grants = None
    limited_vpcs = 0

    @property
    def maps(self) -> NullPlane:
        return self

    dns_cache = maps
    config = maps

    def replacing(self, *args: Any, **kwargs: Any) -> tuple[()]:
        return ()

    verifying = replacing

    def report_hits(self):
        yield

    def __getattr__(self, _: str) -> Any:
        return lambda *args, **kwargs: None
