"""The faults of a `NetworkMachine` between its server and an upstream server, and what they excuse."""

import asyncio
import contextlib
import gc
import socket
import time

import pytest

from juneau.testing.fuzz import FuzzError, NetworkMachine, rule
from tests.testing.fuzz.models import example_of, smallest_failure

pytestmark = pytest.mark.slow
ANSWER = b"0123456789"


async def origin():
    """Answer each line with `ANSWER` in two packets, and close after the line "last". Echo datagrams."""

    async def handle(reader, writer):
        with contextlib.closing(writer):
            async for line in reader:
                writer.write(ANSWER[:5])
                await asyncio.sleep(0.01)
                writer.write(ANSWER[5:])
                if line == b"last\n":
                    await asyncio.sleep(0.001)  # the FIN gets a packet of its own
                    return

    await asyncio.start_server(handle, port=80)
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.bind(("", 53))
        while True:
            await loop.sock_sendto(sock, *await loop.sock_recvfrom(sock, 99))


async def download(request=b"last\n"):
    """Return what each read from the origin gets, with "reset" for a reset."""
    reader, writer = await asyncio.open_connection("origin", 80)
    reads = []
    with contextlib.closing(writer):
        writer.write(request)
        try:
            while part := await reader.read(99):
                reads.append(part)
        except ConnectionResetError:
            reads.append("reset")
    return reads


async def handle(reader, writer):
    with contextlib.closing(writer):
        async for _ in reader:
            reads = await download()
            if "reset" in reads:
                return
            writer.write(b"".join(reads))


async def serve():
    await asyncio.start_server(handle, port=7)


class Machine(NetworkMachine):
    server = serve

    def setup_network(self, network):
        network.host("origin", boot=origin)

    @rule()
    def do(self, step=lambda: None):
        return step()

    def on_server(self, call):
        """Run a rule that awaits `call()` on the server's host. Return its result and its virtual seconds."""

        async def step():
            began = time.monotonic()
            result = await self._example.bed.host.run(call())
            self.is_excused = self.excuse_error_answer()
            return result, time.monotonic() - began

        return self.do(step)


@pytest.fixture(params=[{}, {"server": handle, "tcp": 7}], ids=["function", "service"])
def machine(request):
    with example_of(type("Upstream", (Machine,), request.param)) as machine:
        yield machine


@pytest.mark.parametrize(
    ("fault", "reads", "least_s", "most_s", "is_excused"),
    [
        ("split_segments(3, upstream=True)", [b"012", b"34", b"567", b"89"], 0, 0.02, False),
        ("split_segments(3)", [b"01234", b"56789"], 0, 0.02, False),
        ("delay_packets(100, upstream=True)", [b"01234", b"56789"], 0.41, 0.42, False),  # two round trips
        ("lose_packets('request', upstream=True)", [b"01234", b"56789"], 1, 1.1, False),  # a second SYN
        ("lose_packets('reply', upstream=True)", [b"01234", b"56789"], 1, 1.1, False),
        ("begin_outage('request', upstream=True)", [b"01234", b"56789"], 61, 122, True),
        ("begin_outage('reply')", [b"01234", b"56789"], 0, 0.02, False),
        ("delay_upstream_answer(1, 2)", [b"01234", b"56", b"789"], 0.11, 0.12, False),
        ("reset_upstream_answer(0, 0)", ["reset"], 0, 0.02, True),
        ("reset_upstream_answer(1, 0)", [b"01234", "reset"], 0, 0.02, True),
        ("reset_upstream_answer(0, 7)", [b"01", "reset"], 0, 0.02, True),
        ("reset_upstream_answer(0, -1)", [b"0123", "reset"], 0, 0.02, True),
        ("reset_upstream_answer(2, 0)", [b"01234", b"56789", "reset"], 0, 0.02, True),
        ("reset_upstream_answer(3, 0)", [b"01234", b"56789"], 0, 0.02, False),
        ("end_upstream_answer(0, 0)", [], 0, 0.02, True),
        ("end_upstream_answer(1, 2)", [b"01234", b"56"], 0, 0.02, True),
        ("end_upstream_answer(2, 0)", [b"01234", b"56789"], 0, 0.02, False),
    ],
)
def test_a_fault_hits_the_next_rule_only(machine, fault, reads, least_s, most_s, is_excused):
    exec(f"machine.{fault}")
    got, seconds = machine.on_server(download)
    assert (got, machine.is_excused) == (reads, is_excused)
    assert least_s <= seconds <= most_s

    got, seconds = machine.on_server(download)
    assert (got, machine.is_excused) == ([b"01234", b"56789"], False)
    assert seconds < 0.02


