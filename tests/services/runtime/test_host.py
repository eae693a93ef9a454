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
from juneau.model.ids import Mac, Protocol, ServiceId, TenantId, Vip
from juneau.services import Listener, Registry, ServiceError, VirtualService, get_readiness, readiness
from juneau.services.built_in.dns.service import DnsService
from juneau.services.framework import FunctionService, QuestionError
from juneau.testing.services.node import new_worker
from juneau.worker.host.desired_bindings import ListenerId, StartBinding, StopBinding, reconcile
from juneau.worker.host.service_manager import ServiceManager
from tests.services.service_fakes import MAC, FakeMaps, FakeStack, spec, subnet, view
from tests.timing.waiting import settle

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
    """A ServiceManager with fake BPF maps, and a fake TCP/IP stack for each VPC id."""

    def __init__(self, *services):
        self.maps = FakeMaps()
        self.stacks = {n: FakeStack() for n in (1, 2, 3)}
        self.registry = Registry(self.maps, self.stacks.__getitem__)
        self.host = ServiceManager(self.registry, services)

    def bound(self):
        """Return the Subnet id and the address of each port in the BPF maps, sorted."""
        return sorted((s.tenant.subnet_id, str(s.addr)) for s in self.maps.services)

    def errors(self):
        return [row.error for row in self.host.report.status() if row.error]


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
    """Applying the steps that `reconcile` returns turns any running bindings into the desired ones."""
    bindings = dict(running)
    plan = reconcile(desired, running)
    for step in plan:
        if isinstance(step, StopBinding):
            del bindings[step.name]
        else:
            assert step.name not in bindings, "a running binding is stopped before it starts again"
            bindings[step.name] = step.spec
    assert bindings == desired
    assert reconcile(desired, bindings) == []
    assert len(plan) <= len(desired) + len(running)
    assert plan == sorted(plan, key=lambda step: isinstance(step, StartBinding)), "stops come first"


# ServiceManager


async def test_every_service_is_bound_in_every_subnet():
    world = World(Echo(), DnsService(upstreams=()))
    await world.host.update(view(A, B))

    # Subnets A and B have the ids 100 and 200, and the same CIDR. DNS is at .2, and Echo at .3.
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

    # The DNS address has another MAC in each Subnet, derived from VPC, Subnet and its offset of 2.
    assert {(v.tenant, v.mac) for v in world.maps.vips if str(v.ip) == "10.80.0.2"} == {
        (TenantId(1, 100), addressing.service_mac("a", "a-net", 2)),
        (TenantId(2, 200), addressing.service_mac("b", "b-net", 2)),
    }
    # A status row has service, VPC, Subnet, address and error.
    assert world.host.report.status()[0] == ("dns", "a", "a-net", "10.80.0.2:53/tcp", "")

    await world.host.close()
    await world.host.close()  # a second call does nothing
    assert world.bound() == []


async def test_a_change_of_one_subnet_does_not_affect_the_others():
    """A connection in Subnet A (id 100) stays open while Subnet B (id 200) is deleted."""
    world = World(Echo())
    await world.host.update(view(A, B))
    stack_of_a = world.stacks[1]  # by VPC id
    transport = stack_of_a.connect(7)  # Echo's port

    # An update that changes nothing must not end the connection either.
    await world.host.update(view(A, B))

    # B is deleted. The only new writes to the BPF maps remove its TCP port, its UDP port and its address.
    earlier_steps = list(world.maps.steps)
    await world.host.update(view(A))
    assert world.bound() == [(100, "10.80.0.3:7/tcp"), (100, "10.80.0.3:7/udp")]
    assert world.maps.steps[len(earlier_steps) :] == ["unbind_service", "unbind_service", "remove_vip"]
    assert transport.state == "open"

    # B is created again with another id (VNI), and is bound beside A.
    await world.host.update(view(A, replace(B, vni=201)))
    assert {vni for vni, _ in world.bound()} == {100, 201}
    await world.host.close()


async def test_handlers_get_the_names_of_vpc_and_subnet():
    async def handle(reader, writer):
        writer.write(f"{writer.get_extra_info('vpc')}/{writer.get_extra_info('subnet')}".encode())

    world = World(FunctionService(handle, tcp_ports=(80,)))
    await world.host.update(view(A, B))
    # Connect once in each VPC: "a" has the id 1, and "b" the id 2.
    transports = [world.stacks[n].connect(80) for n in (1, 2)]
    await settle()  # lets the handlers run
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

    # The fake stack of A's VPC (id 1) has recorded the options of each `create_server` call.
    contexts = {port: options.get("ssl") for (_, port), options in world.stacks[1].server_options.items()}
    assert contexts == {80: None, 443: context, 8443: context}
    await world.host.close()


