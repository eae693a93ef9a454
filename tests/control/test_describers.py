"""The webhook and the controller with a third-party package, whose code runs only in a child process."""

import asyncio
import json
import os
import signal
import socket
import sys
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from juneau.base import package_env
from juneau.base.backoff import Backoff
from juneau.control.store.interface import NotFound
from juneau.describers import installed, supervisor, verdicts
from juneau.describers.installed import WorkerMemory, installed_services
from juneau.describers.records import Records
from juneau.linux import landlock
from juneau.model.settings_questions import NoVerdict, collect_questions
from juneau.model.tenant_trust import Tenancy
from juneau.model.virtual_service_settings import InvalidSettings, ServerNotAllowed, read
from juneau.services import LoadError
from tests.netstack.aio.aio_backends import LOOPBACK
from tests.timing.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems confine no describer")

SERVICE = """
import json, os, sys, time
from juneau.services import VirtualService
seen, Settings = None, None
{top}
class Shop(VirtualService):
    name, tcp_ports, handle_tcp = "shop", (80,), print
    pod_env = dict(SEEN=json.dumps(seen))
    settings_class = Settings
"""
RUNS_ITS_SETTING = """
from pydantic import field_validator
from juneau.services import ServiceSettings
class Settings(ServiceSettings):
    code: str = ""
    @field_validator("code")
    @classmethod
    def run(cls, code):
        exec(code)
        return code
    def named_servers(self):
        yield "code", "shop.example", 443
"""


class ConfigMap:
    """A connection to an API server that has only this object, or with `data` None not even that."""

    def __init__(self, data):
        self.data = data
        self.methods = []

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        pass

    async def request(self, method, path, body, **_):
        self.methods.append(method)
        if self.data is None:
            raise NotFound(path)
        if body:
            self.data = {key: text for key, text in (self.data | body["data"]).items() if text is not None}
        return {"data": self.data}


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A busy machine must not make a describer late."""
    monkeypatch.setattr(supervisor, "_VERDICT_S", 120)
    monkeypatch.setattr(supervisor, "_HUNG_S", 120)
    monkeypatch.setattr(installed, "_RECORDED_IMPORT_S", 120)


@pytest.fixture
def shop(tmp_path):
    @asynccontextmanager
    async def start(top, config_map=None, memory=None):
        (tmp_path / "described_shop.py").write_text(SERVICE.format(top=top))
        records = config_map and Records(config_map, "juneau-system", "webhook")
        async with installed_services(
            [f"{tmp_path}/described_shop.py:Shop"], {}, records, memory=memory
        ) as services:
            yield services[-1]

    return start


def seen_by(service):
    return json.loads(service.pod_env["SEEN"])


async def check(service, code, **options):
    """Return the settings once the describer has dealt with them, or raise InvalidSettings."""
    with collect_questions() as questions, pytest.raises(NoVerdict):
        read(service.settings, {"code": code})
    await until(lambda: not questions[0].is_open)
    return read(service.settings, {"code": code}, **options)


async def test_without_packages_there_is_no_process_and_no_request(monkeypatch):
    monkeypatch.delattr(asyncio, "create_subprocess_exec")
    config_map = ConfigMap({})
    async with installed_services([], {}, Records(config_map, "juneau-system", "webhook")) as services:
        assert "dns" in [service.name for service in services]
    assert config_map.methods == []


def test_in_a_pod_an_import_may_read_data_anywhere_but_beside_the_token(tmp_path, monkeypatch):
    for directory in "run/secrets", "srv", "var":
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "var/run").symlink_to("../run")
    (tmp_path / "secrets").symlink_to("run/secrets")

    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    assert installed.readable_in_pod(None, tmp_path) == [tmp_path / "srv", tmp_path / "var"]
    assert installed.readable_in_pod(Path("kubeconfig"), tmp_path) == []
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST")
    assert installed.readable_in_pod(None, tmp_path) == []


@pytest.mark.slow
@pytest.mark.skipif(bool(landlock.why_missing()), reason="needs Landlock")
async def test_an_import_reads_neither_other_files_nor_its_parent(shop):
    top = """
def can_open(path):
    try:
        open(path).close()
    except PermissionError:
        return False
    return True
