"""An operator checks a node beforehand, and is told of a kernel that rejects the BPF programs."""

import re

import pytest

from bench.peers.encrypted_nodes import kernel_has_wireguard
from tests.e2e.doc_commands import follow

pytestmark = pytest.mark.cluster

REJECTED_DAEMON = """
import errno, runpy
from juneau.packetplane.bpf import prog_load

def reject(*arguments):
    raise OSError(errno.E2BIG, "Argument list too long")

prog_load._Loading.load = reject
runpy.run_module("juneau.cli.main", run_name="__main__")
"""


def daemon_on(cluster, node, field):
    where = "-n=juneau-system", "-l=app=juneau-node", f"--field-selector=spec.nodeName={node}"
    return cluster.kubectl("get", "pods", *where, f"-o=jsonpath={{.items[0].{field}}}")


def test_the_guides_command_runs_doctor_on_a_chosen_node(juneau, monkeypatch):
    node = juneau.nodes[1].name
    monkeypatch.setenv("NODE", node)
    monkeypatch.setenv("IMAGE", daemon_on(juneau, node, "spec.containers[0].image"))
    printed = follow(juneau, "check a node")
    assert "ok    BPF programs: the kernel accepts them" in printed
    assert "ok    CNI plugins" in printed
    warnings = re.findall(r"^warn +([^:]*)", printed, re.MULTILINE)
    assert warnings == ([] if kernel_has_wireguard() else ["WireGuard"])


def test_a_daemon_whose_programs_are_rejected_writes_an_event(juneau):
    """It starts beside the node's daemon, as in a rollout."""
    node = juneau.nodes[1].name
    command = "python3", "-c", REJECTED_DAEMON, "node", f"--name={node}", "--take-over"
    pod = daemon_on(juneau, node, "metadata.name")
    printed = juneau.kubectl("exec", "-n=juneau-system", pod, "--", *command, check=False)
    try:
        cause = "load program pod_egress: Argument list too long on Linux"
        assert cause in printed
        assert cause in juneau.kubectl("describe", "node", node)
    finally:
        juneau.kubectl("delete", "events", "-n=default", "--field-selector=reason=KernelRejectsPrograms")
