"""A worker frees its garbage, and at a limit it recovers or is restarted with the cause."""

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.lab.workers_lab import SERVICES, begin, run, worker
from tests.node.observe.scraped_metrics import scrape, total
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

CACHES = """
import gc, threading, weakref
from juneau.services import VpcService, load_service

gc.set_threshold(1_000_000)  # so only juneau collects

class Cycle:
    def __init__(self, name):
        self.itself = self
        weakref.finalize(self, print, "freed:", name)

of_import = [Cycle("the import's")]
local = threading.local()

class Caches(VpcService):
    offset = 5
    tcp_ports = (8000,)

    async def start(self):
        self.cache = Cycle(self.vpc.name)

    async def handle_tcp(self, reader, writer):
        await reader.readuntil(b"\\r\\n\\r\\n")
        writer.write(b"HTTP/1.0 200 OK\\r\\n\\r\\n%d" % gc.get_threshold()[0])

def application(environ, start_response):
    of_import.clear()
    local.connection = Cycle("the thread's")
    start_response("200 OK", [])
    return []

wsgi = load_service(lambda: application, name="wsgi", offset=6)
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    source = tmp_path_factory.mktemp("code") / "caches.py"
    source.write_text(CACHES)
    services = *SERVICES[:2], f"--service={source}:Caches", f"--service={source}:wsgi"
    cli = LabCli(tmp_path_factory.mktemp("limits"))
    pods = pod("blue1", "blue") + pod("blue2", "blue") + pod("green1", "green")
    options = "--service-memory=eval-service=256", "--service-env=eval-service=RAYON_NUM_THREADS=7"
    cli.up(TWO_VPCS + pods, *services, *options)
    yield cli
    cli.run("lab", "down")


def metric(lab, name, resource):
    return total(scrape(lab), f"worker_resource_{name}", worker=worker(lab)["name"], resource=resource)


def wait_for_new_process(lab):
    wait_until(lambda: run(lab, "result = hasattr(service, 'kept')") == "False")


def test_the_thresholds_of_the_collector_are_pythons_or_the_packages(shared):
    code = "import gc; result = gc.get_threshold()"
    of_python = subprocess.check_output([sys.executable, "-c", f"{code}; print(result)"], text=True)
    assert run(shared, code) == of_python.strip()
    assert shared.ok_in_pod("blue1", "curl", "-s", "10.80.0.5:8000") == "1000000"


def test_thread_pools_of_libraries_have_a_fixed_size_unless_the_package_sets_one(shared):
    code = "import os; result = os.environ['OMP_NUM_THREADS'], os.environ['RAYON_NUM_THREADS']"
    assert run(shared, code) == "('1', '7')"


def test_what_a_deleted_vpc_held_is_freed(shared):
    shared.ok_in_pod("green1", "curl", "-s", "10.80.0.5:8000")
    for kind, name in ("pod", "green1"), ("subnet", "green"), ("vpc", "green"):
        shared.ok("delete", kind, name)
    wait_until(lambda: "freed: green" in shared.log())
    assert "freed: blue" not in shared.log()


def test_what_an_idle_thread_or_the_import_has_left_is_freed(shared):
    shared.ok_in_pod("blue1", "curl", "-s", "10.80.0.6:8000")
    wait_until(lambda: "freed: the thread's" in shared.log())
    wait_until(lambda: "freed: the import's" in shared.log())


def test_a_child_process_can_be_interrupted(shared):
    code = "import subprocess; c = subprocess.Popen(['sleep', '5']); c.send_signal(2); result = c.wait()"
    assert run(shared, code) == "-2"


def test_tasks_that_block_one_after_another_are_not_taken_for_a_hang(shared):
    code = """
import asyncio, time
async def compute():
    time.sleep(0.5)
