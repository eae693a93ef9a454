"""A `VpcService` has one object for each VPC, which starts and stops with it."""

import asyncio
from contextlib import closing
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from juneau.netstack.types import Misuse
from juneau.services import VirtualService, VpcService
from juneau.supervision.settings import why_one_worker
from juneau.testing.services import ServiceNetwork
from tests.harness.example_counts import scaled


async def ask(name="counter"):
    reader, writer = await asyncio.open_connection(name, 7000)
    with closing(writer):
        return (await reader.read()).decode()


class Counter(VpcService):
    offset, tcp_ports = 5, (7000,)

    def __init__(self):
        self.calls = 0

    async def handle_tcp(self, reader, writer):
        self.calls += 1
        writer.write(f"{self.vpc.name} {self.calls}".encode())


class Recorder(VpcService):
    offset, tcp_ports = 5, (7000,)

    def __init__(self, log):
        self.log = log

    async def start(self):
        self.log.append(f"start {self.vpc.name}")
        self.task = asyncio.create_task(self.wait("task"))

    async def handle_tcp(self, reader, writer):
        writer.write(b"x")
        await self.wait("handler")

    async def wait(self, what):
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)
            self.log.append(f"{what} of {self.vpc.name} has ended")

    async def stop(self):
        self.log.append(f"stop {self.vpc.name}")


@pytest.mark.parametrize("how", ["deleted", "disabled"])
def test_handlers_end_before_stop_and_tasks_after_it(how):
    log = []

    async def call_and_leave():
        reader, writer = await asyncio.open_connection("recorder", 7000)
        with closing(writer):
            await reader.readexactly(1)

    with ServiceNetwork(Recorder(log)) as net:
        assert log == []
        blue, green = net.pod("blue"), net.pod("green")
        net.run(call_and_leave(), on=blue)
        if how == "deleted":
            net.delete_vpc("blue")
        else:
            net.put(replace(net.view.vpcs["blue"], settings={"recorder": {"enabled": False}}))
            net.run(asyncio.sleep(1.9), on=green)  # the handler has 2 s to finish
            assert log == ["start blue", "start green"]
        net.run(asyncio.sleep(1), on=green)
        assert log == [
            "start blue",
            "start green",
            "handler of blue has ended",
            "stop blue",
            "task of blue has ended",
        ]
    assert log[5:] == ["stop green", "task of green has ended"]


def test_a_stop_that_hangs_is_cancelled_with_the_tasks(caplog):
    log = []

    class Hanging(Recorder):
        async def stop(self):
            await self.wait("stop")

    with ServiceNetwork(Hanging(log)) as net:
        net.vpc("blue")
        net.delete_vpc("blue")
        net.run(asyncio.sleep(5), on=net.host("other"))
        assert sorted(log) == ["start blue", "stop of blue has ended", "task of blue has ended"]
    assert "stop hanging in VPC blue: cancelled after 4 s" in caplog.text


def test_subnets_share_the_object_and_a_change_of_the_vpc_keeps_it():
    with ServiceNetwork(Counter) as net:
        vpc = net.vpc("blue", "10.80.0.0/24", "10.80.1.0/24")
        assert net.run(ask(), on=net.pod("blue")) == "blue 1"
        net.put(replace(vpc, consume=True))
        assert net.run(ask(), on=net.pod("blue", "10.80.1.10")) == "blue 2"
        assert net.run(ask(), on=net.pod("blue", node="two")) == "blue 1"


def test_after_a_failed_start_a_new_object_is_tried_and_the_tasks_of_the_first_end():
    attempts, tasks = [], []

    class Flaky(Counter):
        name = "counter"

        async def start(self):
            attempts.append(self)
            tasks.append(asyncio.create_task(asyncio.Event().wait()))
            if len(attempts) == 1:
                raise ConnectionError("no database")

    with ServiceNetwork(Flaky) as net:
        with pytest.raises(ConnectionError, match="no database"):
            net.vpc("blue")
        net.run(asyncio.sleep(5), on=net.host("other"))
        assert net.run(ask(), on=net.pod("blue")) == "blue 1"
        assert attempts[0] is not attempts[1]
        assert [task.cancelled() for task in tasks] == [True, False]


def test_it_can_have_several_workers_and_has_no_vpc_before_start():
    assert why_one_worker([Counter()]) == ""
    with pytest.raises(AttributeError, match="use it from `start` on"):
        _ = Counter().vpc


def test_an_id_is_free_only_after_its_vpc_was_deleted():
    with ServiceNetwork(Counter) as net, pytest.raises(Misuse, match="blue has the id"):
        net.vpc("red", vpc_id=net.vpc("blue").vpc_id)


class Sweeping(VirtualService):
    offset, tcp_ports = 6, (7000,)

    def __init__(self):
        self.calls = {}

    def view_changed(self, vpcs):
        for vpc_id in self.calls.keys() - self.view.vpc_by_id.keys():
            del self.calls[vpc_id]

    async def handle_tcp(self, reader, writer):
        vpc_id = writer.get_extra_info("tenant").vpc_id
        self.calls[vpc_id] = self.calls.get(vpc_id, 0) + 1
        writer.write(f"{writer.get_extra_info('vpc')} {self.calls[vpc_id]}".encode())


@pytest.mark.slow
@settings(max_examples=scaled(20), deadline=None)
@given(st.lists(st.tuples(st.sampled_from(["blue", "red"]), st.integers(1, 2), st.booleans()), max_size=6))
def test_reused_names_and_ids_start_empty(plan):
    """Within a run, the node sees the deletion and the creation at once."""
    with ServiceNetwork(Counter, Sweeping) as net:
        other, calls = net.host("other"), {}

        def replace_vpc(name, vpc_id):
            for old in [vpc for vpc in net.view.vpcs.values() if name == vpc.name or vpc_id == vpc.vpc_id]:
                net.delete_vpc(old.name)
                del calls[old.name]
            net.vpc(name, vpc_id=vpc_id)
            calls[name] = 0

        async def within_run(name, vpc_id):
            replace_vpc(name, vpc_id)
            await asyncio.sleep(1)

        for name, vpc_id, is_within_run in plan:
            if is_within_run:
                net.run(within_run(name, vpc_id), on=other)
            else:
                replace_vpc(name, vpc_id)
            for vpc in calls:
                pod = net.pod(vpc)
                calls[vpc] += 1
                for service in ("counter", "sweeping"):
                    assert net.run(ask(service), on=pod) == f"{vpc} {calls[vpc]}"
