from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from juneau.model import addressing
from juneau.model.cluster import Pod
from juneau.model.ids import Mac, Protocol, ServiceId, TenantId
from juneau.services import (
    FunctionService,
    Listener,
    Registry,
    ServiceError,
    ServiceHost,
    VirtualService,
    get_readiness,
)
from juneau.services.dns.service import DnsService
from juneau.services.framework import QuestionError
from juneau.services.runtime.service_host import ListenerId, StartBinding, StopBinding, reconcile
from tests.services.service_fakes import FakeMaps, FakeStack, settle, spec, subnet, view

A, B = subnet("a-net", "a", 100), subnet("b-net", "b", 200)


class Echo(VirtualService):
    offset = 3
    tcp_ports = (7,)
    udp_ports = (7,)

    def __init__(self):
        self.log = []

    async def start(self):
        self.log.append("start")

    async def stop(self):
        self.log.append("stop")

    async def handle_tcp(self, reader, writer):
        writer.write(await reader.read(100))

    def handle_udp(self, request, responder):
        responder.write_response(request.payload)


class World:
    def __init__(self, *services):
        self.maps = FakeMaps()
        self.stacks = {n: FakeStack() for n in (1, 2, 3)}
        self.registry = Registry(self.maps, self.stacks.__getitem__)
        self.host = ServiceHost(self.registry, services)

    def bound(self):
        return sorted((s.tenant.subnet_id, str(s.addr)) for s in self.maps.services)

    def errors(self):
        return [row.error for row in self.host.status() if row.error]


# reconcile

keys = st.builds(
    ListenerId, st.sampled_from("ab"), st.sampled_from("xyz"), st.sampled_from(Protocol), st.integers(1, 2)
)
specs = st.builds(
    lambda port, mac: spec(port, service_mac=Mac(bytes((2, 0, 0, 0, 0, mac)))),
    st.integers(1, 3),
    st.integers(0, 1),
)
worlds = st.dictionaries(keys, specs, max_size=6)


@given(worlds, worlds)
def test_the_plan_results_in_the_desired_bindings(desired, running):
    world = dict(running)
    plan = reconcile(desired, running)
    for step in plan:
        if isinstance(step, StopBinding):
            del world[step.name]
        else:
            assert step.name not in world, "a running binding is stopped before it starts again"
            world[step.name] = step.spec
    assert world == desired
    assert reconcile(desired, world) == []
    assert len(plan) <= len(desired) + len(running)
    assert plan == sorted(plan, key=lambda step: isinstance(step, StartBinding)), "stops come first"


# ServiceHost


async def test_every_service_is_bound_in_every_subnet():
    world = World(Echo(), DnsService(upstreams=()))
    await world.host.update(view(A, B))

    assert world.bound() == [
        (100, "10.80.0.2:53/tcp"),
        (100, "10.80.0.2:53/udp"),
        (100, "10.80.0.3:7/tcp"),
        (100, "10.80.0.3:7/udp"),
        (200, "10.80.0.2:53/tcp"),
        (200, "10.80.0.2:53/udp"),
        (200, "10.80.0.3:7/tcp"),
        (200, "10.80.0.3:7/udp"),
    ]
    assert {(v.tenant, v.mac) for v in world.maps.vips if str(v.ip) == "10.80.0.2"} == {
        (TenantId(1, 100), addressing.service_mac("a", "a-net", 2)),
        (TenantId(2, 200), addressing.service_mac("b", "b-net", 2)),
    }
    assert world.host.status()[0] == ("dns", "a", "a-net", "10.80.0.2:53/tcp", "")

    await world.host.close()
    await world.host.close()  # a second call does nothing
    assert world.bound() == []


async def test_a_change_of_one_subnet_does_not_affect_the_others():
    world = World(Echo())
    await world.host.update(view(A, B))
    transport = world.stacks[1].connect(7)
    await world.host.update(view(A, B))

    # B is deleted: only its two ports and its address leave the maps.
    steps = list(world.maps.steps)
    await world.host.update(view(A))
    assert world.bound() == [(100, "10.80.0.3:7/tcp"), (100, "10.80.0.3:7/udp")]
    assert world.maps.steps[len(steps) :] == ["unbind_service", "unbind_service", "remove_vip"]
    assert transport.state == "open"

    # It returns with another id.
    await world.host.update(view(A, replace(B, vni=201)))
    assert {vni for vni, _ in world.bound()} == {100, 201}
    await world.host.close()


