"""The pytest plugin, in pytest runs of its own."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from juneau.netstack.wire import pcapng
from juneau.worker.servers.server_shutdown import Shutdowns

pytest_plugins = ["pytester"]

COMMON = """
import asyncio
from hypothesis import given, settings, strategies as st
from juneau.services import VirtualService
from juneau.testing.network import Network
from juneau.testing.services import ServiceNetwork

async def send(size):
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=("server", 9))
    transport.sendto(bytes(size))
    await asyncio.sleep(1)

def send_in(net, size):
    net.host("server")
    net.run(send(size), on=net.host("client"))
"""


@pytest.fixture(scope="module", autouse=True)
def _patched_web_servers():
    """A process's first service adds an import hook that patches web servers. pytester restores
    `sys.meta_path` after each run, so later tests would lack a hook that was added in such a run.
    """
    Shutdowns()


def run(pytester: pytest.Pytester, tests: str, *options: str) -> pytest.RunResult:
    pytester.makeconftest('pytest_plugins = ["juneau.testing.network.plugin"]')
    pytester.makepyfile(COMMON + tests)
    return pytester.runpytest("-p", "no:asyncio", "-p", "no:timeout", *options)


def captures(result: pytest.RunResult) -> list[Path]:
    """Return the files that the report names."""
    return [Path(path) for path in re.findall(r"^(/.*\.pcapng)$", result.stdout.str(), re.MULTILINE)]


def test_an_async_test_that_would_use_the_real_network_fails(pytester: pytest.Pytester):
    result = run(pytester, "async def test_without_a_host(juneau_network): pass")
    result.assert_outcomes(failed=1)
    assert "give it the fixture juneau_host" in result.stdout.str()


def test_a_failing_test_leaves_its_packets(pytester: pytest.Pytester):
    result = run(
        pytester,
        """
def test_fails(juneau_network):
    send_in(juneau_network, 5)
    assert False

def test_passes(juneau_network):
    send_in(juneau_network, 6)

def test_fails_without_a_network():
    assert False
""",
    )
    result.assert_outcomes(failed=2, passed=1)
    (path,) = captures(result)
    assert path.name == "test-a-failing-test-leaves-its-packets.py-test-fails-seed0.pcapng"
    assert [path] == list(pytester.path.rglob("*.pcapng"))
    udp, *_ = pcapng.read_packets(path.read_bytes())
    assert udp.interface == "client"
    assert len(udp.data) == 20 + 8 + 5


def test_hypothesis_gets_a_fresh_network_and_the_packets_of_the_shrunk_example(pytester: pytest.Pytester):
    result = run(
        pytester,
        """
seeds = set()

@settings(database=None)
@given(size=st.integers(0, 1000))
def test_size(juneau_seed, size):
    seeds.add(juneau_seed)
    with Network(seed=juneau_seed) as net:
        send_in(net, size)
        assert size < 123

class Greet(VirtualService):
    tcp_ports = (7000,)

@given(size=st.integers(0, 1000))
def test_services(juneau_seed, size):
    with ServiceNetwork(Greet(), seed=juneau_seed) as net:
        net.run(asyncio.sleep(1), on=net.pod("blue"))
""",
        "--juneau-seeds=3-4",
        "-pno:cacheprovider",
    )
    result.assert_outcomes(failed=2, passed=2)
    assert "seed3" in result.stdout.str()
    paths = captures(result)
    assert len(paths) == 2
    for path in paths:
        udp, *_ = pcapng.read_packets(path.read_bytes())
        assert len(udp.data) == 20 + 8 + 123
        path.unlink()
        path.parent.rmdir()


ON_A_HOST = """
import socket, time
import pytest
from juneau.testing.network import Crash, Schedule

ended = []

@pytest.fixture
async def server(juneau_network):
    async def greet(reader, writer):
        writer.write(socket.gethostname().encode())
        writer.close()

    host = juneau_network.host("server")
    server = await host.run(asyncio.start_server(greet, None, 7))
    serving = host.create_task(server.serve_forever())
    yield host
    ended.append((socket.gethostname(), serving.done()))

class TestOnAHost:
    @pytest.fixture
    async def connection(self, server):
        return await asyncio.open_connection(server.name, 7)

    async def test_it(self, connection, juneau_host):
        await asyncio.sleep(3600)
        assert await connection[0].read() == b"server"
        assert (socket.gethostname(), round(time.monotonic())) == (juneau_host.name, 3600)
        connection[1].close()

def test_the_fixture_has_ended():
    assert ended[0] == ("test", False)

async def test_fails(juneau_host, juneau_network, server):
    juneau_network.inject(Schedule(Crash("server", at=1)))
    await asyncio.sleep(2)
    assert server.up
