"""Measure new connections through a NATGateway with the flow log on and off: `python -m bench.flow_log`.

Two Vpcs differ only in `spec.flowLog`. The method is that of `bench.policy`: one thread plays both ends,
and rates are per second of its CPU time, which includes BPF but not the daemon. With 1,000 destinations, the
Vpc is above its quota of records.
"""

from __future__ import annotations

import argparse
import json
import socket
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Network
from itertools import cycle, islice
from pathlib import Path
from typing import Final

from bench.endpoint import attached
from bench.model import ROOT, BenchError, Settings
from bench.netns import ip
from bench.peers.juneau import lab
from bench.ratios import RATIO_TITLE, compare, in_turn
from bench.report import markdown, number
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.settings import LabSettings
from juneau.lab.state import StateDir, find_pod
from juneau.linux.namespaces import set_netns
from juneau.node.flow_log.collector import INTERVAL_S

MODES: Final = {"plain": "None", "logged": "DenialsAndEgress"}
_SERVERS: Final = IPv4Network("10.9.16.0/20")
_CONNECTIONS: Final = 1_000
"""In a round."""
_PAUSE_S: Final = 0.2
"""Between rounds, so that closed flows expire before they reach the conntrack quota."""


def manifests(name: str) -> str:
    text = (ROOT / "bench" / "gateway.yaml").read_text().replace("10.9.2.0/24", str(_SERVERS))
    return text.replace("client", name).replace("kind: Vpc", f"kind: Vpc\nspec: {{flowLog: {MODES[name]}}}")


def rate(netns: str, listener: socket.socket, addresses: Sequence[str]) -> float:
    set_netns(f"/run/netns/{netns}")
    port, started = listener.getsockname()[1], time.thread_time()
    for address in islice(cycle(addresses), _CONNECTIONS):
        with socket.socket() as client:
            client.connect((address, port))
            listener.accept()[0].close()
    return _CONNECTIONS / (time.thread_time() - started)


def logged_connections(up: LabSettings, port: int) -> int:
    time.sleep(INTERVAL_S + 1)
    lines = StateDir(up.state_dir).node_log.read_text().splitlines()
    flows = (json.loads(line) for line in lines if line.startswith('{"type":"flow",'))
    return sum(flow.get("connections", 0) for flow in flows if flow["port"] == port)


def measure(up: LabSettings, outside: str, destinations: int, rounds: int) -> list[str]:
    addresses = [str(each) for each in islice(_SERVERS.hosts(), destinations)]
    rates: dict[str, list[float]] = {name: [] for name in MODES}
    set_netns(f"/run/netns/{outside}")
    with socket.create_server(("", 0)) as listener:
        for round_number in range(rounds):
            for name in in_turn(MODES, round_number):
                rates[name].append(rate(find_pod(up, name).netns, listener, addresses))
            time.sleep(_PAUSE_S)
        logged = logged_connections(up, listener.getsockname()[1])
    if not logged:
        raise BenchError("the flow log has none of the connections")
    comparison = compare(rates["logged"], rates["plain"])
    share = f"{logged / (rounds * _CONNECTIONS):.0%}"
    return [f"{destinations:,}", number(comparison.ours), number(comparison.theirs), str(comparison), share]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=16)
    rounds = parser.parse_args(arguments).rounds
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        file.write("---\n".join(map(manifests, MODES)))
        file.flush()
        with (
            lab(Settings(pin=False), Path(file.name), []) as up,
            attached(node_netns(up.name), 2) as outside,
            ThreadPoolExecutor(1) as thread,
        ):
            ip(outside, f"route add local {_SERVERS} dev eth0")
            ip(node_netns(up.name), f"route add {_SERVERS} via 10.9.2.2")
            rows = [thread.submit(measure, up, outside, count, rounds).result() for count in (100, 1_000)]
    print(markdown(("destinations", "log, /s", "no log, /s", RATIO_TITLE, "logged"), rows))


if __name__ == "__main__":
    main()
