"""All four forms of a service, through drawn failures, hangs, deletions and new versions.

Each start opens a connection to a database, tells it who it is, and starts a task. So the database sees what
has leaked. A new version runs on a new node, and the daemon's own rule decides whether it may take over.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from contextlib import closing, suppress
from dataclasses import replace
from types import FunctionType, ModuleType

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from juneau.netstack.types import format_ip
from juneau.node.workers.service_starts import ServedPort, ServiceStarts
from juneau.services import VirtualService, VpcService, load_service, shared
from juneau.sockets.scope import current
from juneau.testing.services import ServiceNetwork
from juneau.worker.host import resource_cleanup

pytestmark = pytest.mark.slow

ALL = "all"
"""In place of a VPC: the start for the whole worker."""
START_TIMEOUT_S = 3
SETTLE_S = 42  # the longest backoff of 30 s, a start that hangs, and the time to end it
vpcs = st.sampled_from(["blue", "green"])
faults = st.sampled_from(["raises", "hangs"])


class Code:
    """What the four forms have in common."""

    def __init__(self):
        self.faults = {}
        self.starts = 0
        self.tasks = Counter()

    async def open(self):
        """Return the name of this run, and a function that ends it. A failure tidies up nothing."""
        router = current.get().router
        vpc = router.vpc.name if router else ALL
        self.starts += 1
        run = f"{vpc} {self.starts}"

        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, "db", 5432)
        transport.write(f"{vpc}\n".encode())
        task = asyncio.create_task(self.keep(vpc))

        if self.faults.get(vpc) == "raises":
            raise LookupError("no such table")
        if self.faults.get(vpc) == "hangs":
            await asyncio.Event().wait()

        def close():
            task.cancel()
            transport.close()

        return run, close

    async def keep(self, vpc):
        self.tasks[vpc] += 1
        try:
            await asyncio.sleep(10**6)
        finally:
            self.tasks[vpc] -= 1


async def answer(run, reader, writer):
    with closing(writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(run.encode())


def as_virtual_service(code):
    class Shop(VirtualService):
        async def start(self):
            _, self.close = await code.open()

        async def serve(self, vpc):
            await main_of(code)()

        async def stop(self):
            self.close()

    return Shop


def as_vpc_service(code):
    class Shop(VpcService):
        tcp_ports = (8000,)

        @shared
        async def pool(self):
            _, close = await code.open()
            yield
            close()

        async def start(self):
            self.run, self.close = await code.open()

        async def handle_tcp(self, reader, writer):
            await answer(self.run, reader, writer)

        async def stop(self):
            self.close()

    return Shop


def as_application(code):
    async def app(scope, receive, send):
        if scope["type"] == "http":
            body = scope["state"]["run"].encode()
            headers = [(b"content-length", b"%d" % len(body))]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            await send({"type": "http.response.body", "body": body})
            return

        await receive()
        try:
            scope["state"]["run"], close = await code.open()
        except LookupError:
            await send({"type": "lifespan.startup.failed"})
            return
        await send({"type": "lifespan.startup.complete"})

        await receive()
        close()
        await send({"type": "lifespan.shutdown.complete"})

    def create_app():
        async def own_app(scope, receive, send):
            await app(scope, receive, send)

        return own_app

    return lambda: load_service(create_app, name="shop")


def main_of(code):
    async def main():
        run, close = await code.open()
        try:
            server = await asyncio.start_server(lambda *streams: answer(run, *streams), port=8000)
            await server.serve_forever()
        finally:
            close()

    return main


def as_main(code):
    return lambda: load_service(main_of(code), name="shop")


async def ask():
    """Return the name of the run that answers, or None."""
    with suppress(ConnectionRefusedError, TimeoutError):
        async with asyncio.timeout(1):
            reader, writer = await asyncio.open_connection("shop", 8000)
        with closing(writer):
            writer.write(b"GET / HTTP/1.0\r\n\r\n")
            return (await reader.read()).decode().rpartition("\n")[2]
    return None


class LifeCycles(RuleBasedStateMachine):
    net = None

    @initialize(form=st.sampled_from([as_virtual_service, as_vpc_service, as_application, as_main]))
    def start(self, form):
        self.form = form
        self.code = Code()
        self.connections = defaultdict(Counter)
        """By the address of the node, and by VPC."""
        self.pods = {}
        self.runs = {}
        """What answers in each VPC. It must stay until something happens to that VPC."""
        self.has_shared_start = form in (as_virtual_service, as_vpc_service)

        # The first start of a VirtualService does not find the database yet.
        self.net = ServiceNetwork(form(self.code), may_raise=(LookupError, OSError))
        self.net.host("db", boot=self.database)
        self.node = self.net.node
        self.is_shared_open = False

    def teardown(self):
        if self.net is not None:
            self.net.close()

    async def database(self):
        async def session(reader, writer):
            with closing(writer), suppress(ConnectionError):
                vpc = (await reader.readline()).decode().strip()
                of_node = self.connections[writer.get_extra_info("peername")[0]]
                of_node[vpc] += 1
                try:
                    await reader.read()
                finally:
                    of_node[vpc] -= 1

        await (await asyncio.start_server(session, port=5432)).serve_forever()

    @rule(where=vpcs | st.just(ALL), fault=faults | st.none())
    def change_the_fault(self, where, fault):
        self.code.faults[where] = fault

    @rule(vpc=vpcs, how=st.sampled_from(["new vpc", "new pod", "enabled again"]), fault=faults | st.none())
    def start_again(self, vpc, how, fault):
        self.code.faults[vpc] = fault
        if vpc in self.pods and how == "enabled again":
            enabled = self.net.view.vpcs[vpc]
            self.net.put(replace(enabled, settings={"shop": {"enabled": False}}))
            self.on_left(vpc)
            self.net.put(enabled)
            return

        if vpc in self.pods and how == "new pod":
            self.net.delete_pod(self.pods[vpc])
            self.on_left(vpc)
        else:
            self.delete(vpc)
        self.pods[vpc] = self.net.pod(vpc, node=self.node)

    @rule(vpc=vpcs)
    def delete(self, vpc):
        if self.pods.pop(vpc, None):
            self.net.delete_vpc(vpc)
            self.on_left(vpc)

    def on_left(self, vpc):
        self.runs.pop(vpc, None)
        if self.form is as_vpc_service and not self.pods.keys() - {vpc}:
            self.is_shared_open = False

    @precondition(lambda self: self.pods)
    @rule()
    def try_a_new_version(self):
        """It meets the current faults, which the old one may have started without."""
        new = self.net.add_node(f"node{len(self.net.nodes)}")
        self.net.run(asyncio.sleep(10))

        starts = ServiceStarts()
        for start in new._services.report.not_running():
            starts.update(*start)
        old_ports = [
            ServedPort(spec.service_id, spec.tenant.vpc_id, spec.addr.proto, spec.addr.port)
            for spec in self.node._registry.bound()[1]
        ]
        is_held_back = bool(starts.needed_for(old_ports))
        shared_fails = self.has_shared_start and self.code.faults.get(ALL)
        assert is_held_back == any(shared_fails or self.code.faults.get(vpc) for vpc in self.runs)

        if is_held_back:
            self.end_worker(new)
            return
        self.end_worker(self.node)
        self.node, self.runs, self.is_shared_open = new, {}, False
        self.pods = {vpc: self.net.pod(vpc, node=new) for vpc in self.pods}

    def end_worker(self, node):
        self.net.complete(node._services.close(), on=node)
        node.crash()

    @invariant()
    def each_vpc_is_served_unless_its_own_start_fails(self):
        self.net.run(asyncio.sleep(SETTLE_S))
        needs_shared = self.form is as_virtual_service or (self.form is as_vpc_service and bool(self.pods))
        self.is_shared_open |= needs_shared and not self.code.faults.get(ALL)

        for vpc, pod in self.pods.items():
            run = self.net.run(ask(), on=pod)
            if vpc in self.runs:
                assert run == self.runs[vpc]
            elif self.code.faults.get(vpc) or (needs_shared and not self.is_shared_open):
                assert run is None
            else:
                assert run.split()[0] == vpc
                self.runs[vpc] = run

        # Exactly one for what runs, at most one for an attempt in progress, and none for what is gone.
        running = Counter([*self.runs, *[ALL] * self.is_shared_open])
        wanted = Counter([*self.pods, *[ALL] * needs_shared])
        assert running <= self.connections[format_ip(self.node.ips[0])] <= wanted
        assert running <= self.code.tasks <= wanted


@pytest.fixture(autouse=True)
def _quick_failures(monkeypatch):
    monkeypatch.setenv("JUNEAU_START_TIMEOUT_S", str(START_TIMEOUT_S))
    # These services have no globals, and pytest's own would take most of the time. See test_failed_starts.py.
    monkeypatch.setattr(resource_cleanup, "_modules", list)
    monkeypatch.setattr(
        resource_cleanup,
        "_NO_USERS",
        (*resource_cleanup._NO_USERS, ModuleType, FunctionType, type, logging.Logger),
    )
    monkeypatch.setattr(logging.getLogger("juneau"), "propagate", False)
    monkeypatch.setattr(logging, "lastResort", logging.NullHandler())


TestLifeCycles = LifeCycles.TestCase
TestLifeCycles.settings = settings(
    max_examples=settings().max_examples // 4, stateful_step_count=10, deadline=None
)