async def test_handlers_get_the_names_of_vpc_and_subnet():
    async def handle(reader, writer):
        writer.write(f"{writer.get_extra_info('vpc')}/{writer.get_extra_info('subnet')}".encode())

    world = World(FunctionService(handle, tcp_ports=(80,)))
    await world.host.update(view(A, B))
    transports = [world.stacks[n].connect(80) for n in (1, 2)]
    await settle()
    assert [bytes(t.sent) for t in transports] == [b"a/a-net", b"b/b-net"]
    await world.host.close()


async def test_protocol_factories_and_tls_contexts_reach_the_stack():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    class Servers(VirtualService):
        offset = 3

        def listeners(self):
            return (
                Listener(Protocol.TCP, 80, protocol_factory=asyncio.Protocol),
                Listener(Protocol.TCP, 443, protocol_factory=asyncio.Protocol, ssl=context),
                Listener(Protocol.TCP, 8443, Echo().handle_tcp, ssl=context),
            )

    world = World(Servers())
    await world.host.update(view(A))
    assert world.errors() == []
    contexts = {port: options.get("ssl") for (_, port), options in world.stacks[1].server_options.items()}
    assert contexts == {80: None, 443: context, 8443: context}
    await world.host.close()


async def test_a_failed_binding_is_reported_and_tried_again(caplog):
    world = World(Echo(), DnsService(upstreams=()))

    # Each service has a TCP and a UDP port. In A, the two TCP ports fail.
    world.stacks[1].fail = {"create_server"}
    await world.host.update(view(A, B))
    assert [vni for vni, _ in world.bound()] == [100, 100, 200, 200, 200, 200]
    assert len(world.errors()) == 2
    assert "address in use" in world.errors()[0]
    assert "tried again" in caplog.text

    world.stacks[1].fail = set()
    await world.host.update(view(A, B))
    assert (len(world.bound()), world.errors()) == (8, [])
    await world.host.close()


async def test_a_service_that_does_not_start_is_tried_again(caplog):
    class FailsOnce(Echo):
        tries = 0

        async def start(self):
            self.tries += 1
            if self.tries < 2:
                raise RuntimeError("not yet")

    world = World(FailsOnce(), DnsService(upstreams=()))
    await world.host.update(view(A))
    assert {addr for _, addr in world.bound()} == {"10.80.0.2:53/tcp", "10.80.0.2:53/udp"}
    assert set(world.errors()) == {"start failsonce: not yet"}

    # Now both services have their two ports.
    await world.host.update(view(A))
    assert (len(world.bound()), world.errors()) == (4, [])
    await world.host.close()


async def test_a_start_that_raises_an_error_without_a_text_is_reported_with_its_type():
    class TimesOut(Echo):
        async def start(self):
            raise TimeoutError

    world = World(TimesOut())
    await world.host.update(view(A))
    assert set(world.errors()) == {"start timesout: TimeoutError()"}
    await world.host.close()


class CoarseLoop(asyncio.SelectorEventLoop):
    """Its clock moves only when the test says so. Like uvloop's, it may show exactly a timer's deadline."""

    now = 0.0

    def time(self):
        return self.now


def test_a_start_is_tried_again_without_a_change_whatever_the_clock_shows():
    class Late(Echo):
        async def start(self):
            self.log.append(asyncio.get_running_loop().time())
            if len(self.log) < 4:
                raise RuntimeError("not yet")

    async def main():
        late = Late()
        world = World(late)
        reported = []
        world.host.on_settled = lambda: reported.append(len(world.host.failed))
        await world.host.update(view(A))

        # Ten seconds pass. After each, the tasks get enough loop iterations to finish.
        for _ in range(10):
            asyncio.get_running_loop().now += 1
            for _ in range(20):
                await asyncio.sleep(0)

        assert late.log == [0, 1, 3, 7], "the backoff doubles from one second"
        assert len(world.bound()) == 2
        assert reported == [1, 1, 0], "a worker tells the daemon that the failure has ended"
        await world.host.close()

    with asyncio.Runner(loop_factory=CoarseLoop) as runner:
        runner.run(main())


async def test_a_service_that_is_not_ready_has_a_row_also_without_a_subnet():
    class Loading(Echo):
        async def start(self):
            get_readiness().set_not_ready("loading")

    def not_ready():
        return {
            (row["service"], row["subnet"]) for row in world.host.rows() if row.get("notReady") == "loading"
        }

    world = World(Loading(), DnsService(upstreams=()))
    await world.host.update(view())
    assert not_ready() == {("loading", "")}
    assert world.errors() == []

    await world.host.update(view(A))
    assert not_ready() == {("loading", "a-net")}
    assert world.errors() == []
    await world.host.close()


