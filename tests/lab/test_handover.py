"""A second node daemon replaces the first, as in a DaemonSet with `maxSurge`.

The test plays the kubelet. A process group stands for a container. The lab's worker outlasts all daemons.
"""

from __future__ import annotations

import os
import re
import signal
import time
from contextlib import nullcontext

import pytest

from juneau.node.process.node_lock import socket_path
from juneau.packetplane.bpf import abi
from tests.harness.measurements import effort, measure
from tests.lab.daemon_containers import SERVING, Container, Node, with_fault
from tests.lab.labcli import pod
from tests.lab.services_lab import (
    DNS,
    ECHO,
    HERE,
    check_new_pod,
    no_connection_lost,
    no_query_lost,
    services_lab,
)
from tests.lab.worker_containers import Version
from tests.manifests.manifest_text import service
from tests.stand_ins.refusing_nft import refuse
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = [pytest.mark.root, pytest.mark.slow]

STEPS = {
    "before": ("new", "asking the running daemon"),
    "asked": ("old", "another daemon asks"),
    "locked": ("new", "has the node's lock"),
    "after": ("new", SERVING),
}
"""Which daemon stops, and before which line of its log."""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with services_lab(tmp_path_factory.mktemp("handover")) as lab:
        node = Node(lab)
        try:
            node.start()
            yield node
        finally:
            for container in node.containers:
                container.kill()
            os.kill(node.first, signal.SIGKILL)


@pytest.fixture
def node(shared):
    known = [each for each in shared.containers if each is not shared.active]
    yield shared
    for container in (each for each in shared.containers if each not in known):
        print(log := container.log())
        assert log.count("Traceback") == log.count("RuntimeError: a planted defect")


@pytest.mark.measures
def test_an_upgrade_loses_no_query_and_no_connection(node):
    """Only a fifth of the bench's queries are forwarded: 1,000 a second would saturate a slow core."""
    lab, old = node.lab, node.active
    with (
        no_query_lost(lab, ECHO),
        no_query_lost(lab, DNS, rate=200) as forwarded,
        no_query_lost(lab, DNS, rate=effort(test=100, bench=800), domain="svc.cluster.local") as local,
    ):
        with no_connection_lost(lab):
            node.active = new = Container(node)
            wait_until(new.is_ready)
            assert old.is_ready(), "Kubernetes deletes an old Pod that is not ready"
            old.backdate_heartbeat()
            wait_until(lambda: old.passes("livenessProbe"))
            old.process.terminate()
            wait_until(lambda: "exiting when 1 connections" in old.log())  # the worker keeps the other
        with no_connection_lost(lab):  # these begin during the drain, and outlast it
            assert old.process.wait(120) == 0
            wait_until_gone(node.draining)
    assert '"reporter":"proxy"' in old.log().partition("exiting when")[2].replace(" ", "")
    measure("handover.slowest", max(forwarded["slowest_ms"], local["slowest_ms"]))
    wait_until_gone(lambda: node.draining(abi.HANDOVER_FLOW_MAP))


@pytest.mark.parametrize(
    ("fault", "error"),
    [("resolver", "DNS does not resolve"), ("firewall", "nftables")],
)
def test_a_broken_version_gets_no_packet(node, fault, error, monkeypatch, tmp_path):
    if fault == "firewall":
        refuse(monkeypatch, tmp_path, "gateway_never")
    old, pids = node.active, node.lab.pids()
    served = old.log().count(SERVING)
    with no_query_lost(node.lab, DNS, ECHO), no_connection_lost(node.lab):
        new = Container(node, fault=fault)
        assert new.process.wait(150) == 1
        assert old.is_ready()
        wait_until(lambda: old.log().count(SERVING) > served)
    assert error in new.log().partition("error: take over the node: ")[2]
    wait_until(lambda: node.lab.pids() == pids)  # the worker attaches again


def test_dns_does_not_wait_for_a_slow_worker_once_the_old_services_are_gone(node):
    lab, served = node.lab, node.active.log().count(SERVING)
    _, services, *_ = lab.pids()
    os.kill(node.launcher, signal.SIGSTOP)
    try:
        new = Container(node, fault="patient")
        wait_until(lambda: "has the node's lock" in new.log() and lab.status()["servicesPid"])
        os.kill(services, signal.SIGKILL)
        wait_until(lambda: "NXDOMAIN" in lab.in_pod("a", "dig", "+time=1", "+tries=1", "x.example").stdout)
        assert not new.is_ready()
        new.kill()
    finally:
        os.kill(node.launcher, signal.SIGCONT)
    wait_until(lambda: node.active.log().count(SERVING) > served)


