"""A process lists where its services wait, and counts what its end cuts."""

import asyncio
import json
import logging
import threading
import time
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from juneau.base import time_slices
from juneau.model.ids import TenantId
from juneau.serve_local.node import LocalNode, Loop
from juneau.services import TcpLimits, VpcService, get_draining
from juneau.worker.host import binding_table
from juneau.worker.process import drain_cuts, task_list
from juneau.worker.process.service_runner import ServiceRunner
from juneau.worker.servers import server_shutdown, sites
from juneau.worker.servers.process import prepare
from juneau.worker.servers.task_exits import contain_exits
from juneau.worker.servers.uvicorn_internals import server as uvicorn_server
from juneau.worker_protocol.worker_metrics import counters_of
from tests.harness.measurements import effort, measure
from tests.servers import hanging_services as hanging
from tests.servers.hanging_services import KINDS, PAYLOAD, PORT, REQUEST, rows_at_marked_line
from tests.timing.waiting import settle, until

BLUE = TenantId(2, 2)  # a LocalNode numbers its VPCs and Subnets from 2
GREEN = TenantId(3, 3)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a coroutine as `serve --local` does, with a short grace period."""
    for module in binding_table, drain_cuts, server_shutdown, sites, uvicorn_server:
        monkeypatch.setattr(module, "GRACE_S", 0.1)
    hanging.released.clear()
    with prepare(tmp_path), asyncio.Runner(loop_factory=Loop) as runner:
        contain_exits(runner.get_loop())
        yield runner.run
        hanging.released.set()
        runner.run(until(lambda: not any(each.name.startswith("WSGI") for each in threading.enumerate())))
        runner.run(settle())


class Clients:
    """The only Pod of the VPC blue, `default/ann`, and that of green, `default/bob`."""

    def __init__(self, node):
        self.node = node
        self.stacks = {"blue": node.add_vpc("blue", "ann"), "green": node.add_vpc("green", "bob")}
        self.open = []

    async def call(self, vpc, request=REQUEST):
        [address] = self.node.addresses()
        stack, remote = self.stacks[vpc], (str(address.ip), PORT)
        if address.proto.name == "UDP":
            transport, _ = await stack.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=remote)
            transport.sendto(request)
        else:
            transport, _ = await stack.create_connection(asyncio.Protocol, *remote)
            transport.write(request)
        self.open.append(transport)

    async def rows(self, vpc=""):
        return [row async for row in task_list.groups(self.node.view, vpc)]

    async def in_progress(self):
        return {row["subnetId"]: row async for row in task_list.in_progress(self.node.view)}

    async def waiting(self, service, count):
        """Wait until `count` tasks are at the service's marked line, and return their rows by VPC."""
        async with asyncio.timeout(60):
            while True:
                rows = rows_at_marked_line(await self.rows(), service.name)
                if sum(row["count"] for row in rows) == count:
                    return {row["vpc"]: row for row in rows}
                await asyncio.sleep(0.01)

    def cuts(self, tenant, service):
        events = self.node._registry.metrics.snapshot().get((tenant, service.name), {})
        return {name: count for name, count in events.items() if name.startswith("drain.")}


@asynccontextmanager
async def served(service):
    clients = Clients(LocalNode([service]))
    await clients.node.start()
    try:
        yield clients
    finally:
        await clients.node.close()


@pytest.mark.slow
@pytest.mark.parametrize("service_class", KINDS)
def test_each_kind_of_service_is_listed_and_its_cuts_are_counted(run, service_class, caplog):
    service = service_class()

    async def main():
        began_at = time.monotonic()
        async with served(service) as clients:
            await clients.call("blue")
            await clients.waiting(service, 1)
            await asyncio.sleep(0.05)
            await clients.call("blue")
            await clients.call("green")
            rows = await clients.waiting(service, 3)

            assert {vpc: (row["service"], row["kind"], row["count"]) for vpc, row in rows.items()} == {
                "blue": (service.name, KINDS[service_class], 2),
                "green": (service.name, KINDS[service_class], 1),
            }
            assert [(each["pod"], each["count"]) for each in rows["blue"]["clients"]] == [("default/ann", 2)]
            assert [each["pod"] for each in rows["green"]["clients"]] == ["default/bob"]
            assert 0.04 < rows["blue"]["ageSeconds"] < time.monotonic() - began_at
            assert rows["blue"]["stack"][0]["file"] == hanging.__file__
            assert PAYLOAD not in json.dumps(await clients.rows())
            assert {row["vpc"] for row in await clients.rows("green")} == {"green"}

            in_progress = await clients.in_progress()
            assert {subnet: row["count"] for subnet, row in in_progress.items()} == {2: 2, 3: 1}
            assert in_progress[2]["ageSeconds"] >= rows["blue"]["ageSeconds"]
        return clients

    clients = run(main())

    is_web = KINDS[service_class] != "handler"
    counters = ["drain.cut_requests" if is_web else "drain.cut_handlers"]
    if service_class is not hanging.Datagrams:
        counters.append("drain.cut_connections")
    assert clients.cuts(BLUE, service) == dict.fromkeys(counters, 2)
    assert clients.cuts(GREEN, service) == dict.fromkeys(counters, 1)

    lines = [message for message in caplog.messages if "the drain cancels" in message]
    assert len(lines) == (3 if is_web else 0)
    of_green = f"{service.name} in VPC green: the drain cancels a request of default/bob, which has run for "
    assert any(line.startswith(of_green) for line in lines) == is_web
    assert "Traceback" not in caplog.text


