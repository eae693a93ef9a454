"""Tests the VXLAN overlay between two nodes for firewall and MTU problems, with `juneau.node.vxlan_check`."""

from __future__ import annotations

import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import IPv4Address
from threading import Timer

from juneau.cli.kubectl.cluster_client import DAEMON, SYSTEM, TIMEOUT_S, Cluster, ClusterError, last_error
from juneau.cli.kubectl.findings_report import Finding
from juneau.control.api.resources import Node


def check(cluster: Cluster, one: str, other: str) -> Iterator[Finding]:
    token = secrets.token_hex(8)
    with _started(cluster, one, other, token) as first, _started(cluster, other, one, token) as second:
        processes = {one: first, other: second}
        ports = _step(processes)
        addresses = _step(processes)
        sent = _step(processes)
        received = _step(processes)
    if ports[one] != ports[other]:
        cause = f"the overlay has UDP port {ports[one]} on node {one}, but {ports[other]} on node {other}"
        advice = f"kubectl rollout status -n {SYSTEM} daemonset/{DAEMON}: all need the same port"
        if abs(ports[one] - ports[other]) == 1:
            advice += "; the higher one may be WireGuard's: kubectl juneau audit shows which nodes encrypt"
        yield Finding(cause, advice)
        return
    for source, target in ((one, other), (other, one)):
        way = f"do not pass the overlay from node {source} to node {target}"
        used = IPv4Address(addresses[source])
        known = cluster.find(Node, source).internal_ip
        if used.is_unspecified:
            yield Finding(
                f"packets {way}: node {source} has no route there", "correct the routes of this node"
            )
        elif str(used) != known:
            cause = f"packets {way}: it sends from {used}, not from its InternalIP {known}"
            yield Finding(cause, "correct the source of its route, or --node-ip of its kubelet")
        elif not received[target]:
            yield Finding(
                f"packets {way}", f"check that the firewalls between them pass UDP port {ports[source]}"
            )
        elif received[target] < sent[source]:
            advice = "raise the MTU of the network between them, or lower the chart's node.mtu for new Pods"
            yield Finding(f"packets of {sent[source]} bytes {way}, but small ones do", advice)


@contextmanager
def _started(cluster: Cluster, node: str, other: str, token: str) -> Iterator[subprocess.Popen[bytes]]:
    program = ["python3", "-m", "juneau.node.tunnel_check", cluster.find(Node, other).internal_ip, token]
    command = [*cluster.program, *cluster.exec_arguments(node, "--stdin"), *program]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0) as process:
        limit = Timer(TIMEOUT_S, process.kill)
        limit.start()
        try:
            yield process
        finally:
            process.communicate()
            limit.cancel()


def _step(processes: dict[str, subprocess.Popen[bytes]]) -> dict[str, int]:
    """Read the next number that the test process of each node prints, and then let all processes continue.

    `processes` and the result are keyed by node name. Raise ClusterError if a process has exited instead.
    """
    found = {}
    for node, process in processes.items():
        assert process.stdout is not None
        assert process.stderr is not None
        line = process.stdout.readline()
        if not line:
            raise ClusterError(f"node {node}: {last_error(process.stderr.read().decode(errors='replace'))}")
        found[node] = int(line)
    for process in processes.values():
        assert process.stdin is not None
        with suppress(BrokenPipeError):  # the next step reports it
            process.stdin.write(b"\n")
    return found
