"""What services need to run without a control plane and BPF: in the test kit, and in `serve --local`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network

from juneau.model import addressing
from juneau.model.addressing import InstalledService
from juneau.model.cluster import ClusterView, Subnet
from juneau.model.ids import ServiceSpec, Vip
from juneau.worker.host.service_manager import ServiceManager


class NoMaps:
    """A stand-in for the BPF maps whose methods do nothing. It is for where a link delivers packets directly
    to the VPC's stack.
    """

    def bind_service(self, spec: ServiceSpec, /) -> None: ...
    def unbind_service(self, spec: ServiceSpec, /) -> None: ...
    def add_vip(self, vip: Vip, /) -> None: ...
    def remove_vip(self, vip: Vip, /) -> None: ...


def subnet(name: str, vpc: str, vni: int, cidr: IPv4Network, claims: Sequence[InstalledService]) -> Subnet:
    """Return a Subnet with the addresses that the controller would allocate for its gateway, DNS and the
    services that `claims` describes.
    """
    services: dict[str, IPv4Address] = {}
    for claim in claims:
        if claim.offset is None:
            services[claim.name] = addressing.first_free(cidr, services.values(), claims)
    gateway = cidr[addressing.GATEWAY]
    dns = addressing.service_address(cidr, addressing.DNS)
    return Subnet(name, vpc, vni, cidr, gateway, addressing.gateway_mac(name), dns, tuple(services.items()))


async def bind(
    host: ServiceManager,
    view: ClusterView,
    *,
    may_raise: type[Exception] | tuple[type[Exception], ...] = (),
    on_placed: Callable[[], None] = lambda: None,
) -> str:
    """Bind the services of `host` in the Subnets of `view`, and wait until each has started, has failed, or
    has taken 30 s. `on_placed` is called before that wait.

    Return the errors of all services, except those of `may_raise`, joined with semicolons, or "".
    """
    host.view_changed(set(view.vpcs.values()))
    await host.update(view)
    on_placed()

    host.on_settled()  # an earlier call may wait for a VPC that has just been deleted
    while host.report.is_starting:
        await _next_outcome(host)
    return _errors(host, may_raise)


async def errors_within(host: ServiceManager, seconds: float) -> str:
    """Return the errors of the services as soon as one fails, or "" after `seconds`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while not _errors(host):
                await _next_outcome(host)
    return _errors(host)


def _errors(host: ServiceManager, may_raise: type[Exception] | tuple[type[Exception], ...] = ()) -> str:
    allowed = {"", *host.report.errors_of(may_raise)}
    rows = [row for row in host.report.status() if row.error not in allowed]
    return "; ".join(dict.fromkeys(f"{row.service} in {row.subnet}: {row.error}" for row in rows))


async def _next_outcome(host: ServiceManager) -> None:
    changed = asyncio.Event()
    wake_others = host.on_settled

    def wake() -> None:
        host.on_settled = wake_others
        changed.set()
        wake_others()

    host.on_settled = wake
    await changed.wait()