@pytest.mark.parametrize("service_class", [hanging.Lock, hanging.Streams, hanging.Asgi, hanging.Aio])
def test_a_task_whose_client_has_left_is_listed(run, service_class):
    service = service_class()

    async def main():
        async with served(service) as clients:
            await clients.call("blue")
            await clients.waiting(service, 1)
            clients.open[0].abort()
            await until(lambda: not clients.node._connections())

            rows = await clients.waiting(service, 1)
            assert rows["blue"]["clients"][0]["pod"] == "default/ann"
            assert (await clients.in_progress())[2]["count"] == 1
        return clients

    assert "drain.cut_connections" not in run(main()).cuts(BLUE, service)


def test_a_request_of_http_1_0_is_listed_although_aiohttp_is_patched_for_it(run):
    async def main():
        async with served(service := hanging.Aio()) as clients:
            await clients.call("blue", b"GET / HTTP/1.0\r\n\r\n")
            row = (await clients.waiting(service, 1))["blue"]
            assert (row["kind"], row["clients"][0]["pod"]) == ("request", "default/ann")

    run(main())


def test_a_thread_without_a_known_task_has_a_row_of_its_own(run):
    async def main():
        async with served(service := hanging.Executor()) as clients:
            await clients.call("green")
            row = (await clients.waiting(service, 1))["green"]
            assert (row["kind"], row["service"], row["ageSeconds"]) == ("thread", "executor", None)

    run(main())


def test_an_idle_service_lists_only_its_own_tasks(run):
    class Refreshing(hanging.Asgi):
        async def serve(self, vpc):
            serving.add(vpc.name)
            await hanging.for_ever()

    serving = set()

    async def main():
        async with served(Refreshing()) as clients:
            await until(lambda: "blue" in serving)
            [row] = await clients.rows("blue")
            assert (row["kind"], row["clients"]) == ("task", [])
            assert [frame["function"].split(".")[-1] for frame in row["stack"]] == [
                "serve",
                "for_ever",
                "wait",
            ]
            assert await clients.in_progress() == {}

    run(main())


def test_what_finishes_within_the_grace_period_is_not_cut(run, monkeypatch):
    class Polite(VpcService):
        tcp_ports = (PORT,)

        async def handle_tcp(self, reader, writer):
            await get_draining().wait()

    for module in binding_table, drain_cuts:
        monkeypatch.setattr(module, "GRACE_S", 60)

    async def main():
        async with served(service) as clients:
            await clients.call("blue", b"")
            while not await clients.in_progress():  # noqa: ASYNC110
                await asyncio.sleep(0)
        return clients

    service = Polite()
    assert run(main()).cuts(BLUE, service) == {}


def test_the_final_counters_of_a_worker_have_the_cuts_of_each_subnet(run):
    async def main():
        async with served(service := hanging.Lock()) as clients:
            await clients.call("green")
            await clients.waiting(service, 1)

            node = clients.node
            runner = Mock(view=node.view, host=node._host, registry=node._registry, stacks=node.stacks)
            runner._counters = {}
            await ServiceRunner.close(runner)
            return counters_of(list(ServiceRunner._counter_rows(runner)))

    events = run(main())["service", *GREEN, "lock"]
    assert (events["tcp.accepted"], events["drain.cut_connections"], events["drain.cut_handlers"]) == (
        1,
        1,
        1,
    )


def test_connections_that_a_new_version_resets_are_counted(run):
    class Broker(hanging.Lock, versions_overlap=False):
        name = "lock"

    async def main():
        async with served(service := Broker()) as clients:
            await clients.call("blue")
            await clients.waiting(service, 1)
            clients.node._on_replaced()
            clients.node._on_replaced()
            assert clients.cuts(BLUE, service) == {"drain.cut_connections": 1}
        assert clients.cuts(BLUE, service) == {"drain.cut_connections": 1, "drain.cut_handlers": 1}

    run(main())


def test_many_cancelled_requests_share_a_line(run, monkeypatch, caplog):
    async def main():
        async with served(service := hanging.Asgi()) as clients:
            for _ in range(5):
                await clients.call("blue")
            await clients.waiting(service, 5)

    monkeypatch.setattr(drain_cuts, "MAX_LINES", 2)
    run(main())
    warnings = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    assert warnings[2:] == ["the drain cancels 3 further requests"]


@pytest.mark.slow
@pytest.mark.measures
@pytest.mark.parametrize("base", [hanging.Lock, hanging.Asgi])
def test_many_tasks_are_listed_in_short_time_slices(run, monkeypatch, base):
    """The garbage collector stays on, because the frames that are read make it run."""
    count = effort(test=200, bench=20_000)

    class Crowded(base):
        name = base().name
        tcp_limits = TcpLimits(connections=count, connections_per_client=count)

    turns_s = []

    async def watch():
        while True:
            began = time.thread_time()
            await asyncio.sleep(0)
            turns_s.append(time.thread_time() - began)

    async def main():
        async with served(service := Crowded()) as clients:
            for number in range(count):
                await clients.call("blue" if number % 2 else "green")
            await until(lambda: len(clients.node._accepted_work()) == count)
            await asyncio.sleep(0.1)

            watching = asyncio.create_task(watch())
            await asyncio.sleep(0)
            rows = rows_at_marked_line(await clients.rows(), service.name)
            in_progress = await clients.in_progress()
            await asyncio.sleep(0)
            watching.cancel()

        assert [row["count"] for row in (*rows, *in_progress.values())] == [count // 2] * 4

    monkeypatch.setattr(time_slices, "BUDGET_S", effort(test=0, bench=time_slices.BUDGET_S))
    run(main())
    assert len(turns_s) >= 100
    measure("turn.tasks", max(turns_s) * 1000)
