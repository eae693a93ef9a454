"""examples/notes on a cluster, where its Redis is a Service of the cluster network."""

from __future__ import annotations

import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest
import yaml

from e2e.cluster.client import Client
from tests.docs.doc_blocks import ROOT
from tests.e2e import faults, images
from tests.e2e.packages import Packages, pods_of
from tests.e2e.phases import Phase
from tests.e2e.tenants import BLUE, GREEN, run
from tests.stand_ins.installed_package import distribution
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]
PHASE = Phase.OWN_VALUES

_EXAMPLE: Final = ROOT / "examples" / "notes"
_REDIS_IMAGE: Final = "localhost/redis:1"
_LIBRARY: Final = "redis"
_BROKEN_START: Final = """
async def start(self):
    raise KeyError("REDIS_URL")
Notes.start = start
"""
_CLIENT: Final = """
import collections, os, socket, time
answers = collections.Counter()
while not os.path.exists("/tmp/enough"):
    try:
        with socket.create_connection(("notes.juneau.cluster.local", 7000), 60) as link:
            link.sendall(b"set c 1\\n\\n")
            answers[link.recv(99).decode().strip()] += 1
    except OSError as error:
        answers[repr(error)] += 1
    time.sleep(0.02)
os.unlink("/tmp/enough")
print(*answers, answers.total())
"""


def _files(more_code: str) -> dict[str, str]:
    code = (_EXAMPLE / "notes.py").read_text() + more_code
    return {"notes.py": code} | distribution("notes", "0.1.0", notes="notes:Notes")


def _redis_image(folder: Path) -> Path:
    """Make an image of this machine's redis-server and its libraries."""
    program = shutil.which("redis-server")
    assert program is not None
    for path in (program, *re.findall(r"(/\S+) \(", subprocess.check_output(["ldd", program], text=True))):
        (folder / path[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, folder / path[1:])
    return images.pack(_REDIS_IMAGE, folder)


@pytest.fixture(scope="module")
def notes(vpcs: Client, packages: Packages, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    work = tmp_path_factory.mktemp("notes")
    vpcs.load(_redis_image(work / "redis"))
    _, pod, service = yaml.safe_load_all((_EXAMPLE / "redis.yaml").read_text())
    pod["spec"]["containers"][0]["image"] = _REDIS_IMAGE
    vpcs.make_namespace("data")
    vpcs.apply(pod, service)
    packages.deploy("notes", packages.build("notes:1", _files(""), _LIBRARY))
    vpcs.kubectl("wait", "--for=condition=Ready", "pod/redis", "-n=data")
    yield vpcs
    packages.remove("notes")
    vpcs.kubectl("delete", "namespace", "data", "--wait=false")


def _send(cluster: Client, pod: str, line: str) -> str:
    script = f"printf '{line}\\n\\n' | curl -sS --max-time 20 telnet://notes.juneau.cluster.local:7000"
    return run(cluster, pod, "sh", "-c", script, check=False)


def test_each_vpc_has_its_own_keys_on_all_nodes(notes: Client) -> None:
    """Redis is on the node of one worker, and on another node for the other."""
    wait_until(lambda: _send(notes, f"{BLUE}1", "set a of blue") == "ok")
    wait_until(lambda: _send(notes, f"{GREEN}2", "set b of green") == "ok")
    for number in (1, 2):
        assert _send(notes, f"{BLUE}{number}", r"get b\nget a") == "of blue"
        assert _send(notes, f"{GREEN}{number}", r"get a\nget b") == "of green"


def test_the_built_in_dns_does_not_show_the_name_to_a_vpc_that_may_not_call_it(notes: Client) -> None:
    assert run(notes, f"{BLUE}1", "dig", "+short", "redis.data.svc.cluster.local") == ""


def test_a_release_whose_start_fails_stops_at_the_first_node_and_loses_no_request(
    notes: Client, packages: Packages, say: Callable[[str], None]
) -> None:
    pods = f"{BLUE}1", f"{GREEN}2"
    broken = packages.build("notes:broken", _files(_BROKEN_START), _LIBRARY)

    def workers() -> set[str]:
        return set(notes.kubectl("get", "pod", *pods_of("notes"), "-o=name").split())

    wait_until(lambda: all(_send(notes, pod, "set c 1") == "ok" for pod in pods))
    old = workers()

    with ThreadPoolExecutor() as threads:
        clients = [threads.submit(run, notes, pod, "python3", "-c", _CLIENT) for pod in pods]
        try:
            notes.kubectl("set", "image", "-n=notes", "daemonset/notes", f"worker={broken}")
            [new] = wait_until(lambda: workers() - old)
            cause = r"start notes in VPC \S+: KeyError: 'REDIS_URL'"
            wait_until(lambda: re.search(cause, notes.kubectl("logs", "-n=notes", new, check=False)))
            wait_until(lambda: re.search(cause, " ".join(faults.plugin(notes, "audit", None).split())))
            assert workers() == {*old, new}
        finally:
            notes.kubectl("rollout", "undo", "-n=notes", "daemonset/notes")
            wait_until(lambda: len(workers()) == len(old))
            for pod in pods:
                run(notes, pod, "touch", "/tmp/enough")

    assert workers() == old
    for client in clients:
        answers, _, count = client.result().rpartition(" ")
        say(f"requests during a broken release: {count}")
        assert answers == "ok"
