"""An application in a real worker: a new Secret under load, and a start that blocks."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.labcli import TWO_VPCS, pod
from tests.lab.workers_lab import worker
from tests.node.observe.scraped_metrics import scrape, total
from tests.programs import kept_connections, three_applications
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

MANIFESTS = TWO_VPCS + pod("blue", "blue")


def test_a_new_secret_replaces_the_worker_and_fails_no_request(lab):
    for name in ("code", "secret"):
        (lab.folder / name).mkdir()
    source = lab.write(Path(three_applications.__file__).read_text(), "code/shop.py")
    lab.write("old", "secret/key")
    services = [f"--service={source}:{name}" for name in ("Asgi", "Wsgi", "Aiohttp", "Handler")]
    lab.up(
        MANIFESTS, *services, f"--service-secret=shop={lab.folder}/secret", "--service-reload-on-secret=shop"
    )
    first_pid = worker(lab, "shop.py")["pid"]

    load = sys.executable, "-I", kept_connections.__file__, "3"
    with lab.start("lab", "exec", "blue", "--", *load, stdin=subprocess.PIPE) as client:
        assert client.stdout.readline() == "started\n", client.stderr.read()
        lab.write("bad", "secret/key")
        # Five starts fail, and the line names only three of them.
        wait_until(lambda: "the key is invalid; and 2 more (the previous version still serves)" in lab.log())
        assert worker(lab, "shop.py")["pid"] == first_pid

        lab.write("new", "secret/key")
        wait_until(lambda: not Path(f"/proc/{first_pid}").exists())
        outcomes = json.loads(client.communicate(timeout=120)[0])

    assert outcomes.keys() == {"old", "new", "handler: old", "handler: old bye", "handler: new"}
    wait_until(lambda: worker(lab, "shop.py")["events"]["worker.new_secret"] > 1)
    events = worker(lab, "shop.py")["events"]
    assert (events["worker.new_secret"], events.get("worker.restarts", 0)) == (2, 0)

    # The counts of both processes add up.
    text = scrape(lab)
    assert total(text, "service_http_requests_total", vpc="blue") == outcomes["old"] + outcomes["new"]
    assert total(text, "service_http_request_duration_seconds_count") == outcomes["old"] + outcomes["new"]


def test_no_worker_falls_back_to_its_default_key_when_the_secret_is_deleted(lab):
    for name in ("code", "secret"):
        (lab.folder / name).mkdir()
    source = lab.write(Path(three_applications.__file__).read_text(), "code/shop.py")
    key = lab.folder / "secret/key"
    key.write_text("old")
    secret = f"--service-secret=shop={key.parent}", "--service-reload-on-secret=shop"
    lab.up(MANIFESTS, f"--service={source}:Asgi", *secret)

    def key_in_use():
        return lab.in_pod("blue", "curl", "-sm30", "asgi.juneau.cluster.local/200/0").stdout

    def failed_checks():
        return worker(lab, "shop.py")["events"].get("worker.reload_failed", 0)

    def wait_for_failed_checks():
        before = failed_checks()
        wait_until(lambda: failed_checks() >= before + 2)

    # The successor keeps trying, and would succeed without the bad key.
    key.write_text("bad")
    wait_until(failed_checks)
    assert total(scrape(lab), "worker_events_total", event="worker.reload_failed") > 0
    key.unlink()
    wait_until(lambda: "the Secret is deleted or empty" in lab.log())
    wait_for_failed_checks()
    assert key_in_use() == "old"

    # Not even a crash starts a process without the key.
    pid = worker(lab, "shop.py")["pid"]
    assert pid > 1
    os.kill(pid, signal.SIGKILL)
    wait_for_failed_checks()
    assert worker(lab, "shop.py")["pid"] == 0

    key.write_text("new")
    wait_until(lambda: key_in_use() == "new")


BLOCKING = """
import os, time
from juneau.services import VpcService

async def app(scope, receive, send):
    if scope["type"] == "lifespan":
        await receive()
        {startup}
        return await send(dict(type="lifespan.startup.complete"))
    await send(dict(type="http.response.start", status=200))
    await send(dict(type="http.response.body", body=b"loaded"))

class Shop(VpcService, app=app, start_timeout_s={timeout_s}):
    offset = 5
"""


def up(lab, *options, startup, timeout_s=600):
    source = lab.write(BLOCKING.format(startup=startup, timeout_s=timeout_s), "shop.py")
    return lab.run("lab", "up", "--detach", "-f", lab.write(MANIFESTS), f"--service={source}:Shop", *options)


def test_a_lifespan_may_block_for_longer_than_a_handler(lab):
    done = up(lab, startup="time.sleep(12)")  # a handler gets 10 s
    assert done.returncode == 0, done.stderr
    assert lab.ok_in_pod("blue", "curl", "-s", "10.80.0.5:8000") == "loaded"


@pytest.mark.parametrize(
    ("startup", "cause"),
    [
        ("time.sleep(600)", "blocked its event loop beyond start_timeout_s"),
        ("os._exit(3)", "ended with status 3"),
    ],
)
def test_a_lab_names_what_has_ended_a_worker_in_its_lifespan(lab, startup, cause):
    assert f"{cause} during its start" in up(lab, startup=startup, timeout_s=1).stderr


def test_a_lab_waits_for_a_start_only_as_long_as_it_was_told(lab):
    done = up(lab, "--timeout=3s", startup="time.sleep(600)")
    assert done.returncode == 1
    assert "is still starting shop (--timeout waits longer)" in done.stderr
