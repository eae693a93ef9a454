"""Whole models on a `NetworkMachine`: those of the guide, and client libraries on the example services."""

import importlib
import itertools
import re
import runpy
import shlex
import shutil
import socket
import subprocess
import sys
from datetime import UTC, datetime

import pytest
from hypothesis import strategies as st

from juneau.testing.fuzz import NetworkMachine, initialize, rule
from tests.docs.doc_blocks import ROOT, block
from tests.testing.fuzz.models import example_of, few_or_all_examples, smallest_failure
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.slow
GUIDE = "docs/tools/fuzz-with-hypothesis.md"
RAW_GUIDE = "docs/tools/fuzz-raw-sessions.md"


@pytest.fixture
def load(tmp_path, monkeypatch):
    """A function that saves a program as a module, and returns the guide's model that imports it."""

    def load(marker, module, program, page=GUIDE):
        (tmp_path / f"{module}.py").write_text(program)
        (tmp_path / "model.py").write_text(block(page, marker, "python"))
        importlib.invalidate_caches()
        try:
            names = runpy.run_path(str(tmp_path / "model.py"))
        finally:
            sys.modules.pop(module, None)
        return names[f"{module.title()}Machine"]

    monkeypatch.syspath_prepend(tmp_path)
    return load


def replaced(text, old, new):
    assert text.count(old) == 1
    return text.replace(old, new)


def test_the_guide_begins_with_a_short_model():
    first_block = (ROOT / GUIDE).read_text().partition("```python\n")[2].partition("```")[0]
    assert first_block == block(GUIDE, "echo model", "python")
    assert len(first_block.splitlines()) <= 30


@few_or_all_examples
def test_the_model_with_websockets_passes(load, examples):
    pytest.importorskip("websockets")
    machine = load("echo model", "echo", block(GUIDE, "echo server", "python"))
    assert smallest_failure(machine, max_examples=examples) == (None, [])


def test_the_model_of_a_client_finds_its_late_reply(load):
    machine = load("client model", "shout", block(GUIDE, "client", "python"))
    error, steps = smallest_failure(machine, derandomize=True)
    assert isinstance(error, AssertionError)
    assert [f"state.{step}" for step in steps] == block(GUIDE, "client finding", "text").splitlines()


@few_or_all_examples
def test_the_model_of_a_client_passes_after_the_fix(load, examples):
    fixed = replaced(block(GUIDE, "client", "python"), "EOFError)", "EOFError, TimeoutError)")
    assert smallest_failure(load("client model", "shout", fixed), max_examples=examples) == (None, [])


def test_the_model_of_a_cache_finds_a_cut_download_and_a_half_written_file(load):
    machine = load("cache model", "cache", block(GUIDE, "cache", "python"))
    assert len(block(GUIDE, "cache model", "python").splitlines()) < 40

    short = {"stateful_step_count": 10, "derandomize": True}
    _, steps = smallest_failure(type("Resets", (machine,), {"faults": ["reset"]}), **short)
    assert [f"state.{step}" for step in steps] == block(GUIDE, "cache finding", "text").splitlines()

    _, steps = smallest_failure(type("Delays", (machine,), {"faults": ["delay"]}), **short)
    assert [step.partition("(")[0] for step in steps] == ["delay_upstream_answer", "get"]


@few_or_all_examples
def test_the_model_of_a_cache_passes_after_the_fix(load, examples):
    pattern = r'(?s)files\[request.path\] = b"".*\+= part'
    fixed = re.sub(pattern, "files[request.path] = await answer.read()", block(GUIDE, "cache", "python"))
    assert smallest_failure(load("cache model", "cache", fixed), max_examples=examples) == (None, [])


@few_or_all_examples
def test_the_model_of_a_udp_server_passes(load, examples):
    machine = load("udp model", "adder", block(RAW_GUIDE, "udp server", "python"), RAW_GUIDE)
    assert smallest_failure(machine, max_examples=examples) == (None, [])

    lossy = type("Lossy", (machine,), {"faults": ["loss"]})  # its client repeats no request
    _, steps = smallest_failure(lossy, derandomize=True)
    assert steps == ["lose_packets(direction='request')", "ask(a=0, b=0)"]


@pytest.mark.soak
def test_the_command_finds_the_bug_of_the_udp_server(tmp_path):
    (tmp_path / "adder.py").write_text(block(RAW_GUIDE, "udp server", "python"))
    arguments = shlex.split(block(RAW_GUIDE, "udp command", "sh"))[1:]
    command = sys.executable, "-m", "juneau.cli.main", *arguments, "--output=."
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert (done.returncode, "IndexError" in done.stdout) == (1, True), done.stdout + done.stderr


# httpx, and a FastAPI service in two VPCs


@pytest.fixture
def tally():
    pytest.importorskip("fastapi")
    pytest.importorskip("httpx")
    return (ROOT / "examples/tally-web/tally.py").read_text()