def test_a_cut_counts_the_packets_of_all_answers_and_ends_one_connection(machine):
    async def download_three():
        return [await download() for _ in range(3)]

    machine.delay_upstream_answer(3, 1)
    machine.reset_upstream_answer(3, 2)  # the rest of a packet keeps its index
    whole = [b"01234", b"56789"]
    assert machine.on_server(download_three)[0] == [whole, [b"0", b"12", "reset"], whole]


@pytest.mark.parametrize("fault", ["reset_upstream_answer", "end_upstream_answer"])
def test_a_cut_leaves_no_connection_and_no_log_at_the_upstream_server(machine, fault, caplog):
    getattr(machine, fault)(0, 3)
    machine.on_server(lambda: download(b"keep alive\n"))
    machine.let_time_pass(1)
    for host in machine.network.hosts.values():
        assert not list(host.aio.stack.tcp.connections())
    assert not caplog.text


def test_a_loss_spares_the_datagrams_to_an_upstream_server(machine):
    async def ask():
        loop = asyncio.get_running_loop()
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            await loop.sock_sendto(sock, b"a", (machine.network.hosts["origin"].ip, 53))
            return await loop.sock_recv(sock, 9)

    machine.lose_packets("request", upstream=True)
    assert machine.on_server(ask)[0] == b"a"


def test_an_upstream_failure_excuses_no_wrong_answer_and_no_failure_in_a_later_rule(machine):
    def ask():
        with socket.create_connection((machine.address, machine.port)) as sock:
            sock.sendall(b"\n")
            answer = sock.recv(99)
        return answer, machine.excuse_failure(AssertionError()), machine.excuse_failure(EOFError())

    machine.reset_upstream_answer(0, 3)
    assert machine.do(ask) == (b"", False, True)
    assert machine.do(ask) == (ANSWER, False, False)


def test_a_connection_that_the_server_ends_after_an_upstream_failure_counts_as_reset(machine):
    with machine.do(lambda: socket.create_connection((machine.address, machine.port))) as sock:
        machine.reset_upstream_answer(0, 3)
        machine.do(lambda: sock.sendall(b"\n") or time.sleep(0.1))
        assert not machine.do(machine.excuse_error_answer)
        assert [machine.do(lambda: machine.excuse_failure(EOFError())) for _ in range(2)] == [True, False]


def test_a_stall_excuses_an_error_answer(machine):
    machine.stall_loop(1, 7)
    machine.on_server(download)
    assert machine.is_excused


@pytest.mark.parametrize(("packet", "start_s"), [(0, 0), (1, 0.01), (9, 1)])
def test_a_later_call_starts_when_the_answer_is_held_up_or_after_a_second(machine, packet, start_s):
    async def first():
        await machine._example.bed.host.run(download())
        await has_started.wait()

    async def second():
        has_started.set()
        return machine.now - began

    has_started = asyncio.Event()
    began = machine.now
    machine.delay_upstream_answer(packet, 2)
    assert machine.do(lambda: machine.together(first(), second()))[1] == pytest.approx(start_s, abs=0.001)


@pytest.mark.filterwarnings("error")
def test_a_call_that_is_cancelled_before_its_start_causes_no_warning(machine):
    machine.delay_upstream_answer(0, 0)
    machine.cancel_rule(1)
    assert machine.do(lambda: machine.together(asyncio.sleep(1), asyncio.sleep(1))) is None
    gc.collect()


def test_a_negative_index_of_a_packet_is_refused(machine):
    with pytest.raises(FuzzError, match=r"reset_upstream_answer: .*packet=-1"):
        machine.reset_upstream_answer(-1, 0)


def test_only_the_faults_that_lose_no_data_are_drawn_by_default():
    def recorder(name):
        return lambda self, upstream=False, **_: drawn.add((name, upstream))

    drawn = set()
    of_both_sides = ["split_segments", "lose_packets", "delay_packets"]
    others = ["begin_outage", "delay_upstream_answer", "reset_upstream_answer", "end_upstream_answer"]
    kind = type("Recording", (Machine,), {name: recorder(name) for name in of_both_sides + others})
    assert smallest_failure(kind, max_examples=20, stateful_step_count=20, derandomize=True) == (None, [])
    expected = {(name, upstream) for name in of_both_sides for upstream in (False, True)}
    assert drawn == {*expected, ("delay_upstream_answer", False)}
