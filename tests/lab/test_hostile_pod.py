"""A Pod attacks its service. Another VPC gets all answers; the bench judges their latency and the memory."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import quantiles

import pytest

from juneau.netstack.limits import MIB
from tests.harness.measurements import effort, measure
from tests.lab.isolated_host import isolated_host
from tests.lab.labcli import NO_DNS_CACHE, TWO_VPCS, LabCli, pod, resident
from tests.lab.worker_clients import DNS, QUERY

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.measures]

SERVICES = Path(__file__).with_name("hostile_handlers.py")
ATTACKS = str(Path(__file__).with_name("pod_attacks.py"))
ATTACK_S = effort(test=0.2, bench=2)
GROWTH = {
    **dict.fromkeys(("superframes", "dns_bursts", "no_acks", "undo", "filters"), "pod_attack.memory"),
    "silent_tls": "pod_attack.memory_tls",
    "unread": "pod_attack.memory_unread",
}
"""Attacks, and the limits for the memory that they take."""

CLIENT = f"""
import json, select, socket, sys
worker = socket.create_connection(("10.80.0.3", 9101), 60)
daemon = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
daemon.settimeout(60)
daemon.connect({DNS})
took = {{worker: [], daemon: []}}
print("ready", flush=True)
while len(took[daemon]) < 20 or not select.select([sys.stdin], [], [], 0.002)[0]:
    for link in took:
        began = clock()
        link.sendall({QUERY})
        assert link.recv(512).startswith({QUERY[:2]})
        took[link].append((clock() - began) * 1000)
print(json.dumps(list(took.values())))
"""
CONNECTOR = """
import json, select, socket, sys, time
took = []
print("ready", flush=True)
while len(took) < 20 or not select.select([sys.stdin], [], [], 0.002)[0]:
    began = time.monotonic()
    with socket.create_connection(("10.80.0.3", 9101), 60) as link:
        link.sendall(b"x")
        assert link.recv(1) == b"x"
    took.append((time.monotonic() - began) * 1000)
print(json.dumps(took))
"""
"""Unlike `CLIENT`, it counts the time in which the worker waits for a CPU."""


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    pods = pod("blue", "blue", "10.80.0.10") + pod("green", "green", "10.80.0.10")
    with isolated_host(tmp_path_factory.mktemp("hostile")) as lab:  # there, the Pods never share a TAP queue
        lab.up(
            TWO_VPCS + pods, "--service", f"{SERVICES}:Target", "--service", f"{SERVICES}:Tls", NO_DNS_CACHE
        )
        yield lab


def start(lab: LabCli, where: str, *arguments: str) -> subprocess.Popen[str]:
    """Run Python in a Pod, until `finish`."""
    process = lab.start_in_pod(where, sys.executable, *arguments, stdin=subprocess.PIPE)
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n", process.communicate(timeout=60)
    return process


def finish(process: subprocess.Popen[str]) -> str:
    output, errors = process.communicate(timeout=280)
    assert process.returncode == 0, errors
    return output


@contextmanager
def harmless(lab: LabCli, growth: str = "pod_attack.memory") -> Iterator[None]:
    """Check that another VPC gets an answer to each request during the body."""
    pids = lab.pids()
    with start(lab, "green", "-c", lab.clock() + CLIENT) as client:
        before = resident(*pids)
        yield
        for took in json.loads(finish(client)):
            measure("pod_attack.p99", quantiles(took, n=100)[98])
    measure(growth, (resident(*pids) - before) / MIB)


@pytest.mark.parametrize("attack", GROWTH)
def test_another_vpc_during_an_attack(target: LabCli, attack: str) -> None:
    with start(target, "blue", ATTACKS, attack) as attacker:
        with harmless(target, GROWTH[attack]):
            print(file=attacker.stdin, flush=True)
            time.sleep(ATTACK_S)
            assert attacker.stdout.readline() == "one round is done\n", finish(attacker)
        found = finish(attacker)
    if attack == "no_acks":
        assert float(found) > 40
        measure("pod_attack.user_timeout", float(found))
    elif attack == "undo":
        measure("pod_attack.undo_prepared", int(found))


def test_a_worker_answers_during_a_flood_of_dns(target: LabCli) -> None:
    _, built_in, *workers = target.pids()
    assert {os.getpriority(os.PRIO_PROCESS, pid) for pid in workers} == {
        os.getpriority(os.PRIO_PROCESS, built_in)
    }
    with start(target, "blue", ATTACKS, "dns_gso_flood") as attacker, harmless(target):
        print(file=attacker.stdin, flush=True)
        assert attacker.stdout.readline() == "one round is done\n", finish(attacker)
        with start(target, "green", "-c", CONNECTOR) as client:
            time.sleep(2 * ATTACK_S)
            measure("dns_flood.worker", quantiles(json.loads(finish(client)), n=100)[98])
        finish(attacker)


def test_a_new_pod_with_an_old_address_is_answered_on_its_own_interface(target: LabCli) -> None:
    """It uses a new port, then those of the Pod before: as many connections as a Pod may have."""
    manifest = target.write(pod("blue", "blue", "10.80.0.10"), "blue.yaml")
    with harmless(target):
        target.ok_in_pod("blue", sys.executable, ATTACKS, "old_ports", "20001")
        target.ok("delete", "-f", manifest)
        target.ok("apply", "-f", manifest)
        target.ok("wait", "pod", "blue")
        target.ok_in_pod("blue", sys.executable, ATTACKS, "old_ports", "20000")