"""


@pytest.mark.parametrize(
    "options",
    [["-pno:asyncio"], ["--asyncio-mode=auto", "-oasyncio_default_fixture_loop_scope=function"]],
    ids=["alone", "with pytest-asyncio"],
)
def test_an_async_test_and_its_fixtures_run_on_a_host(pytester: pytest.Pytester, options: list[str]):
    pytester.makeconftest('pytest_plugins = ["juneau.testing.network.plugin"]')
    pytester.makepyfile("import asyncio" + ON_A_HOST)
    result = pytester.runpytest("-pno:timeout", "-pno:anyio", "-pno:hypothesispytest", *options)
    result.assert_outcomes(passed=2, failed=1)
    result.stdout.fnmatch_lines(["E*net.inject(Schedule(", 'E*Crash("server", at=1),'])
    assert len(captures(result)) == 1


WITH_FIXTURES = """
import asyncio, contextvars, socket, time
from unittest import mock
import pytest, anyio
from hypothesis import HealthCheck, given, settings, strategies as st

USER, SHARED = contextvars.ContextVar("user", default=None), contextvars.ContextVar("shared")

@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"

@pytest.fixture
def plain():
    token = USER.set("plain"); yield; USER.reset(token)

@pytest.fixture
async def awaited():
    before = USER.get()
    token = USER.set("async"); yield before; USER.reset(token)

@pytest.fixture
async def patched():
    with mock.patch("time.time", return_value=5):
        yield

@pytest.fixture(scope="module")
async def wide():
    SHARED.set("module"); yield

@pytest.fixture
async def narrow(wide):
    return SHARED.get()

async def test_plain(plain):
    assert USER.get() == "plain"

async def test_both(plain, awaited):
    assert (awaited, USER.get()) == ("plain", "async")
    USER.set("test")

async def test_nothing_is_left():
    assert USER.get() is None

async def test_patch(patched):
    assert time.time() == 5

async def test_skip(awaited):
    pytest.skip()

