"""Readiness and the packages' own metrics, from real workers to the commands and the scrape of a lab."""

import os
import shutil
import signal
import subprocess
import sys

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.node.observe.scraped_metrics import scrape, total
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.slow]

SERVICE = """
from prometheus_client import Histogram
from juneau.services import VirtualService, get_readiness

WAIT = Histogram("wait_seconds", "Help.", buckets=[1])

class {name}(VirtualService):
    offset, tcp_ports, state_per_vpc = {offset}, (7,), True

    async def handle_tcp(self, reader, writer):
        WAIT.observe(0.5)
        if reason := await reader.read():
            get_readiness().set_not_ready(reason.decode())
        else:
            get_readiness().set_ready()
        writer.write(b"ok")
"""
CLIENT = """
import socket, sys
with socket.create_connection((sys.argv[1], 7), 60) as sock:
    sock.sendall(sys.argv[2].encode())
    sock.shutdown(socket.SHUT_WR)
    print(sock.makefile().read(), end="")
"""
OFFSETS = {"shop": 20, "bank": 21, "quiet": 22}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    lab = LabCli(tmp_path_factory.mktemp("watching"))
    options = ["--service-metrics=shop", "--service-metrics=bank", "--service-workers=shop=2"]
    for name, offset in OFFSETS.items():
        path = lab.write(SERVICE.format(name=name.title(), offset=offset), f"{name}.py")
        options.append(f"--service={path}:{name.title()}")
    lab.up(TWO_VPCS + pod("blue", "blue") + pod("green", "green"), *options)
    yield lab
    lab.ok("lab", "down")


def call(lab, client, name, reason=""):
    return lab.in_pod(client, sys.executable, "-c", CLIENT, f"10.80.0.{OFFSETS[name]}", reason).stdout == "ok"


def counts(text):
    samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
    return {
        (each.labels["package"], each.labels["worker"]): each.value
        for each in samples
        if each.name == "wait_seconds_bucket" and each.labels["le"] == "1.0"
    }


def test_each_worker_of_an_allowed_package_has_its_series_also_after_a_restart(shared):
    for client, name in [("blue", "shop"), ("green", "shop"), ("blue", "bank"), ("blue", "quiet")] * 2:
        assert call(shared, client, name)
    expected = {("shop", "1"): 2, ("shop", "2"): 2, ("bank", "1"): 2}
    wait_until(lambda: counts(scrape(shared)) == expected)
    text = scrape(shared)
    assert text.count("# TYPE wait_seconds histogram") == text.count("\nprocess_open_fds") == 1
    assert total(text, "package_metrics_problems") == 0
    if shutil.which("promtool"):
        subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True, timeout=60)
    [second] = [each for each in shared.status()["workers"] if each["name"].endswith("#2")]
    os.kill(second["pid"], signal.SIGKILL)
    wait_until(lambda: counts(scrape(shared)) == expected | {("shop", "2"): 0})


def test_a_service_that_is_not_ready_in_one_vpc_shows_it_and_answers(shared):
    def ready():
        text = scrape(shared)
        return [total(text, "service_ready", service="quiet", vpc=vpc) for vpc in ("blue", "green")]

    assert call(shared, "blue", "quiet", "the database is away")
    assert ready() == [0, 1]
    assert [row.get("notReady") for row in shared.json("services", "quiet")] == ["the database is away", None]
    for command in (["services"], ["lab", "status"]):
        assert shared.ok(*command).count("not ready: the database is away") == 1
    assert "quiet in VPC blue is not ready: the database is away" in shared.ok("lab", "logs", "quiet.py")
    assert call(shared, "blue", "quiet")
    assert ready() == [1, 1]
