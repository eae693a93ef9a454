"""A thousand Subnets with DNS, NTP, syslog and the proxy: memory, and how soon changes have their effect."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final

import dns.message
import dns.query
import pytest

from juneau.control import manifest_reader
from juneau.control.api.resources import Pod
from juneau.control.store.api_requests import SocketConnection
from juneau.control.store.client import ApiStore
from juneau.lab.network import namespaces
from juneau.lab.pods.launch_plan import _netns_name
from juneau.node.networking.netns import run_inside
from juneau.node.observe.client import get
from juneau.services.metrics import Histogram
from tests.harness.measurements import measure
from tests.lab.labcli import LabCli, resident
from tests.manifests.manifest_text import pod, service, subnet, vpc
from tests.node.observe.scraped_metrics import scrape, total

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.timeout(1200)]

VPCS, SUBNETS, CHANGES = 100, 1000, 200
SERVICES: Final = ("dns", "ntp", "syslog", "proxy")
PODS_AT_ONCE: Final = 50
"""All network namespaces of a machine share 1,024 entries for ARP."""
WAIT_TIMEOUT_S: Final = 20


class Tenants:
    """Subnets with numbers. Each may have a Pod of the same name."""

    def __init__(self, lab: LabCli, store: ApiStore, sink: socket.socket) -> None:
        self.lab, self.store, self._sink = lab, store, sink
        self._addresses: dict[tuple[str, str], str] = {}

    async def create(self, texts: Iterable[str]) -> None:
        for text in texts:
            await self.store.create(manifest_reader.parse(text)[0].resource)

    async def add(self, vpcs: range) -> range:
        """Add VPCs with the same addresses. Return their Subnets once all services are bound there."""
        syslog = f'syslog: {{enabled: true, sink: "udp://127.0.0.1:{self._sink.getsockname()[1]}"}}'
        others = "dns: {upstreams: []}, ntp: {enabled: true}, proxy: {enabled: true}"
        spec = f"{{service: {{consume: true}}, virtualServices: {{{syslog}, {others}}}}}"
        each = SUBNETS // VPCS
        numbers = range(vpcs.start * each, vpcs.stop * each)
        await self.create(vpc(f"v{n}", spec) for n in vpcs)
        await self.create(subnet(f"s{n}", f"v{n // each}", f"10.80.{n % each}.0/24") for n in numbers)
        while not all((f"s{n}", name) in self._addresses for n in numbers for name in SERVICES):
            await asyncio.sleep(1)
            rows = get(self.lab.state.control, "services", timeout_s=120)
            self._addresses = {(r["subnet"], r["service"]): r["address"] for r in rows if not r["error"]}
        return numbers

    async def visit(self, numbers: range) -> None:
        """Start a Pod in each of these Subnets, and let it use all services."""
        await self.create(pod(f"s{n}", f"s{n}") for n in numbers)
        for name in (f"s{n}" for n in numbers):
            while not (await self.store.get(Pod, name, "default")).is_ready:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            self.inside(name, partial(self._use_services, name))

    async def leave(self, numbers: range) -> None:
        for number in numbers:
            await self.store.delete(Pod, f"s{number}", "default")

    def inside(self, name: str, work: Callable[[], Any]) -> Any:
        return run_inside(namespaces.path(_netns_name(self.lab.settings.name, "default", name)), work)

    def resolves(self, place: str, name: str, kind: str = "A") -> bool:
        query = dns.message.make_query(f"{name}.cluster.local", kind)
        return bool(dns.query.udp(query, self._addresses[place, "dns"], WAIT_TIMEOUT_S).answer)

    def _use_services(self, place: str) -> None:
        assert self.resolves(place, "dns-version", "TXT")
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.settimeout(WAIT_TIMEOUT_S)
            udp.sendto(b"\x23" + bytes(39) + b"my clock", (self._addresses[place, "ntp"], 123))
            assert udp.recv(100)[24:32] == b"my clock"
            udp.sendto(b"<13>1 - - test - - - hello", (self._addresses[place, "syslog"], 514))
            assert f'subnet="{place}"'.encode() in self._sink.recv(1000)
        with socket.create_connection((self._addresses[place, "proxy"], 3128), WAIT_TIMEOUT_S) as tcp:
            tcp.sendall(b"GET http://not.invalid/ HTTP/1.1\r\nHost: not.invalid\r\n\r\n")
            assert tcp.recv(1000).startswith(b"HTTP/1.1 403")


@pytest.fixture
async def tenants(tmp_path: Path) -> AsyncIterator[Tenants]:
    lab = LabCli(tmp_path)
    lab.up(vpc("empty"))
    with socket.socket(type=socket.SOCK_DGRAM) as sink:
        sink.bind(("127.0.0.1", 0))
        sink.settimeout(WAIT_TIMEOUT_S)
        async with ApiStore(SocketConnection(lab.state.api)) as store:
            yield Tenants(lab, store, sink)
    lab.ok("lab", "down")
    assert lab.leftovers() == []


async def time_changes(tenants: Tenants) -> list[float]:
    """Return the milliseconds from the request for a new Service until a Pod gets its address."""
    found = []
    for number in range(CHANGES):
        (manifest,) = manifest_reader.parse(service(f"new{number}", vpc="v0"))
        ask = partial(tenants.inside, "s0", partial(tenants.resolves, "s0", f"new{number}.default.svc"))
        assert not ask()
        began = time.monotonic()
        await tenants.store.create(manifest.resource)
        while not ask():
            assert time.monotonic() - began < WAIT_TIMEOUT_S
        found.append(1000 * (time.monotonic() - began))
    return sorted(found)


@pytest.mark.measures
async def test_a_thousand_subnets_with_all_services(tenants: Tenants, figure: Callable[[str], None]):
    await tenants.visit((await tenants.add(range(1)))[:1])  # now all code is loaded
    pids = tenants.lab.pids()
    before, began = resident(*pids), time.monotonic()
    numbers = await tenants.add(range(1, VPCS + 1))
    await tenants.visit(numbers[-1:])
    seconds, idle_kib = time.monotonic() - began, (resident(*pids) - before) / SUBNETS / 1024
    figure(f"{SUBNETS} Subnets: all services are bound, and the last ones answer, after {seconds:.1f} s")

    times, histogram = await time_changes(tenants), Histogram((2.5, 5, 10, 25, 50, 100, 1000))
    for each in times:
        histogram.observe(each)
    buckets = dict(zip((*histogram.bounds, "more"), histogram.counts, strict=True))
    figure(f"new Service to its answer: median {times[CHANGES // 2]:.1f} ms; up to so many ms: {buckets}")

    for first in range(0, SUBNETS, PODS_AT_ONCE):
        some = numbers[:-1][first : first + PODS_AT_ONCE]
        await tenants.visit(some)
        await tenants.leave(some)
    used_kib = (resident(*pids) - before) / SUBNETS / 1024
    figure(f"memory of daemon and services for each Subnet: {idle_kib:.0f} KiB, {used_kib:.0f} KiB after use")
    began, text = time.monotonic(), scrape(tenants.lab)
    figure(f"/metrics: {len(text.splitlines())} lines in {time.monotonic() - began:.2f} s")

    assert total(text, "service_requests_total", service="proxy") == SUBNETS + 1
    assert total(text, "dns_programming_duration_seconds_bucket", le="1") >= CHANGES
    assert tenants.lab.pids() == pids
    measure("many_subnets.start", seconds)
    measure("many_subnets.memory", used_kib)
    measure("many_subnets.change", times[CHANGES * 99 // 100])