service.tasks = [asyncio.create_task(compute()) for _ in range(23)]  # the timeout is 10 s
"""
    run(shared, code)
    assert run(shared, "result = sum(task.done() for task in service.tasks)") == "23"


FILL = """
import os, threading
from juneau.worker.process import resource_monitor
resource_monitor.CHECK_EVERY_S = 0.1
resource_monitor.CHECKS_TO_RECOVER = {checks}
service.kept = []
service.done = threading.Event()
while True:
    service.kept.append({take})
"""
TAKE = {
    "memory": "bytes(1 << 20)",
    "threads": "threading.Thread(target=service.done.wait).start()",
    "files": "open('/dev/null', 'rb', 0)",
}


@pytest.mark.parametrize(("resource", "limit"), [("memory", 256 << 20), ("threads", 512), ("files", 4096)])
def test_metrics_show_a_full_worker_and_it_recovers_when_the_load_ends(shared, resource, limit):
    pid = worker(shared)["pid"]
    fill = FILL.format(take=TAKE[resource], checks=10_000)
    run(shared, f"try: exec({fill!r})\nexcept MemoryError: service.kept.pop()")  # room for the next request
    wait_until(lambda: metric(shared, "used", resource) > 0.95 * limit)
    assert metric(shared, "limit", resource) == limit

    run(shared, "del service.kept; service.done.set()")
    wait_until(lambda: metric(shared, "used", resource) < 0.5 * limit)
    assert worker(shared)["pid"] == pid


HOLD_SESSIONS = """
import socket, sys
sessions = [socket.create_connection(("10.80.0.20", 7100)) for _ in range(200)]
print("open", flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize(("resource", "cause"), [("threads", "512 threads"), ("files", "4096 open files")])
def test_a_worker_that_stays_full_without_clients_is_restarted_with_the_cause(shared, resource, cause):
    command = sys.executable, "-I", "-c", HOLD_SESSIONS
    with ExitStack() as clients:
        for name in ("blue1", "blue2"):  # one Pod may open too few to explain the files
            client = clients.enter_context(shared.start_in_pod(name, *command, stdin=subprocess.PIPE))
            assert client.stdout.readline() == "open\n"
        run(shared, FILL.format(take=TAKE[resource], checks=3))
        wait_until(lambda: re.search(f"{cause} .* for 40[01] open connections", shared.log()))
        assert f"worker.out_of_{resource}" not in worker(shared)["events"]

    wait_for_new_process(shared)
    assert worker(shared)["events"][f"worker.out_of_{resource}"] == 1
    assert re.search(f"stayed at its limit, .* of {cause}", shared.log())


def test_a_worker_is_restarted_once_a_leak_leaves_no_room_for_a_request(shared):
    run(shared, FILL.format(take="bytes(20 << 20)[: 1 << 20]", checks=3))
    # At most 21 MiB are left, and 8 more while the stack of an ending thread still raises the limit.
    request = "try: result = len(bytes(40 << 20)) >> 20\nexcept MemoryError: print('500')"
    wait_until(lambda: run(shared, request) == "40")
    assert "of 256 MiB of memory: started again" in shared.log()


@pytest.mark.soak  # up to 40 s, if only the daemon can notice it
def test_a_worker_that_is_full_of_small_objects_is_restarted(shared):
    pid = worker(shared)["pid"]
    code = """
import asyncio
service.kept = None
def leak():
    while True:
        service.kept = [service.kept]
for second in range(60):
    asyncio.get_running_loop().call_later(second, leak)
"""
    begin(shared, code)
    wait_until(lambda: worker(shared)["pid"] != pid)
    wait_for_new_process(shared)


@pytest.mark.skipif(not Path("/sys/fs/cgroup/memory").is_dir(), reason="no control groups of version 1")
def test_an_oom_kill_is_named(shared):
    before = shared.log().count("was OOM-killed")
    # RLIMIT_DATA does not count shared memory.
    begin(shared, "import mmap\nshared = mmap.mmap(-1, 1 << 30)\nwhile True: shared.write(bytes(1 << 20))")
    wait_until(lambda: shared.log().count("was OOM-killed") > before)
