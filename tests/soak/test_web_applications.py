"""examples/flags and a Django project use one PostgreSQL while 300 VPCs come and go.

Their workers are killed once. Afterwards, what each of them holds must level off.
"""

import json
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

import pytest

from bench.peers import postgres
from tests.docs.doc_blocks import ROOT
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import pod, resident
from tests.manifests.manifest_text import subnet, vpc
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.root, pytest.mark.timeout(1800)]

PROJECT = Path(__file__).with_name("django_project")
SERVICES = f"--service={ROOT}/examples/flags/flags.py:Flags", f"--service={PROJECT}/service.py:Notes"
URLS = "flags.juneau:8000/flags", "10.80.0.9:8000/notes"
CURL = "curl", "-fsSm120", "--noproxy", "*"

STAYING = [f"staying{number}" for number in range(30)]
PASSING = [f"passing{number}" for number in range(10)]  # each round makes new VPCs with these names
ROUNDS = 30
KILLED_IN_ROUND = 5
# 150 VPCs lie between the compared rounds, so a leak of 55 KiB or a twentieth of a file for each would show.
ALLOWED_GROWTH = {"MiB": 8, "threads": 6, "files": 6, "connections": 6}


def tenants(names):
    return "".join(f"---\n{vpc(name)}---\n{subnet(name, name)}{pod(name, name)}" for name in names)


def create_tables(lab):
    variables = "NOTES_DATABASE=127.0.0.1", "DJANGO_SETTINGS_MODULE=notes.settings", f"PYTHONPATH={PROJECT}"
    lab.ok_in_pod("postgres", "env", *variables, sys.executable, "-m", "django", "migrate", "--run-syncdb")


def write_and_read(lab, name, text):
    for url in URLS:
        lab.ok_in_pod(name, *CURL, "-Z", "--parallel-immediate", "-XPUT", f"{url}/{text}.[1-3]?enabled=true")
        rows = json.loads(lab.ok_in_pod(name, *CURL, url))
        assert sorted(rows) == [f"{text}.1", f"{text}.2", f"{text}.3"], "it has only its own rows"


def wait_until_served(lab):
    wait_until(lambda: all(lab.in_pod(name, *CURL, url).returncode == 0 for name in STAYING for url in URLS))


def run_round(lab, number):
    manifest = lab.write(tenants(PASSING), "passing.yaml")
    lab.ok("apply", "-f", manifest)
    pods = len(STAYING) + len(PASSING) + 1  # and the database
    wait_until(lambda: [row["phase"] for row in lab.status()["pods"]] == ["Running"] * pods)

    with ThreadPoolExecutor(pods) as pool:
        calls = [pool.submit(write_and_read, lab, name, f"{name}-{number}") for name in PASSING]
        calls += [pool.submit(write_and_read, lab, name, name) for name in STAYING[number % 3 :: 3]]
    for call in calls:
        call.result()

    lab.ok("delete", "-f", manifest)


def held_by(pid):
    return {
        "MiB": resident(pid) >> 20,
        "threads": len(os.listdir(f"/proc/{pid}/task")),
        "files": len(os.listdir(f"/proc/{pid}/fd")),
        "connections": postgres.count_connections(pid),
    }


def test_memory_threads_files_and_connections_level_off(tmp_path, require, figure):
    require("" if postgres.find_programs() else "no PostgreSQL")
    samples = {}

    with postgres.manifests() as database, isolated_host(tmp_path) as lab:
        lab.up(database + tenants(STAYING), *SERVICES)
        create_tables(lab)
        wait_until_served(lab)

        for number in range(ROUNDS):
            if number == KILLED_IN_ROUND:
                for worker in lab.status()["workers"]:
                    assert worker["pid"] > 0
                    os.kill(worker["pid"], signal.SIGKILL)
                wait_until_served(lab)

            run_round(lab, number)
            for worker in lab.status()["workers"]:
                for what, amount in held_by(worker["pid"]).items():
                    samples.setdefault((worker["name"], what), []).append(amount)

        restarts = [worker["events"]["worker.restarts"] for worker in lab.status()["workers"]]

    for (name, what), amounts in samples.items():
        figure(f"{name}, {what} after each round: {' '.join(map(str, amounts))}")
    assert restarts == [1, 1]
    for (name, what), amounts in samples.items():
        # A sample is lower if the VPCs of its round were already collected.
        earlier = max(amounts[10:15])
        last = median(amounts[25:30])
        assert 0 < last <= earlier + ALLOWED_GROWTH[what], (name, what, amounts)
