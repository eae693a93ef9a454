"""Measure VpcEndpoints with iperf3: `python -m bench.endpoint [--rounds 5] [--seconds 2]`.

The baseline is the same flow without NAT: the kernel routes it to a Pod like the backend, or to the backend
itself if that is in the cluster network. Both are interleaved, and `bench.ratios` compares
them. The last column is the ratio of bytes per second of CPU time, which other load hardly changes.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench import cpus, ratios
from bench.model import ROOT, BenchError, Settings, run
from bench.netns import VethEnd, add_veth, ip, namespace, within
from bench.peers.juneau import lab
from bench.peers.process import installed, serving
from bench.report import markdown, number
from juneau.lab.pods.launch_plan import node_netns
from juneau.lab.settings import LabSettings
from juneau.lab.state import find_pod

WORKLOADS: Final[Mapping[str, tuple[str, ...]]] = {
    "TCP up": (),
    "TCP down": ("--reverse",),
    "UDP": ("--udp", "--bitrate", "0"),
}
"""Options of iperf3."""
_GRACE_S: Final = 20.0
_TRIES: Final = 20
_PAUSE_S: Final = 0.2


class Route(NamedTuple):
    name: str
    client: str
    """The client's network namespace."""
    server: str
    address: str
    """To which the client connects."""


class Pair(NamedTuple):
    endpoint: Route
    routed: Route


@contextmanager
def pairs(settings: Settings) -> Iterator[list[Pair]]:
    with lab(settings, ROOT / "bench" / "endpoint.yaml", []) as up, ExitStack() as stack:
        router = stack.enter_context(namespace("router"))
        run(*within(router), "sysctl", "-qw", "net.ipv4.ip_forward=1")
        client, server = (stack.enter_context(attached(router, number)) for number in (1, 2))
        near = stack.enter_context(attached(node_netns(up.name), 3))
        plain = find_pod(up, "plain").netns
        yield [
            Pair(
                Route("another VPC", *ends(up, "provider"), endpoint(up, "provider")),
                Route("kernel", client, server, "10.9.2.2"),
            ),
            Pair(
                Route("cluster network", *ends(up, "plain"), endpoint(up, "plain")),
                Route("kernel", near, plain, get(up, "pod", "plain")["podIP"]),
            ),
        ]


def ends(up: LabSettings, server: str) -> tuple[str, str]:
    return find_pod(up, "client").netns, find_pod(up, server).netns


def endpoint(up: LabSettings, name: str) -> str:
    address: str = get(up, "vpcendpoint", name)["address"]
    return address


def get(up: LabSettings, kind: str, name: str) -> dict[str, Any]:
    """Return the status of an object."""
    juneau = str(Path(sys.executable).with_name("juneau"))
    status: dict[str, Any] = json.loads(run(juneau, "get", kind, name, "--name", up.name, "-o", "json"))[
        "status"
    ]
    return status


@contextmanager
def attached(router: str, number: int) -> Iterator[str]:
    """Make a namespace with the address 10.9.NUMBER.2, whose default gateway is the namespace `router`."""
    with namespace("end") as name:
        gateway = VethEnd(f"bench{number}", router, f"10.9.{number}.1/24")
        add_veth(gateway, VethEnd("eth0", name, f"10.9.{number}.2/24"))
        ip(name, f"route add default via 10.9.{number}.1")
        yield name


@contextmanager
def iperf(netns: str, settings: Settings) -> Iterator[None]:
    command = [*settings.server(), *within(netns), installed("iperf3"), "--server", "--forceflush"]
    with serving(command) as server:
        server.until(lambda: server.has_printed("Server listening on 5201 (test #1)"))
        yield


class Sample(NamedTuple):
    gbit_s: float
    """What the receiver got."""
    gb_per_cpu_s: float
    """What the busier end could send or receive if it had a CPU for itself."""


def measured(route: Route, settings: Settings, seconds: int, options: tuple[str, ...]) -> Sample:
    command = (installed("iperf3"), "--json", "--client", route.address, "--time", str(seconds), *options)
    for _ in range(_TRIES):  # the server needs a moment after each measurement
        text = run(*settings.client(), *within(route.client), *command, timeout=seconds + _GRACE_S)
        found = json.loads(text)
        if "error" not in found:
            return sample(found["end"], is_reversed="--reverse" in options)
        time.sleep(_PAUSE_S)
    raise BenchError(f"{route.name}: {found['error']}")


def sample(end: Any, *, is_reversed: bool) -> Sample:
    """`end`: of iperf3's report. There, the remote end is the server."""
    sent, received, cpu = end["sum_sent"], end["sum_received"], end["cpu_utilization_percent"]
    sender, receiver = ("remote_total", "host_total") if is_reversed else ("host_total", "remote_total")
    cpu_s_per_gb = max(
        cpu[which] / 100 * part["seconds"] / part["bytes"] * 1e9
        for which, part in ((sender, sent), (receiver, received))
    )
    return Sample(received["bits_per_second"] / 1e9, 1 / cpu_s_per_gb)


def measure(pair: Pair, settings: Settings, rounds: int, seconds: int) -> Iterator[list[str]]:
    """Yield a row for each workload."""
    for workload, options in WORKLOADS.items():
        samples: dict[Route, list[Sample]] = {route: [] for route in pair}
        for round_number in range(rounds):
            for route in ratios.in_turn(pair, round_number):
                samples[route].append(measured(route, settings, seconds, options))

        speed = ratios.compare(*([one.gbit_s for one in samples[route]] for route in pair))
        by_cpu = ratios.compare(*([one.gb_per_cpu_s for one in samples[route]] for route in pair))
        title = f"{pair.endpoint.name}, {workload}"
        yield [title, number(speed.ours), number(speed.theirs), str(speed), str(by_cpu)]


def compare(
    pairs: Callable[[Settings], AbstractContextManager[list[Pair]]],
    description: str,
    arguments: Sequence[str] | None,
    titles: tuple[str, str] = ("juneau", "kernel"),
) -> None:
    """Read the command line, and measure each pair. `titles` are those of the two columns of speeds."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--no-pin", action="store_true", help="let the scheduler choose the CPUs")
    options = parser.parse_args(arguments)
    settings = Settings(pin=not options.no_pin)
    with pairs(settings) as found, cpus.awake(), ExitStack() as stack:
        for server in {route.server for pair in found for route in pair}:
            stack.enter_context(iperf(server, settings))
        rows = [row for pair in found for row in measure(pair, settings, options.rounds, options.seconds)]
    print(markdown(("Gbit/s", *titles, ratios.RATIO_TITLE, "by CPU time"), rows))


def main(arguments: Sequence[str] | None = None) -> None:
    compare(pairs, __doc__, arguments)


if __name__ == "__main__":
    main()
