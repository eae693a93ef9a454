"""A drawn pair of programs observes on the stack what it observes on kernel sockets.

It runs on loopback under asyncio's loop and under uvloop, and on the stack. Whatever those two loops agree
on, the stack must give too, except that a stream which ends inside a TLS record is an error. `make fuzz`
draws many more programs.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import ExitStack, closing
from functools import partial
from itertools import combinations

import pytest
import uvloop
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test

from juneau.netstack.aio.connection_data_pump import ConnectionDataPump
from tests.netstack.transport_programs import TASK_STEPS, Buffered, Datagrams, Plain, Streams
from tests.netstack.transport_worlds import CLIENT, SERVER, BareStacks, Hosts, Kernel, Service, Through
from tests.stand_ins.self_signed import certificate

OURS = {
    "stack-asyncio": partial(BareStacks, asyncio.SelectorEventLoop),
    "stack-uvloop": partial(BareStacks, uvloop.Loop),
    "through-asyncio": partial(Through, asyncio.SelectorEventLoop),
    "through-uvloop": partial(Through, uvloop.Loop),
    "hosts": Hosts,
    "service": Service,
}
SIDES = st.sampled_from([CLIENT, SERVER])
ENDINGS = ["write_eof", "close", "abort", "close_with_linger_0"]
TCP_ACTIONS = st.lists(
    st.sampled_from([*["write"] * 5, *["pause", "resume"] * 2, "write_eof", "cancel", *ENDINGS]),
    min_size=1,
    max_size=4,
)
UDP_ACTIONS = st.lists(
    st.sampled_from([*["send"] * 6, "send_fragments", "send_too_much", "close", "abort"]),
    min_size=1,
    max_size=3,
)


def reactions(actions, *callbacks):
    """Draw `Program.reactions` for both sides."""
    one = st.dictionaries(
        st.sampled_from(callbacks), st.tuples(st.integers(0, TASK_STEPS), actions), max_size=2
    )
    return st.tuples(one, one)


def _with_cut_records_as_eof(one, other, ours):
    """Return the logs as if a stream that has ended inside a TLS record were no error, as for both loops."""
    cut = {event[0] for event in ours if "CutRecordError" in event}
    one, other = ([each for each in log if each[0] not in cut or each[1] != "eof"] for log in (one, other))
    ours = [
        tuple(None if part == "CutRecordError" else part for part in event)
        for event in ours
        if event[1:3] != ("read", "CutRecordError")
    ]
    return one, other, ours


class Comparison(RuleBasedStateMachine):
    def __init__(self, ours):
        super().__init__()
        self._makers = partial(Kernel, asyncio.SelectorEventLoop), partial(Kernel, uvloop.Loop), OURS[ours]
        self._is_abort_exact = ours.startswith("through")
        self._open = ExitStack()
        self.worlds = []

    def start(self, client, server, reactions):
        for make in self._makers:
            log = []
            programs = client("client", log), server("server", log)
            for program, own in zip(programs, reactions, strict=True):
                program.reactions = dict(own)
                program.aborts_with_linger_0 = not self._is_abort_exact
            self.worlds.append(self._open.enter_context(closing(make())))
            self.worlds[-1].start(programs, log)
        self._compare(in_order=True)

    def is_flooded(self):
        return any(program.is_flooding for program in self.worlds[0].programs)

    def step(self, side, actions, reactions=({}, {})):
        """The sizes of buffers decide in which pieces a flood arrives, so no task reacts to these."""
        in_order = "flood" not in actions and not self.is_flooded()
        actions = actions[:1] if self.is_flooded() else actions
        for world in self.worlds:
            for program, own in zip(world.programs, reactions, strict=True):
                program.reactions, program.wakes_tasks = dict(own) if in_order else {}, in_order
            world.step(side, partial(world.programs[side].perform, actions))
        self._compare(in_order=in_order)

    def _compare(self, *, in_order):
        one, other, ours = logs = [world.log[:] for world in self.worlds]
        text = "".join(
            f"\n{name}: {log}" for name, log in zip(("asyncio", "uvloop", "ours"), logs, strict=True)
        )
        if not in_order:  # only the abort of a flood can cut a record
            one, other, ours = _with_cut_records_as_eof(one, other, ours)
        if set(one) == set(other):
            assert set(ours) == set(one), text
            assert not in_order or _orders(one) & _orders(other) <= _orders(ours), text
        elif in_order:  # what follows their first difference may be its consequence
            same = next(at for at in range(len(one) + 1) if one[at : at + 1] != other[at : at + 1])
            assert ours[:same] == one[:same], text
        else:
            assert set(one) & set(other) <= set(ours), text
        for world in self.worlds:
            world.log.clear()
        if set(one) != set(other) or all(program.is_lost for program in self.worlds[0].programs):
            self.teardown()

    def teardown(self):
        self.worlds = []
        self._open.close()


def _orders(log):
    return {(first, then) for first, then in combinations(log, 2) if first[0] == then[0]}


class Connections(Comparison):
    KINDS = st.tuples(st.sampled_from([Plain, Buffered, Streams]), st.booleans())
    tls = {}, {}

    @precondition(lambda self: not self.worlds)
    @rule(
        client=KINDS,
        server=KINDS,
        reactions=st.just(({}, {})) | reactions(TCP_ACTIONS, "made", "data", "eof"),
    )
    def connect(self, client, server, reactions):
        sides = zip((client, server), self.tls, strict=True)
        self.start(*(partial(kind, keep_open=keep, tls=tls) for (kind, keep), tls in sides), reactions)

    @precondition(lambda self: self.worlds)
    @rule(side=SIDES, actions=TCP_ACTIONS, reactions=reactions(TCP_ACTIONS, "data", "eof"))
    def act(self, side, actions, reactions):
        self.step(side, actions, reactions)

    @precondition(lambda self: self.worlds)
    @rule(side=SIDES, then=st.sampled_from(ENDINGS), reactions=reactions(TCP_ACTIONS, "data", "eof"))
    def write_and_end(self, side, then, reactions):
        self.step(side, ["write", then], reactions)

    @precondition(lambda self: self.worlds)
    @rule(side=SIDES)
    def pause_or_resume(self, side):
        self.step(side, ["pause" if self.worlds[0].programs[side].is_reading else "resume"])

    @precondition(lambda self: self.worlds and not any(each.flood_end for each in self.worlds[0].programs))
    @rule(side=SIDES, then=st.lists(st.sampled_from(["write", "cancel", *ENDINGS]), max_size=2))
    def flood(self, side, then):
        self.step(side, ["flood", *then])

    def write_small_pieces(self, side, count, size):
        """asyncio's loop alone is the reference here, because uvloop buffers the writes of an iteration."""
        for world in self.worlds:
            for program in world.programs:
                program.wakes_tasks = False  # the pieces in which the data arrives differ
            writer = world.programs[side]
            world.turn(side, partial(writer.write_small_pieces, count, size))
            world.run(side, asyncio.sleep(0.002))  # our `drain` yields by a timer, for which no turn waits
            world.step(side, writer.write)  # a byte whose position the peer logs

        on_asyncio, _, ours = self.worlds
        assert ours.log == on_asyncio.log
        for world in self.worlds:
            world.log.clear()