async def test_a_failed_binding_is_reported_and_tried_again(caplog):
    world = World(Echo(), DnsService(upstreams=()))

    # Both services have a TCP and a UDP port. The stack of Subnet A's VPC refuses TCP servers, so A (id 100)
    # gets only the two UDP ports, while B (id 200) gets all four.
    world.stacks[1].fail = {"create_server"}
    await world.host.update(view(A, B))
    assert [vni for vni, _ in world.bound()] == [100, 100, 200, 200, 200, 200]
    assert len(world.errors()) == 2
    assert "address in use" in world.errors()[0]
    assert "tried again" in caplog.text

    # Once the stack works again, the next update binds the missing two.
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

    # The first start fails, so only DNS is bound.
    world = World(FailsOnce(), DnsService(upstreams=()))
    await world.host.update(view(A))
    assert {addr for _, addr in world.bound()} == {"10.80.0.2:53/tcp", "10.80.0.2:53/udp"}
    assert set(world.errors()) == {"start failsonce: not yet"}

    # The next update starts the service again. Now both services have their two ports.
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
    """A timer retries a failed start without any `update`, even if the clock shows exactly its deadline."""

    class Late(Echo):
        async def start(self):
            self.log.append(asyncio.get_running_loop().time())
            if len(self.log) < 4:
                raise RuntimeError("not yet")

    async def main():
        late = Late()
        world = World(late)
        failed_counts = []
        # After each retry the host calls `on_settled`, from which a worker reports to the daemon. Record how
        # many services count as failed at each call.
        world.host.on_settled = lambda: failed_counts.append(len(world.host.report.failed))
        await world.host.update(view(A))

        # Ten seconds pass. After each, the tasks get enough loop iterations to finish.
        for _ in range(10):
            asyncio.get_running_loop().now += 1
            for _ in range(20):
                await asyncio.sleep(0)

        assert late.log == [0, 1, 3, 7], "the backoff doubles from one second"
        assert len(world.bound()) == 2  # its TCP and its UDP port
        assert failed_counts == [1, 1, 0], "two retries fail, and the third succeeds"
        await world.host.close()

    with asyncio.Runner(loop_factory=CoarseLoop) as runner:
        runner.run(main())


async def test_a_service_that_is_not_ready_has_a_row_also_without_a_subnet():
    """The status table (`rows`) shows that a service is not ready, even before the cluster has a Subnet."""

    class Loading(Echo):  # the service is named after its class: "loading"
        async def start(self):
            get_readiness().set_not_ready("cache is cold")

    def unready_services_and_subnets():
        return {
            (row["service"], row["subnet"])
            for row in world.host.report.rows()
            if row.get("notReady") == "cache is cold"
        }

    # In an empty cluster, the row names no Subnet. DNS is ready, and being not ready is no error.
    world = World(Loading(), DnsService(upstreams=()))
    await world.host.update(view())
    assert unready_services_and_subnets() == {("loading", "")}
    assert world.errors() == []

    # Once Subnet A exists, its rows replace that one.
    await world.host.update(view(A))
    assert unready_services_and_subnets() == {("loading", "a-net")}
    assert world.errors() == []
    await world.host.close()


async def test_what_a_failed_start_has_said_ends_with_the_next_attempt():
    """If a leftover task of a failed start reports "not ready", the restarted service still is ready."""

    class Late(Echo):
        async def start(self):
            self.log.append(get_readiness())
            if len(self.log) == 1:
                raise RuntimeError("not yet")
            # This is the second attempt. It reports through the readiness object of the first.
            self.log[0].set_not_ready("a task of the first attempt")

    world = World(Late())
    for _ in range(2):  # the first update fails to start the service, and the second succeeds
        await world.host.update(view(A))
    assert (world.errors(), world.host.report.not_ready("a-net")) == ([], {})
    await world.host.close()


async def test_start_and_stop_are_called_once():
    """Repeated updates do not start a service again, and neither does an update after `close`."""
    echo = Echo()
    world = World(echo)
    for _ in range(3):
        await world.host.update(view(A))
    await world.host.close()
    await world.host.update(view(A))
    assert (echo.log, world.bound()) == (["start", "stop"], [])


async def test_an_address_that_a_pod_has_or_that_does_not_exist_is_reported():
    """Echo needs the address .3. In Subnet A a Pod has it, and in a /30 it is the broadcast address."""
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

    # Make binding in Subnet A block. Then begin three updates, the last of which deletes all Subnets.
    world.stacks[1].pause = asyncio.Event()
    updates = [asyncio.create_task(world.host.update(v)) for v in (view(A, B), view(A), view())]
    await settle()
    assert world.host.view.subnets == {}, "services see the newest view at once"

    # When all have finished, the last update has won.
    world.stacks[1].pause.set()
    await asyncio.gather(*updates)
    assert world.bound() == []
    await world.host.close()


class Curious(Echo):
    def _juneau_questions(self):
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
    assert await world.host.report.ask("curious", "size", unit="m") == "3 m"
    with pytest.raises(QuestionError, match=problem):
        await world.host.report.ask(**question)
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
    assert {(row.service, row.error) for row in world.host.report.status()} == {("echo", ""), ("derived", "")}
    # Each has a TCP and a UDP port at its own offset in the Subnet: Echo at 3, and Derived at 6.
    assert Counter(str(bound.addr.ip) for bound in world.maps.services) == {"10.80.0.3": 2, "10.80.0.6": 2}
    await world.host.close()