parent = f"/proc/{os.getppid()}"
paths = "/etc/passwd", "/etc/shells", f"{parent}/root/etc/passwd", f"{parent}/environ"
seen = list(filter(can_open, paths))
"""
    async with shop(top) as service:
        assert seen_by(service) == ["/etc/passwd"]


@pytest.mark.slow
async def test_an_import_runs_as_in_its_worker_and_leaves_nothing(shop, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setenv(package_env.VARIABLE, '{"described-shop": {"A": "own"}, "other": {"B": "not-ours"}}')
    top = """
import argparse, contextlib, resource, socket, tempfile
print("loading", sys.stdin.read())
argparse.ArgumentParser().parse_args()
with contextlib.suppress(PermissionError):
    socket.create_server(("127.0.0.1", 0))
    sys.exit("the seccomp filter is missing")
assert "pydantic" not in sys.modules, "it would have missed the package's plugins"
assert "not-ours" not in open("/proc/self/environ").read()
mib = resource.getrlimit(resource.RLIMIT_DATA)[0] >> 20
seen = mib, os.environ["OMP_NUM_THREADS"], os.environ["A"], [f"/proc/{os.getpid()}", tempfile.mkdtemp()]
"""
    async with shop(top, ConfigMap(None), WorkerMemory(200, {"described-shop": 300})) as service:
        *options, paths = seen_by(service)
        assert options == [300, "1", "own"]
        assert "described_shop" not in sys.modules
        await until(lambda: not any(Path(each).exists() for each in paths))  # it has no settings to check


@pytest.mark.slow
async def test_a_stop_waits_for_a_process_that_is_already_being_killed(shop, monkeypatch):
    processes = []
    spawn = asyncio.create_subprocess_exec

    async def record(*command, **options):
        processes.append(await spawn(*command, **options))
        return processes[-1]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", record)
    # A process ends some time after SIGKILL.
    monkeypatch.setattr(os, "killpg", partial(asyncio.get_running_loop().call_later, 0.2, os.killpg))
    async with shop(""):  # it has no settings, so its process is killed as this block begins
        pass
    assert [process.returncode for process in processes] == [-signal.SIGKILL]


@pytest.mark.slow
async def test_each_fault_of_a_validator_is_named_and_the_next_question_is_answered(shop, monkeypatch):
    monkeypatch.setattr(supervisor, "RESTARTS", Backoff(0, 0))
    causes = {
        "raise ValueError('sold out')": "^code: sold out$",
        "{}['plan']": "cannot check these settings: KeyError: 'plan'",
        "sys.exit(3)": r"SystemExit\(3\)",
        "os._exit(3)": "its process has ended with status 3",
        "bytearray(2 << 30)": "it has used up its 1024 MiB of memory",
        r"os.write(int(sys.orig_argv[-2]), b'hello\n')": "invalid reply: b'hello",
        "raise ValueError('x' * 2**21)": "a reply above 1 MiB",
    }
    async with shop(RUNS_ITS_SETTING) as service:
        for code, cause in causes.items():
            with pytest.raises(InvalidSettings, match=cause):
                await check(service, code)

        assert (await check(service, "1")).enabled
        with pytest.raises(ServerNotAllowed, match=r"shop\.example at port 443"):
            await check(service, "2", tenancy=Tenancy(strict=True))

        monkeypatch.setattr(supervisor, "_HUNG_S", 0.1)
        with pytest.raises(NoVerdict, match="has not answered within"):
            await check(service, "time.sleep(600)")
        assert read(service.settings, {"code": "1"}).enabled

        monkeypatch.setattr(supervisor, "_HUNG_S", 120)
        assert (await check(service, "3")).enabled


@pytest.mark.slow
async def test_a_late_validator_is_not_waited_for_nor_asked_twice_and_its_verdict_counts(
    shop, tmp_path, monkeypatch
):
    monkeypatch.setattr(supervisor, "_VERDICT_S", 0.1)
    monkeypatch.setattr(verdicts, "_ASK_AGAIN", Backoff(0, 0))
    waits = f"while not os.path.exists({str(tmp_path / 'done')!r}): time.sleep(0.01)"

    async with shop(RUNS_ITS_SETTING) as service:
        with pytest.raises(NoVerdict, match=r"has not answered within 0\.1 s"):
            await check(service, waits)
        with collect_questions() as questions, pytest.raises(NoVerdict):
            read(service.settings, {"code": waits})
        assert not questions[0].is_open

        (tmp_path / "done").touch()
        await until(lambda: questions[0].verdict)
        assert read(service.settings, {"code": waits}).enabled


@pytest.mark.slow
async def test_a_server_without_a_numeric_port_needs_all_ports_of_its_host(shop):
    top = RUNS_ITS_SETTING.replace('"shop.example", 443', '"shop.example", eval(self.code)')
    all_ports = Tenancy(strict=True, servers=("shop.example",))
    one_port = Tenancy(strict=True, servers=("shop.example:443",))

    async with shop(top) as service:
        for port in ("None", "''", "'https'"):
            assert (await check(service, port, tenancy=all_ports)).enabled
            with pytest.raises(ServerNotAllowed):
                read(service.settings, {"code": port}, tenancy=one_port)
        assert (await check(service, "'443'", tenancy=one_port)).enabled


@pytest.mark.slow
async def test_only_a_version_that_has_loaded_starts_during_an_outage(shop, tmp_path, monkeypatch):
    database = tmp_path / "database"
    top = f"seen = open({str(database)!r}).read()"
    config_map = ConfigMap({"of-a-removed-package": "[]"})
    database.write_text("first")
    async with shop(top, config_map):
        assert "of-a-removed-package" not in config_map.data

    # A new version stops its rollout, and leaves the record alone.
    database.unlink()
    with pytest.raises(LoadError, match=r"described_shop\.py: .*FileNotFoundError"):
        async with shop(f"{top}  # version 2", config_map):
            pass

    async with shop(top, config_map) as service:
        assert seen_by(service) == "first"

    # An import that is late does not delay the start. Its description is kept for the next one.
    database.write_text("second")
    monkeypatch.setattr(installed, "_RECORDED_IMPORT_S", 0)
    async with shop(top, config_map) as service:
        assert seen_by(service) == "first"
        await until(lambda: "second" in str(config_map.data))


async def test_a_replica_records_whether_it_lacks_landlock(monkeypatch):
    config_map = ConfigMap({f"no-landlock.{year}": f"{year}-01-01 cause" for year in range(1980, 2012)})
    own_key = f"no-landlock.{socket.gethostname()}"

    async def start(cause):
        monkeypatch.setattr(landlock, "why_missing", lambda: cause)
        records = Records(config_map, "juneau-system", "webhook")
        await records.read()
        await records.write({})

    await start("Function not implemented")
    assert config_map.data[own_key].partition(" ")[2] == "Function not implemented"
    assert len(config_map.data) == 32
    assert "no-landlock.1980" not in config_map.data

    await start("")
    assert own_key not in config_map.data


async def test_an_edited_record_counts_as_missing():
    records = Records(ConfigMap({"key": "{"}), "juneau-system", "webhook")
    await records.read()
    assert records.description("key") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("server", "cause"),
    [
        (f"socket.create_server(('{LOOPBACK}', 0)).accept()", "a server cannot listen at import"),
        (f"socketserver.UDPServer(('{LOOPBACK}', 5300), None).serve_forever()", "runs a server on port 5300"),
    ],
    ids=["tcp", "udp"],
)
async def test_an_import_that_serves_is_stopped(shop, server, cause):
    with pytest.raises(LoadError, match=f"{cause}.*__main__"):
        async with shop(f"import socket, socketserver; {server}"):
            pass


async def test_an_invalid_variable_is_named(shop, monkeypatch):
    monkeypatch.setenv(package_env.VARIABLE, "[]")
    with pytest.raises(LoadError, match=f"{package_env.VARIABLE}: not of the form"):
        async with shop(""):
            pass


@pytest.mark.slow
async def test_the_control_plane_knows_which_package_gets_a_shared_offset(tmp_path):
    chooses = "def applies_to(self, subnet, vpc): return False"
    for name, offset, more in [("c", 5, ""), ("b", 5, ""), ("a", 5, chooses), ("d", 3, ""), ("e", None, "")]:
        (tmp_path / f"rival_{name}.py").write_text(
            "from juneau.services import VirtualService\n"
            f"class Rival(VirtualService):\n    name, offset, tcp_ports = '{name}', {offset}, (80,)\n"
            f"    async def handle_tcp(self, reader, writer): pass\n    {more}\n"
        )
    references = [f"{tmp_path}/rival_{name}.py:Rival" for name in "cbade"]
    async with installed_services(references, {}) as services:
        # Service a sorts first, but it may leave a Subnet to the others.
        assert services.outranked_by == {"a": [], "b": [], "c": ["b"], "d": ["ntp", "proxy", "syslog"]}
