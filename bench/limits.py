"""`make limits`: limits on time and memory, in situations that the tests set up.

It runs the tests with the marker `measures`, one at a time and for longer, and judges the worst figure of
each kind (tests/harness/measurements.py). Arguments go to pytest: `-k flood`, `-m cluster`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from bench import machine
from bench.model import ROOT
from bench.report import markdown
from juneau.netstack.limits import MIB, Limits


class Limit(NamedTuple):
    most: float
    unit: str
    what: str


LIMITS: Final = {
    "change.dns": Limit(1, "s", "from a changed name to its new answer"),
    "change.settings": Limit(1, "s", "until a service uses changed settings"),
    "change.revoked_endpoint": Limit(2, "s", "until a revoked permission ends connections"),
    "change.revoked_gateway": Limit(2, "s", "the same for a NATGateway, its route and its private CIDRs"),
    "change.between_vpcs": Limit(2, "s", "the same for ClusterIPs, peerings and routes"),
    "change.backend_gone": Limit(2, "s", "until the connections of a deleted backend are reset"),
    "change.waiting_client": Limit(3, "s", "the same for a client that sends nothing"),
    "change.new_udp_backend": Limit(2, "s", "until a UDP client reaches a new backend"),
    "change.many_backends": Limit(2, "s", "longest wait of 200 clients, 10 new backends a second"),
    "change.beside_stubborn_handler": Limit(0.5, "s", "a new Pod, while a handler ignores its cancellation"),
    "restart.download_pause": Limit(1, "s", "pause of a download while the node daemon restarts"),
    "handover.slowest": Limit(100, "ms", "slowest of 1,000 uncached DNS queries a second during an upgrade"),
    "stopped_daemon.slowest": Limit(100, "ms", "slowest answer while the daemon is stopped for a minute"),
    "node.restored": Limit(2, "s", "until rules, routes and tables that others removed are back"),
    "api.dead_connection": Limit(20, "s", "until a watch on a dead connection delivers changes again"),
    "pod_attack.p99": Limit(20, "ms", "another VPC's requests while a Pod attacks a service"),
    "pod_attack.memory": Limit(32, "MiB", "growth of the node meanwhile"),
    "pod_attack.memory_tls": Limit(128, "MiB", "the same with silent TLS clients"),
    "pod_attack.memory_unread": Limit(Limits().send_queue_bytes / MIB, "MiB", "the same with unread answers"),
    "pod_attack.user_timeout": Limit(150, "ms", "until a user timeout of 50 ms ends a connection"),
    "pod_attack.undo_prepared": Limit(1_000, "segments", "acknowledged too early; more spoil the attack"),
    "worst_object.dns": Limit(20, "ms", "p99 of another tenant's DNS beside the largest object of a kind"),
    "worst_object.change": Limit(1, "s", "until a change of that tenant takes effect"),
    "syn_flood.p99": Limit(50, "ms", "another VPC's handshakes during a SYN flood"),
    "syn_flood.memory": Limit(32, "MiB", "growth of the node meanwhile"),
    "syn_flood.read": Limit(90, "%", "SYNs of the fastest flood that are read; more: it is no overload"),
    "dns_flood.p99": Limit(20, "ms", "another Pod's forwarded queries during a flood of forwarded names"),
    "dns_flood.worker": Limit(20, "ms", "p99 of another VPC's connections to a worker during a flood of DNS"),
    "dns_flood.memory": Limit(32, "MiB", "growth of the built-in services meanwhile"),
    "proxy_flood.dns": Limit(10, "ms", "p90 of another VPC's DNS while 200 connections flood the proxy"),
    "proxy_flood.proxy": Limit(100, "ms", "p90 of its requests through the proxy"),
    "syslog_flood.dns": Limit(5, "ms", "what a flood of syslog messages adds to the median of DNS"),
    "bad_service.p99": Limit(20, "ms", "other services while one blocks, crashes or attacks"),
    "bad_service.worst": Limit(200, "ms", "their slowest answer"),
    "bad_service.memory": Limit(16, "MiB", "growth of the node daemon meanwhile"),
    "bad_service.reset": Limit(3, "s", "until the clients of a killed worker are reset"),
    "stalled_downloads.memory": Limit(50, "%", "of a worker's, if 100 VPCs each try 100 stalled downloads"),
    "stalled_uploads.memory": Limit(50, "%", "the same with uploads; a further VPC's download completes"),
    "stalled_uploads.admitted": Limit(80, "%", "the same if all connect first; their handlers never end"),
    "busy_vpcs.timer": Limit(1, "s", "delay of a timer beside 100 busy VPCs and a flood of datagrams"),
    "two_workers.cost": Limit(1.05, "times", "a request's CPU time in two workers, against one equally busy"),
    "two_workers.time": Limit(1 / 1.2, "times", "their time for the same number of requests"),
    "worker.message": Limit(10, "ms", "reading the most expensive message of a worker"),
    "turn.new_vpc": Limit(100, "ms", "longest event loop iteration for a VPC with 1,000 Subnets"),
    "turn.diagnostics": Limit(20, "ms", "the same for long lists of connections, flows and metrics"),
    "turn.tasks": Limit(30, "ms", "the same while a worker lists 20,000 tasks for `juneau tasks`"),
    "connections.memory": Limit(8, "MiB", "growth after 2,000 connections in a row"),
    "many_subnets.start": Limit(120, "s", "until all services answer in 1,000 new Subnets"),
    "many_subnets.memory": Limit(200, "KiB", "for each of them, after use"),
    "many_subnets.change": Limit(1_000, "ms", "p99 from a new Service to its answer beside them"),
    "routes.cost": Limit(1.1, "times", "a packet with 10,000 routes, compared with 10"),
    "run.overhead": Limit(5, "s", "what `juneau run` adds to a command"),
    "bpf.load": Limit(2, "s", "CPU time to load the compiled BPF programs"),
    "resolver.answer": Limit(5, "s", "a C library's lookup, with an upstream server that forges replies"),
    "resolver.failure": Limit(13, "s", "the same if it fails: glibc tries twice, 4.5 s each"),
    "ntp.offset": Limit(10, "ms", "error of the time that a Pod gets"),
    "ntp.dispersion": Limit(100, "ms", "root dispersion of chronyd in a Pod"),
    "leader.killed": Limit(15, "s", "until another controller leads (-m api)"),
    "leader.stopped": Limit(10, "s", "the same if the leader has exited cleanly (-m api)"),
    "cluster.pause": Limit(1, "s", "pause of Pods' traffic while node daemons restart (-m cluster)"),
    "cluster.drain": Limit(18, "s", "end of a node daemon whose last client stays for 5 s (-m cluster)"),
    "cluster.dns_killed": Limit(3, "s", "pause of DNS if they are killed (-m cluster)"),
    "cluster.dns_new_pod": Limit(30, "s", "pause of DNS during an upgrade without a handover (-m cluster)"),
    "cluster.handover": Limit(100, "ms", "slowest DNS query during helm upgrade and rollback (-m cluster)"),
}

Figures = Mapping[str, Sequence[float]]


def collect(arguments: Sequence[str]) -> tuple[Figures, int]:
    """Run the tests. Return their figures, and the exit status of pytest."""
    found = defaultdict(list)
    with tempfile.NamedTemporaryFile("r") as file:
        command = [sys.executable, "-m", "pytest", "-q", "-m", "not api and not cluster", *arguments]
        done = subprocess.run(command, cwd=ROOT, env=os.environ | {"JUNEAU_FIGURES": file.name}, check=False)
        for name, value in map(json.loads, Path(file.name).read_text().splitlines()):
            found[name].append(value)
    return found, done.returncode


def missed(figures: Figures) -> list[str]:
    return [name for name, values in figures.items() if max(values) > LIMITS[name].most]


def table(figures: Figures) -> str:
    rows = []
    for name, (most, unit, what) in LIMITS.items():
        if values := figures.get(name):
            numbers = str(len(values)), f"{median(values):.3g}", f"{max(values):.3g}", f"{most:g} {unit}"
            rows.append([name, *numbers, "MISSED" if name in missed(figures) else "met", what])
    text = markdown(("figure", "samples", "median", "worst", "limit", "", "what"), rows)
    if left := [name for name in LIMITS if name not in figures]:
        text += f"\n\nnot measured in this run: {', '.join(left)}"
    return text


def main(arguments: Sequence[str]) -> int:
    """Return 1 if a limit is missed or a test has failed."""
    load = os.getloadavg()[0]
    figures, status = collect(arguments)
    print(f"\n{machine.line(machine.describe())}; load average before: {load:.1f}\n\n{table(figures)}")
    return 1 if status or missed(figures) else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