async def test_what_a_failed_start_has_said_ends_with_the_next_attempt():
    class Late(Echo):
        async def start(self):
            self.log.append(get_readiness())
            if len(self.log) == 1:
                raise RuntimeError("not yet")
            self.log[0].set_not_ready("a task of the first attempt")

    world = World(Late())
    for _ in range(2):
        await world.host.update(view(A))
    assert (world.errors(), world.host.not_ready("a-net")) == ([], {})
    await world.host.close()


async def test_start_and_stop_are_called_once():
    echo = Echo()
    world = World(echo)
    for _ in range(3):
        await world.host.update(view(A))
    await world.host.close()
    await world.host.update(view(A))
    assert (echo.log, world.bound()) == (["start", "stop"], [])


async def test_an_address_that_a_pod_has_or_that_does_not_exist_is_reported():
    pod = Pod("default", "web", "a", "a-net", IPv4Address("10.80.0.3"), Mac(b"\x02" * 6))
    world = World(Echo())
    tiny = replace(B, cidr=IPv4Network("10.80.0.0/30"))
    await world.host.update(view(A, tiny, pods={("default", "web"): pod}))
    assert world.bound() == []
    assert set(world.errors()) == {
        "10.80.0.3 is taken by pod default/web",
        "subnet b-net (10.80.0.0/30) has no address for this service",
    }
    await world.host.close()


async def test_concurrent_updates_run_one_after_the_other():
    world = World(Echo())
    world.stacks[1].pause = asyncio.Event()
    updates = [asyncio.create_task(world.host.update(v)) for v in (view(A, B), view(A), view())]
    await settle()
    assert world.host.view.subnets == {}, "services see the newest view at once"
    world.stacks[1].pause.set()
    await asyncio.gather(*updates)
    assert world.bound() == []
    await world.host.close()


class Curious(Echo):
    def questions(self):
        async def size(unit):
            return f"3 {unit}"

        return {"size": size}


@pytest.mark.parametrize(
    ("question", "problem"),
    [
        ({"name": "none", "what": "size"}, r"no service 'none' runs here \(services: curious, echo\)"),
        ({"name": "echo", "what": "size"}, r"echo has no answer to 'size' \(questions: none\)"),
        ({"name": "curious", "what": "size"}, "curious, size: missing a required argument: 'unit'"),
        ({"name": "curious", "what": "size", "unit": "m", "x": ""}, "got an unexpected keyword argument 'x'"),
    ],
)
async def test_services_answer_questions(question, problem):
    world = World(Echo(), Curious())
    await world.host.update(view(A))
    assert await world.host.ask("curious", "size", unit="m") == "3 m"
    with pytest.raises(QuestionError, match=problem):
        await world.host.ask(**question)
    await world.host.close()


async def test_services_choose_their_subnets():
    class OnlyB(Echo):
        def applies_to(self, subnet, vpc):
            return vpc.name == "b"

    world = World(OnlyB())
    await world.host.update(view(A, B))
    assert {vni for vni, _ in world.bound()} == {200}
    await world.host.close()


async def test_a_service_and_one_derived_from_it_can_run_together():
    class Derived(Echo):
        offset = 6

    world = World(Echo(), Derived())
    await world.host.update(view(A))
    assert {(row.service, row.error) for row in world.host.status()} == {("echo", ""), ("derived", "")}
    assert Counter(str(bound.addr.ip) for bound in world.maps.services) == {"10.80.0.3": 2, "10.80.0.6": 2}
    await world.host.close()


class SameName(Echo):
    name = "echo"


class SameId(Echo):
    service_id = ServiceId.DNS


class ReservedId(Echo):
    service_id = 999


class NoPorts(VirtualService):
    pass


@pytest.mark.parametrize(
    ("services", "message"),
    [
        ([Echo(), SameName()], "two services have the name 'echo'"),
        ([DnsService(), SameId()], "'dns' and 'sameid' share the id 1"),
        ([ReservedId()], "has the id 999, allowed 1000 and up"),
        ([NoPorts()], "'noports' has no ports"),
    ],
)
async def test_invalid_services_are_rejected(services, message):
    with pytest.raises(ServiceError, match=message):
        World(*services)


async def test_a_host_binds_only_in_the_vpcs_that_it_serves():
    world = World()
    host = ServiceHost(world.registry, [Echo()], serves_vpc=lambda vpc_id: vpc_id == 2)
    await host.update(view(A, B))
    assert {subnet_id for subnet_id, _ in world.bound()} == {B.vni}
    await host.close()


async def test_a_new_subnet_with_the_name_and_id_of_a_deleted_one_inherits_no_binding():
    world = World(Echo())
    await world.host.update(view(replace(A, uid="first")))
    earlier = world.registry.bindings()
    await world.host.update(view(replace(A, uid="second")))
    assert [binding.active for binding in earlier] == [False, False]
    assert len(world.bound()) == 2
    await world.host.close()