@few_or_all_examples
def test_the_model_of_two_vpcs_passes(load, tally, examples):
    assert smallest_failure(load("vpcs model", "tally", tally), max_examples=examples) == (None, [])


def test_the_model_of_two_vpcs_finds_a_leak_between_them(load, tally):
    leaking = replaced(tally, "collections.Counter[str]()", "COUNTS") + "\nCOUNTS = collections.Counter()\n"
    machine = load("vpcs model", "tally", leaking)
    machine.setup_network = lambda self, network: machine.server.start.__globals__["COUNTS"].clear()
    error, steps = smallest_failure(machine, stateful_step_count=10, derandomize=True)
    assert isinstance(error, AssertionError)
    assert sorted(steps) == ["count(name='a', vpc='blue')", "count(name='a', vpc='green')"]


# redis-py, the proxy of examples/cache, and a real Redis


@pytest.fixture
def redis_port(require):
    require("" if shutil.which("redis-server") else "no redis-server")
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]

    def is_listening():
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", port)) == 0

    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    for user in "blue", "green":
        command += ["--user", user, "on", f">{user}-password", f"~{user}:*", "+@read", "+@write", "+hello"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(is_listening)
            yield port
        finally:
            server.terminate()


def set_up_redis(network, cache, redis_port):
    with pytest.importorskip("redis").Redis("127.0.0.1", redis_port) as admin:
        admin.flushall()
    network.real_server(cache["REDIS"][0], redis_port, port=6379, pace_s=0)
    network.secrets |= {vpc: f"{vpc}-password".encode() for vpc in ("blue", "green")}


def cache_machine(cache, redis_port):
    redis = pytest.importorskip("redis")
    importlib.import_module("redis.asyncio")
    users = st.sampled_from(["blue", "green"])
    names = st.sampled_from(["a", "b"])

    class CacheMachine(NetworkMachine):
        """Each tenant writes with a blocking client and reads with an async one, and only its own keys."""

        server = cache["Cache"]
        vpcs = "blue", "green"
        date = datetime.now(UTC)

        def setup_network(self, network):
            set_up_redis(network, cache, redis_port)

        def __init__(self):
            super().__init__()
            self.writers = {vpc: redis.Redis(self.address) for vpc in self.vpcs}
            self.readers = {vpc: redis.asyncio.Redis(host=self.address) for vpc in self.vpcs}
            self.model = {}

        @rule(vpc=users, name=names, value=st.binary(max_size=20))
        def set(self, vpc, name, value):
            with self.on(vpc):
                assert self.writers[vpc].set(f"{vpc}:{name}", value)
            self.model[vpc, name] = value

        @rule(vpc=users, owner=users, name=names)
        async def get(self, vpc, owner, name):
            with self.on(vpc):
                try:
                    value = await self.readers[vpc].get(f"{owner}:{name}")
                except redis.exceptions.NoPermissionError:
                    value = "refused"
            assert value == (self.model.get((vpc, name)) if vpc == owner else "refused")

        async def teardown(self):
            for vpc in self.vpcs:
                self.writers[vpc].close()
                await self.readers[vpc].aclose()

    return CacheMachine


@pytest.fixture
def cache():
    return runpy.run_path(str(ROOT / "examples/cache/cache.py"))


@few_or_all_examples
def test_a_model_with_redis_py_passes_on_the_proxy(cache, redis_port, examples):
    assert smallest_failure(cache_machine(cache, redis_port), max_examples=examples) == (None, [])


def test_a_model_with_redis_py_finds_a_proxy_that_keeps_its_first_user(cache, redis_port, monkeypatch):
    module = cache["log_in"].__globals__
    log_in = module["log_in"]
    logins = []

    def log_in_as_first(*login):
        logins.append(login)
        return log_in(*logins[0])

    class Machine(cache_machine(cache, redis_port)):
        def setup_network(self, network):
            logins.clear()
            super().setup_network(network)

    monkeypatch.setitem(module, "log_in", log_in_as_first)
    _, steps = smallest_failure(Machine, stateful_step_count=10, derandomize=True)
    assert len(steps) == 2
    assert ["vpc='blue'" in step for step in steps] in ([True, False], [False, True])


# asyncpg, and a real PostgreSQL


@pytest.fixture(scope="module")
def postgres_port(require):
    postgres = runpy.run_path(str(ROOT / "examples/booking/local_postgres.py"))
    require("" if postgres["programs"]() else "no PostgreSQL")
    with postgres["running"]() as port:
        yield port


@pytest.fixture
def postgres_machine(postgres_port):
    pytest.importorskip("asyncpg")
    names = {}
    exec(replaced(block(GUIDE, "postgres model", "python"), "5432", str(postgres_port)), names)
    return names["TableMachine"]


@few_or_all_examples
def test_the_model_with_asyncpg_passes_on_postgresql(postgres_machine, examples):
    assert smallest_failure(postgres_machine, max_examples=examples, stateful_step_count=15) == (None, [])


def test_the_faults_reach_the_connections_to_postgresql(postgres_machine):
    with example_of(postgres_machine) as machine:
        machine.connect()
        machine.delay_packets(100)
        began = machine.now
        machine.insert(1)
        assert machine.now - began >= 0.2

    error, steps = smallest_failure(
        type("Resets", (postgres_machine,), {"faults": ["reset"]}), derandomize=True
    )
    assert "connection" in str(error)
    assert [step.partition("(")[0] for step in steps] == ["connect", "reset_connections", "insert"]


# With all faults and the check for leaks, correct clients and our example services raise no false alarm.


class AllFaults(NetworkMachine):
    faults = "split", "loss", "delay", "pause", "reset", "outage"
    finds_races = True


def guides_concurrent_calls():
    """Return the guide's rule that runs the machine's method `call_and_check` several times at once."""
    names = {"rule": rule, "st": st}
    exec(block(GUIDE, "concurrent calls", "python"), names)
    return names["call_together"]


@few_or_all_examples
@pytest.mark.parametrize("calls", ["one by one", "together"])
def test_httpx_passes_with_all_faults(calls, examples):
    httpx = pytest.importorskip("httpx")

    class Machine(AllFaults):
        server = f"{ROOT}/examples/asgi_app.py:AsgiApp"

        @initialize()
        async def open(self):
            # A shorter idle timeout than uvicorn's avoids the race that the reference describes.
            # The pool has no limit, because httpcore 1.0.9 loses a place in it if a request is cancelled at
            # certain awaits. That also happens on kernel sockets.
            limits = httpx.Limits(max_connections=None, keepalive_expiry=2)
            url = f"http://{self.address}"
            self.client = httpx.AsyncClient(base_url=url, limits=limits, trust_env=False, verify=False)
            self.sizes = itertools.cycle([0, 1, 2, 3_000, 5])

        async def call_and_check(self):
            size = next(self.sizes)
            try:
                response = await self.client.put("/", content=bytes(size))
            except httpx.TransportError as error:
                if not self.excuse_failure(error):
                    raise
            else:
                assert response.text.endswith(f"PUT of {size} bytes\n")

        if calls == "together":
            # If httpcore 1.0.9 is cancelled while it closes one of several expired connections, it leaves the
            # others open. That also happens on kernel sockets.
            checks_leaks = False
            call = guides_concurrent_calls()
        else:
            call = rule()(call_and_check)

        async def teardown(self):
            await self.client.aclose()

    assert smallest_failure(Machine, max_examples=examples, stateful_step_count=15) == (None, [])


@few_or_all_examples
def test_websockets_passes_with_all_faults(examples):
    websockets = pytest.importorskip("websockets")
    pytest.importorskip("aiohttp")

    class Machine(AllFaults):
        server = f"{ROOT}/examples/aiohttp_app.py:AiohttpApp"
        socket = None

        @rule(fragments=st.lists(st.text(max_size=5), min_size=1, max_size=3), pings=st.booleans())
        async def echo(self, fragments, pings):
            try:
                if self.socket is None:
                    self.socket = await websockets.connect(f"ws://{self.address}/echo", proxy=None)
                await self.socket.send(fragments)
                if pings:
                    await (await self.socket.ping())
                assert await self.socket.recv() == "".join(fragments)
            except (OSError, websockets.ConnectionClosed, websockets.InvalidMessage) as error:
                if not self.excuse_failure(error):
                    raise
                await self.teardown()

        async def on_cancel(self):
            await self.teardown()

        async def teardown(self):
            if self.socket is not None:
                await self.socket.close()
                self.socket = None

    assert smallest_failure(Machine, max_examples=examples, stateful_step_count=15) == (None, [])


@few_or_all_examples
def test_redis_py_passes_with_all_faults(cache, redis_port, examples):
    redis = pytest.importorskip("redis")
    importlib.import_module("redis.asyncio")

    class Machine(AllFaults):
        server = cache["Cache"]
        vpcs = ("blue",)
        date = datetime.now(UTC)

        def setup_network(self, network):
            set_up_redis(network, cache, redis_port)

        @initialize()
        async def open(self):
            self.client = redis.asyncio.Redis(host=self.address)
            self.count = 0

        async def call_and_check(self):
            """Each call has a key of its own, because a cancelled `set` may take effect at any later time."""
            self.count += 1
            key = f"blue:{self.count}"
            try:
                assert await self.client.set(key, key) is True
                assert await self.client.get(key) == key.encode()
            except redis.ResponseError as error:
                if "the proxy cannot log in" not in str(error) or not self.excuse_error_answer():
                    raise
            except (redis.ConnectionError, redis.TimeoutError) as error:
                if not self.excuse_failure(error):
                    raise

        call_together = guides_concurrent_calls()

        async def teardown(self):
            await self.client.aclose()

    assert smallest_failure(Machine, max_examples=examples, stateful_step_count=15) == (None, [])