class Endpoints(Comparison):
    @precondition(lambda self: not self.worlds)
    @rule()
    def bind(self):
        self.start(Datagrams, Datagrams, ({}, {}))

    @precondition(lambda self: self.worlds)
    @rule(side=SIDES, actions=UDP_ACTIONS, reactions=reactions(UDP_ACTIONS, "data"))
    def act(self, side, actions, reactions):
        self.step(side, actions, reactions)


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    cert, key = certificate(tmp_path_factory.mktemp("tls"), "service.test")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(cert, key)
    client = ssl.create_default_context(cafile=str(cert))
    timeouts = {"ssl_handshake_timeout": 3_600, "ssl_shutdown_timeout": 3_600}

    class TlsConnections(Connections):  # as an argument, a context's address would change Hypothesis' seed
        tls = {"ssl": client, "server_hostname": "service.test", **timeouts}, {"ssl": server, **timeouts}

    return {"tcp": Connections, "tls": TlsConnections, "udp": Endpoints}


def run(machine, examples, **options):
    options = settings(
        max_examples=examples, stateful_step_count=12, suppress_health_check=list(HealthCheck), **options
    )
    run_state_machine_as_test(machine, settings=options)


@pytest.mark.slow
@pytest.mark.parametrize("ours", OURS)
@pytest.mark.parametrize("protocol", ["tcp", "tls", "udp"])
def test_programs_observe_what_they_do_on_the_kernel(machines, protocol, ours):
    run(partial(machines[protocol], ours), settings().max_examples // (8 if protocol == "tcp" else 16))


@pytest.mark.parametrize("protocol", ["tcp", "tls", "udp"])
def test_a_few_programs(machines, protocol):
    """For the samples that leave slow tests out, such as that of the compiled stack."""
    run(partial(machines[protocol], "stack-uvloop"), 8 if protocol == "tcp" else 4)


def test_a_resume_within_eof_received_does_not_repeat_it():
    machine = Connections("stack-asyncio")
    try:
        machine.start(*[partial(Plain, keep_open=True, tls={})] * 2, ({}, {}))
        machine.step(CLIENT, ["write_eof"], ({}, {"eof": (0, ["pause", "resume"])}))
        assert machine.worlds, "asyncio and uvloop differ, so nothing was compared"
        machine.step(SERVER, ["pause", "resume"])  # a later one does repeat it
    finally:
        machine.teardown()


@pytest.mark.parametrize("ours", OURS)
def test_eof_after_a_resume_waits_for_the_tasks_that_are_ready(ours):
    machine = Connections(ours)
    try:
        reactions = {"made": (0, ["write", "write_eof"])}, {"data": (0, ["pause"]), "made": (2, ["resume"])}
        machine.connect((Plain, False), (Plain, False), reactions)
    finally:
        machine.teardown()


@pytest.mark.parametrize("ours", OURS)
def test_a_paused_tls_stream_gets_the_reset_of_a_flood_when_it_resumes_at_the_latest(machines, ours):
    machine = machines["tls"](ours)
    try:
        machine.connect((Plain, False), (Streams, False), ({}, {}))
        machine.pause_or_resume(SERVER)
        for world in machine.worlds:
            client, server = world.programs
            client.aborts_with_linger_0, client.wakes_tasks, server.wakes_tasks = True, False, False
            world.turn(CLIENT, client.flood)
            world.step(CLIENT, client.abort)
            world.step(SERVER, server.resume)
            assert ("server", "read", "ConnectionResetError", 1) in world.log
    finally:
        machine.teardown()


@pytest.mark.parametrize("reaction", [(1, ["abort", "write"]), (3, ["resume"])])
def test_programs_that_go_on_after_both_sides_have_closed_tls(machines, reaction):
    machine = machines["tls"]("stack-asyncio")
    try:
        machine.connect((Streams, False), (Plain, False), ({}, {}))
        machine.write_and_end(SERVER, "close", ({"eof": reaction}, {}))
    finally:
        machine.teardown()


@pytest.mark.slow
@pytest.mark.parametrize("ours", OURS)
@settings(max_examples=max(settings().max_examples // 20, 3), suppress_health_check=list(HealthCheck))
@given(
    protocol=st.sampled_from(["tcp", "tls"]),
    kind=st.sampled_from([Plain, Buffered, Streams]),
    side=SIDES,
    of_peer=st.lists(st.sampled_from(["write", "write_eof"]), max_size=2),
    count=st.integers(1_000, 6_000),
    size=st.integers(1, 5),
    then=TCP_ACTIONS,
)
@example(protocol="tcp", kind=Plain, side=SERVER, of_peer=["write_eof"], count=20_000, size=1, then=["close"])
@example(
    protocol="tcp", kind=Streams, side=SERVER, of_peer=["write_eof"], count=5_000, size=4, then=["close"]
)
@example(protocol="tls", kind=Plain, side=CLIENT, of_peer=[], count=1_000, size=4, then=["close"])
def test_thousands_of_small_writes(machines, ours, protocol, kind, side, of_peer, count, size, then):
    """They fit the buffers of Linux, so the comparison does not depend on the size of ours."""
    if protocol == "tls":
        count = min(count, 1_500)  # a record adds 22 bytes

    machine = machines[protocol](ours)
    try:
        machine.start(*(partial(kind, keep_open=True, tls=tls) for tls in machine.tls), ({}, {}))
        machine.step(1 - side, of_peer)
        machine.write_small_pieces(side, count, size)
        machine.step(side, then)
    finally:
        machine.teardown()


@pytest.mark.slow
@pytest.mark.interpreted
def test_the_machine_finds_an_eof_that_comes_with_the_data(monkeypatch):
    read_data = ConnectionDataPump._read_data

    def read_data_and_eof(pump):
        read_data(pump)
        if pump.is_reading() and pump.conn.at_eof:
            pump._read_end()

    monkeypatch.setattr(ConnectionDataPump, "_read_data", read_data_and_eof)
    with pytest.raises(AssertionError, match=r"ours: .*'eof'"):
        run(
            partial(Connections, "stack-asyncio"),
            200,
            phases=["generate"],
            report_multiple_bugs=False,
            database=None,
        )