class SameName(Echo):
    name = "echo"


class SameId(Echo):
    _juneau_built_in_id = ServiceId.DNS


class NoPorts(VirtualService):
    pass


@pytest.mark.parametrize(
    ("services", "message"),
    [
        ([Echo(), SameName()], "two services have the name 'echo'"),
        ([DnsService(), SameId()], "'dns' and 'sameid' share the id 1"),
        ([NoPorts()], "'noports' has no ports"),
    ],
)
async def test_invalid_services_are_rejected(services, message):
    with pytest.raises(ServiceError, match=message):
        World(*services)


async def test_a_host_binds_only_in_the_vpcs_that_it_serves():
    world = World()
    host = ServiceManager(world.registry, [Echo()], serves_vpc=lambda vpc_id: vpc_id == 2)
    await host.update(view(A, B))
    assert {subnet_id for subnet_id, _ in world.bound()} == {B.vni}
    await host.close()


async def test_a_new_subnet_with_the_name_and_id_of_a_deleted_one_inherits_no_binding():
    world = World(Echo())
    await world.host.update(view(replace(A, uid="first")))
    earlier = world.registry.bindings()

    # Only the UID shows that the Subnet was replaced. Echo's two bindings (TCP and UDP) are made anew.
    await world.host.update(view(replace(A, uid="second")))
    assert [binding.active for binding in earlier] == [False, False]
    assert len(world.bound()) == 2
    await world.host.close()


# One service's error does not affect another


class OwnError(Exception):
    """A class that no `except` clause of juneau can name."""


async def test_an_error_in_view_changed_is_logged_and_the_next_service_is_told(caplog):
    class Failing(Echo):
        offset = 4

        def view_changed(self, vpcs):
            raise OwnError

    class Told(Echo):
        def view_changed(self, vpcs):
            self.log.append("view")

    world = World(Failing(), told := Told())
    await world.host.update(view(A))
    await world.host.update(view(A, B))
    assert told.log == ["start", "view"]
    assert "service failing: view_changed failed" in caplog.text
    await world.host.close()


async def test_a_listener_with_an_unknown_option_fails_alone():
    class Odd(Echo):
        def listeners(self):
            return [Listener(Protocol.TCP, 7, protocol_factory=asyncio.Protocol, options={"name": "twice"})]

    world = World(Odd(), DnsService(upstreams=()))
    await world.host.update(view(A))
    [error] = world.errors()
    assert "multiple values for keyword argument 'name'" in error
    assert world.bound() == [(100, "10.80.0.2:53/tcp"), (100, "10.80.0.2:53/udp")]
    await world.host.close()


async def test_an_address_that_cannot_be_held_is_reported_at_each_port():
    class Serving(Echo):
        async def serve(self, vpc):
            await asyncio.Event().wait()

    world = World(Serving())
    world.registry._vips.hold(Vip(TenantId(1, 100), IPv4Address("10.80.0.3"), MAC))
    await world.host.update(view(A))
    assert [f"has the MAC {MAC} already" in error for error in world.errors()] == [True, True]
    await world.host.close()


async def test_a_handler_that_outlasts_the_grace_period_is_reset(monkeypatch):
    monkeypatch.setattr(asyncio, "timeout", lambda _: asyncio.timeout_at(0))
    world = World(Echo())
    await world.host.update(view(A))
    connection = world.stacks[1].connect(7)
    await settle()
    await world.host.close(has_grace=True)
    assert (connection.state, world.bound()) == ("reset", [])


async def test_the_reasons_of_process_package_start_and_vpc_are_all_reported(monkeypatch):
    class Loading(Echo):
        async def start(self):
            get_readiness().set_not_ready("of start")

        async def serve(self, vpc):
            get_readiness().set_not_ready(f"of {vpc.name}")
            await asyncio.Event().wait()

    monkeypatch.setattr(readiness.OF_PROCESS, "reason", "of the process")
    with new_worker():
        get_readiness().set_not_ready("of the package")
        world = World(Loading())
    await world.host.update(view(A, B))
    await settle()
    assert world.host.report.not_ready("a-net") == {
        "loading": "of the process; of the package; of start; of a"
    }
    await world.host.close()


async def test_a_service_without_a_binding_stops_in_a_deleted_subnet():
    class Portless(VirtualService):
        offset = 3

        async def serve(self, vpc):
            try:
                await asyncio.Event().wait()
            finally:
                stopped.set()

    stopped = asyncio.Event()
    world = World(Portless())
    await world.host.update(view(A))
    await settle()
    await world.host.update(view())
    await settle(100)
    assert stopped.is_set()
    assert world.stacks[1].addresses == set()
    await world.host.close()
