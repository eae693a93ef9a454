"""Much traffic through endpoints, and many changes behind one."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from hashlib import sha256
from itertools import count
from random import Random
from socket import SHUT_WR, socket
from subprocess import PIPE, Popen

import pytest
from pyroute2 import IPRoute

from juneau.control.api.resources import EndpointSlice, ObjectMeta
from juneau.control.api.resources.core import Endpoint, EndpointPort
from juneau.control.apply import apply
from tests.harness.measurements import effort, measure
from tests.lab import endpoint_clients
from tests.lab.endpoint_clients import Failure, Report
from tests.lab.endpoint_lab import BACKEND_PORT, EndpointLab, endpoint, pod, service
from tests.manifests.manifest_text import subnet, vpc

pytestmark = pytest.mark.root

BACKENDS, CLIENTS = 100, 200
REPLACED, EVERY_S = effort(test=30, bench=60), 0.1
GIGABYTE, BLOCK = 1 << 30, 1 << 20

FARM = f"""
import asyncio
async def serve(reader, writer):
    name = writer.get_extra_info("sockname")[0].encode()
    writer.write(name + b"\\n")
    async for line in reader: writer.write(name + b" " + line)
async def main():
    async with await asyncio.start_server(serve, "", {BACKEND_PORT}, backlog=1000) as server:
        print("up", flush=True)
        await server.serve_forever()
asyncio.run(main())
"""
"""Each of its addresses is a backend, which sends its name and echoes what it receives."""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EndpointLab]:
    guest = (
        vpc("red", "{endpointPool: {cidrs: [10.80.255.0/28]}}"),
        subnet("red", "red"),
        pod("red", "red", "10.80.0.10"),
    )
    provider = (
        vpc("blue", "{service: {provider: {natSourceSubnet: blue}}}"),
        subnet("blue", "blue"),
        pod("blue", "blue", "10.80.0.10", "blue"),
        service("blue", "blue"),
        endpoint("blue", "red"),
    )
    plain = pod("plain", app="plain"), service("plain"), endpoint("plain", "red")
    farm = pod("farm"), service("farm", selector=""), endpoint("farm", "red")
    documents = *guest, *provider, *plain, *farm
    with EndpointLab(tmp_path_factory.mktemp("lab"), *documents).running() as lab:
        yield lab


@contextmanager
def running(lab: EndpointLab, name: str, *command: str) -> Iterator[Popen[str]]:
    """Run Python in the network of a Pod, and wait until it prints `up`."""
    start = lambda: Popen([sys.executable, *command], stdin=PIPE, stdout=PIPE, text=True)  # noqa: E731
    with lab.inside(name, start) as process:
        try:
            assert process.stdout.readline() == "up\n"
            yield process
        finally:
            process.kill()


class Farm:
    """Backends of the Service `farm`, at addresses that a Pod takes and gives up."""

    def __init__(self, lab: EndpointLab) -> None:
        self._lab = lab
        self._new = (f"10.244.{number // 200 + 1}.{number % 200 + 1}" for number in count())
        self._addresses = [next(self._new) for _ in range(BACKENDS)]
        self._change(self._addresses, "add")
        lab.do(self._list())
        lab.do(lab.lab.settled())

    def _change(self, addresses: Sequence[str], verb: str) -> None:
        def change() -> None:
            with IPRoute() as ipr:
                (index,) = ipr.link_lookup(ifname="eth0")
                for address in addresses:
                    ipr.addr(verb, index=index, address=address, prefixlen=32)

        self._lab.inside("farm", change)

    async def _list(self) -> None:
        """Write the EndpointSlice."""
        labels = {"kubernetes.io/service-name": "farm"}
        found = EndpointSlice(
            metadata=ObjectMeta(name="farm", namespace="default", labels=labels),
            endpoints=[Endpoint(addresses=[address]) for address in self._addresses],
            ports=[EndpointPort(port=BACKEND_PORT)],
        )
        await apply(self._lab.lab.cluster.store, found)

    def replace(self) -> dict[str, float]:
        """Replace the oldest backend every 100 ms. Return when each one went.

        It stops replying without a FIN or RST, like a Pod whose node has lost power; the EndpointSlice
        follows.
        """
        gone = {}
        for _ in range(REPLACED):
            now = time.monotonic()
            old, new = self._addresses.pop(0), next(self._new)
            self._addresses.append(new)
            self._change([new], "add")
            gone[old] = time.monotonic()
            self._change([old], "delete")
            self._lab.do(self._list())
            time.sleep(max(0, now + EVERY_S - time.monotonic()))
        return gone


@pytest.mark.measures
def test_backends_are_replaced_under_many_clients(lab: EndpointLab):
    farm = Farm(lab)
    command = (endpoint_clients.__file__, lab.address("farm"), "80", str(CLIENTS))
    with running(lab, "farm", "-c", FARM), running(lab, "red", *command) as clients:
        gone = farm.replace()
        report = Report(*json.loads(clients.communicate(timeout=120)[0]))
    failed = [Failure(*failure) for failure in report.failures]
    print(f"\n{len(gone)} backends replaced, {report.answers} answers, {len(failed)} connections ended")
    assert report.wrong == []
    assert failed, "connections to backends that are gone must end"
    assert [f for f in failed if f.backend and f.at < gone.get(f.backend, f.at + 1)] == []
    measure("change.many_backends", report.slowest_s)


def sha256_of_sent(link: socket, seed: int) -> str:
    random, found = Random(seed), sha256()
    for _ in range(GIGABYTE // BLOCK):
        block = random.randbytes(BLOCK)
        found.update(block)
        link.sendall(block)
    link.shutdown(SHUT_WR)
    return found.hexdigest()


def sha256_of_received(link: socket) -> str:
    found = sha256()
    while block := link.recv(BLOCK):
        found.update(block)
    return found.hexdigest()


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", ["blue", "plain"])
def test_a_gigabyte_each_way(lab: EndpointLab, name: str):
    """In a provider VPC, where the backend has the client's address, and in the cluster network."""
    with (
        lab.listen(name) as backend,
        lab.connection("red", lab.address(name), backend) as flow,
        ThreadPoolExecutor() as pool,
    ):
        ends = (flow.client, flow.server)
        received = [pool.submit(sha256_of_received, end) for end in ends]
        sent = [pool.submit(sha256_of_sent, end, seed) for seed, end in enumerate(ends)]
        assert [step.result() for step in received] == [step.result() for step in reversed(sent)]