def test_a_slow_service_stops_its_own_rollout_and_nothing_else(node):
    lab, old = node.lab, node.active
    neighbour = f"--service={HERE}/well_behaved_service.py:Neighbour"
    with (
        Version(lab, "slow", neighbour, **with_fault(lab, "slow start")) as slow,
        no_query_lost(lab, DNS, ECHO),
        no_connection_lost(lab),
    ):
        waiting = wait_until(lambda: re.search(r"process (\d+) waits for SIGUSR2", slow.log()))
        node.active = Container(node)
        wait_until(node.active.is_ready)

        late = service("late", "{type: ExternalName, externalName: new.example}", "blue")
        lab.ok("apply", "-f", lab.write(late + pod("meanwhile", "blue"), "pod.yaml"))
        lab.ok("wait", "pod", "meanwhile")
        dig = "dig", "late.default.svc.cluster.local", "CNAME"
        wait_until(lambda: "new.example" in lab.in_pod("meanwhile", *dig).stdout)

        assert not slow.is_ready()
        os.kill(int(waiting[1]), signal.SIGUSR2)
        slow.wait_ready()
        check_new_pod(lab, "meanwhile")
    old.kill()
    wait_until(lambda: lab.pids()[2] not in (0, int(waiting[1])))  # the lab's worker has stood by


def test_a_deleted_daemon_serves_until_its_successor_does(node):
    """The successor is stopped just before it asks, so that the speed of the machine does not matter."""
    node.lab.write(STEPS["before"][1], "stop")
    old, node.active = node.active, Container(node)
    wait_until(node.active.is_stopped)
    with no_query_lost(node.lab, DNS, ECHO):
        old.process.terminate()
        wait_until(lambda: "in case another daemon starts" in old.log())
        time.sleep(1)
        node.active.process.send_signal(signal.SIGCONT)
        assert old.process.wait(120) == 0
    wait_until(node.active.is_ready)


def test_a_deleted_daemon_waits_beyond_its_15_seconds_for_a_successor_that_still_imports(node):
    old = node.active
    node.active = Container(node, fault="slow imports")
    wait_until(node.active.is_stopped)

    old.process.terminate()
    wait_until(lambda: "serving on, because another daemon is starting" in old.log())
    with no_query_lost(node.lab, DNS, ECHO):
        node.active.process.send_signal(signal.SIGCONT)
        assert old.process.wait(120) == 0
    wait_until(node.active.is_ready)


def test_a_new_daemon_that_is_deleted_gives_the_node_back(node):
    pids = node.lab.pids()
    with no_query_lost(node.lab, DNS, ECHO), no_connection_lost(node.lab):
        new = Container(node)
        wait_until(new.is_ready)
        new.process.terminate()
        assert new.process.wait(120) == 0
    wait_until(lambda: node.lab.pids() == pids)


@pytest.mark.parametrize("victim", ["new", "old"])
@pytest.mark.parametrize("step", STEPS)
def test_the_node_serves_after_either_side_is_killed(node, step, victim):
    """Nothing is lost, unless the victim's services have the addresses."""
    lab, (stopping, line), name = node.lab, STEPS[step], f"{step}-{victim}"
    served = node.active.log().count(SERVING) - (step == "before") if victim == "new" else 0
    lab.write(line, "stop")
    with (
        no_query_lost(lab, DNS, ECHO) if victim == "new" and step != "after" else nullcontext(),
        no_connection_lost(lab) if victim == "new" else nullcontext(),
    ):
        sides = {"old": node.active, "new": Container(node)}
        wait_until(sides[stopping].is_stopped)
        assert not sides["new"].is_ready()
        sides[stopping].backdate_heartbeat()
        assert not sides[stopping].passes("livenessProbe")
        lab.ok("apply", "-f", lab.write(pod(name, "blue"), "pod.yaml"))
        sides.pop(victim).kill()
        [node.active] = sides.values()
        node.active.process.send_signal(signal.SIGCONT)
        wait_until(lambda: node.active.is_ready() and node.active.log().count(SERVING) > served)
    check_new_pod(lab, name)
    lab.ok("delete", "pod", name, "--no-wait")


def test_beside_a_release_without_a_handover_it_is_ready_and_waits_and_a_defect_spares_the_services(node):
    """Such a daemon holds the same lock, but has no socket. tests/e2e has a real one."""
    socket_path(node.lab.state.control).unlink()
    node.lab.write(SERVING, "stop")
    old, node.active = node.active, Container(node, "--respawn", fault="exception")
    wait_until(node.active.is_ready)
    assert node.lab.status()["nodePid"] == old.process.pid
    old.process.terminate()
    assert old.process.wait(120) == 0
    wait_until(lambda: SERVING in node.active.log())
    assert "has crashed: starting it again" in node.active.log()
    assert f"go on in process {node.lab.status()['servicesPid']}" in node.active.log()
    check_new_pod(node.lab, "last")