@settings(max_examples=2, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(st.integers())
async def test_given(request, number):
    assert (socket.gethostname() == "test") == ("juneau_host" in request.fixturenames)
"""
ONLY_WITH = {
    "anyio": """
pytestmark = pytest.mark.anyio

@pytest.fixture
async def group():
    async with anyio.create_task_group() as tasks, asyncio.TaskGroup(), asyncio.timeout(200):
        yield tasks, asyncio.current_task()
        tasks.cancel_scope.cancel()

async def test_group(awaited, group):
    group[0].start_soon(anyio.sleep_forever)
    assert group[1] is asyncio.current_task()

@pytest.fixture
async def checked():
    yield
    assert USER.get() == "test"

async def test_teardown_sees_the_test(checked):
    USER.set("test")
""",
    "asyncio": """
def test_plain_test(awaited):
    assert USER.get() == "async"

async def test_plain_after_async(awaited, plain):
    assert USER.get() == "plain"
    assert asyncio.all_tasks() == {asyncio.current_task()}
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("fixture", ["", "juneau_host"])
@pytest.mark.parametrize("plugin", ONLY_WITH)
def test_what_passes_with_another_plugin_passes_on_a_host(pytester, plugin, fixture):
    pytester.makeconftest('pytest_plugins = ["juneau.testing.network.plugin"]')
    last = "async def test_module(narrow):\n    assert narrow == SHARED.get() == 'module'"
    pytester.makepyfile(WITH_FIXTURES + ONLY_WITH[plugin] + last)
    options = ["-pno:anyio", "--asyncio-mode=auto", "-oasyncio_default_fixture_loop_scope=module"]
    options = options if plugin == "asyncio" else ["-pno:asyncio"]
    result = pytester.runpytest("-pno:timeout", f"-ousefixtures={fixture}", *options)
    result.assert_outcomes(passed=8, skipped=1)


@pytest.mark.slow
def test_fixtures_are_torn_down_after_any_failure_and_limits_are_named(pytester):
    result = run(
        pytester,
        """
import contextvars, datetime, pytest, time, anyio

pytestmark = pytest.mark.usefixtures("juneau_host")
USER, ended = contextvars.ContextVar("user"), []

@pytest.fixture
def juneau_date():
    return datetime.datetime.fromtimestamp(1000, datetime.UTC)

@pytest.fixture
async def group():
    USER.set("ann")
    async with anyio.create_task_group() as tasks:
        yield tasks
    ended.append(time.time())

async def test_deadlock(group):
    await asyncio.Event().wait()

async def test_failed_boot(group, juneau_network):
    juneau_network.host("server", boot=lambda: asyncio.to_thread(int, "x"))
    await asyncio.sleep(1)

def test_run(group, juneau_network):
    assert juneau_network.run(asyncio.to_thread(USER.get)) == "ann"

def test_all_have_ended():
    assert ended == [1000] * 3

@pytest.fixture(scope="module")
async def pool():
    pass

@pytest.mark.parametrize("anyio_backend", ["asyncio"], scope="module")
async def test_wide(anyio_backend, pool):
    assert False

@pytest.mark.parametrize("anyio_backend", ["trio"])
async def test_trio(anyio_backend):
    pass
""",
        "-rs",
    )
    result.assert_outcomes(passed=2, failed=3, skipped=1)
    result.stdout.fnmatch_lines(
        ["E*waits at * in test_deadlock*", "E*ValueError*", "pool: hosts cannot use*", "SKIP*support trio*"]
    )


LEAKS = """
import itertools, pytest, random, socket, time, uuid

OLDER, RUNS, SETUPS = random.Random(), itertools.count(1), []

def send_text(net, text):
    with net.entered(net.host("client")), socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.sendto(bytes(100) + text().encode(), (net.host("server").ip, 9))

def test_payload(juneau_network):
    send_text(juneau_network, lambda: f"run {next(RUNS)}")

async def test_jitter(juneau_host):
    await asyncio.sleep(OLDER.random() * 1e6)

@pytest.mark.xfail
def test_blocking(juneau_network, juneau_host):
    with juneau_network.entered(juneau_host):
        time.sleep(next(RUNS))

@settings(derandomize=False, max_examples=3, deadline=None)
@given(st.integers())
def test_drawn_leak(seed):
    with Network(seed) as net:
        send_text(net, lambda: str(OLDER.random()))

def test_outcome(juneau_network):
    assert next(RUNS) % 2

@pytest.fixture(scope="module")
def shared():
    SETUPS.append("module")
    with Network() as net:
        yield net

def test_without_a_network_of_its_own(juneau_seed, shared):
    SETUPS.append("once")

class TestClean:
    @settings(max_examples=5, deadline=None)
    @given(st.data())
    def test_drawn(self, data):
        with Network() as net:
            send_in(net, data.draw(st.integers(0, 1000)))

    def test_last(self, juneau_network, shared, tmp_path):
        send_text(juneau_network, lambda: f"{uuid.uuid1()} {random.Random().random()} {time.time()}")
        assert SETUPS == ["module", "once"]
"""


@pytest.mark.slow
def test_the_determinism_check_reports_the_first_event_that_differs(pytester):
    result = run(pytester, LEAKS, "--juneau-check-determinism")
    result.assert_outcomes(failed=5, passed=3)
    result.stdout.fnmatch_lines(
        [
            "  first run:  at 0.000000 s: client sends UDP 10.0.0.1:* > 10.0.0.2:9, 105 bytes*run 1'",
            "  second run: *run 2'",
            "  first run:  * test resumes a task: * in test_jitter*",
            "  first run:  at 3.000000 s: test returns from a blocking call at test_*.py:*",
            "  second run: at 4.000000 s: *",
            "  all events are equal, but the first run *",
            "two runs with the same seed differ (--hypothesis-seed=*",
            "juneau: 7 of 8 tests created a network and ran twice*",
        ]
    )


@pytest.mark.slow
def test_the_determinism_check_forces_no_seed_on_a_derandomized_test(pytester):
    tests = """
from hypothesis import core, given, settings, strategies

@settings(derandomize=True)
@given(strategies.none())
def test_it(nothing):
    assert core.global_force_seed is None  # newer releases warn of both together
"""
    run(pytester, tests, "--juneau-check-determinism").assert_outcomes(passed=1)


@pytest.mark.slow
def test_the_determinism_check_leaves_out_the_data_of_tls(pytester):
    tests = """
import contextlib, ssl

async def test_client_hello(juneau_host):
    async def handle(reader, writer):
        assert await reader.read(1) == b"\\x16"
        writer.close()

    await asyncio.start_server(handle, port=443)
    with contextlib.suppress(ConnectionError):
        await asyncio.open_connection("test", 443, ssl=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
"""
    run(pytester, tests, "--juneau-check-determinism").assert_outcomes(passed=1)


@pytest.mark.slow
def test_a_plain_test_and_a_unittest_method_run_on_the_host_or_are_refused(pytester):
    result = run(
        pytester,
        """
import pytest, socket, time, unittest

pytestmark = pytest.mark.usefixtures("juneau_host")

def is_simulated():
    return socket.gethostname() == "test" and not time.sleep(3600)

def test_plain():
    assert is_simulated()

@settings(max_examples=2, deadline=None, database=None, suppress_health_check=["function_scoped_fixture"])
@given(st.integers())
def test_given(number):
    assert is_simulated()

def test_it_may_still_run_the_network_or_make_another(juneau_network, juneau_host):
    juneau_network.run(asyncio.sleep(5), on=juneau_host)
    with juneau_network.entered(juneau_network.host("other")):
        assert socket.gethostname() == "other"
    with Network() as net:
        send_in(net, 5)
    juneau_host.crash()
    juneau_host.restart()

class TestPlain(unittest.TestCase):
    def test_it(self):
        assert is_simulated()

class TestAsync(unittest.IsolatedAsyncioTestCase):
    async def test_it(self):
        pass
""",
    )
    result.assert_outcomes(passed=4, failed=1)
    result.stdout.fnmatch_lines(["*test_it cannot run on a simulated host: unittest would run it on a real*"])


@pytest.mark.parametrize("seeds", ["5-3", "many"])
def test_seeds_that_would_run_no_test_are_refused(pytester, seeds):
    result = run(pytester, "def test(juneau_seed): pass", f"--juneau-seeds={seeds}")
    assert result.ret != 0
    assert "it names no seed" in result.stdout.str() + result.stderr.str()
