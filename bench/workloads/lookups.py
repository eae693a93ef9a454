"""DNS as Pods use it: lookups by `getaddrinfo`, and one tenant's queries during another's flood."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import cycle
from typing import Final

from bench import cpus
from bench.load import run_load
from bench.model import BEFORE, COMPILED, JUNEAU, NO_KERNEL_CACHE, Metric, Peer, Workload, run
from bench.netns import within
from bench.peers import dns
from bench.peers.juneau import pod_churn
from juneau.packetplane.types import PlaneSettings

GRACE_S: Final = 60.0
WARM_UP_S: Final = 0.25
"""Cached external names expire between rounds. The warm-up fetches them again before the sample."""
RATE: Final = 1_000
PACED_RATE: Final = 2_000
"""Lookups per second of all Pods together, which every peer can serve."""
FLOOD_SOCKETS: Final = 512
"""With fewer, a batch could have several queries of one flow. Those are cheaper for juneau."""


def names() -> Iterator[tuple[str, str]]:
    """Yield names with their addresses: a Service in its three usual spellings, then a name outside.

    With the search list they take 1, 2, 4 and 4 sockets, each with a query for A and one for AAAA. So 14 of
    22 queries are for names that do not exist.
    """
    for (name, address), outside in zip(dns.addresses(), cycle(dns.OUTSIDE.items())):
        service, namespace, _ = name.split(".", 2)
        yield from ((service, address), (f"{service}.{namespace}", address), (name, address), outside)


def _look_up(peer: Peer, seconds: float, mode: str = "lookups") -> dict[str, float]:
    """Raises BenchError if a lookup fails or finds a wrong address."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.writelines(f"{name} {address}\n" for name, address in names())
        file.flush()
        inputs = "-r", str(PACED_RATE), file.name, *(f"/run/netns/{netns}" for netns in peer.pods)
        run_load(peer, "lookups", *peer.at("dns"), f"{WARM_UP_S:g}", *inputs, timeout=GRACE_S)
        before = peer.cpu_s()
        found = run_load(peer, mode, *peer.at("dns"), f"{seconds:g}", *inputs, timeout=seconds + GRACE_S)
    return found | {"server_cpu_s": peer.cpu_s() - before}


def measure(peer: Peer, seconds: float) -> dict[str, float]:
    found = _look_up(peer, seconds)
    return {
        "lookups": found["per_s"],
        "lookups-p99": found["p99_us"] / 1e3,
        "lookups-cpu": found["server_cpu_s"] * 1e6 / found["count"],
        "lookups-client": 100 * found["cpu_s"] / found["seconds"],
    }


def measure_unpinned(peer: Peer, seconds: float) -> float:
    with cpus.unpinned(peer.server_pids()) as every:
        enter = [*peer.enter, "taskset", "-c", ",".join(map(str, every))]
        return _look_up(replace(peer, enter=enter), seconds)["per_s"]


def measure_with_churn(peer: Peer, seconds: float) -> float:
    """Twice as long, so that by default a sample covers the whole life of a Pod."""
    with pod_churn(peer):
        return _look_up(peer, 2 * seconds)["per_s"]


def measure_one_pod(peer: Peer, seconds: float) -> float:
    return _look_up(replace(peer, pods=peer.pods[:1]), seconds)["p50_us"]


def measure_paced(peer: Peer, seconds: float) -> float:
    return _look_up(peer, seconds, "paced-lookups")["p99_us"]


def measure_beside_flood(peer: Peer, seconds: float) -> dict[str, float]:
    """Raises BenchError if a query of the other tenant is lost."""
    assert peer.neighbour is not None
    # Pods that share a queue of the TAP lose packets together; that is a known limit, and not measured here.
    taken = _tap_queue(peer.neighbour.enter)
    flooder = next(netns for netns in peer.pods if _tap_queue(within(netns)) != taken)
    load = ("-r", str(RATE), "-c", str(FLOOD_SOCKETS), f"/run/netns/{flooder}")
    arguments = ("flood", *peer.at("dns"), f"{seconds:g}", *load)
    found = run_load(peer.neighbour, *arguments, timeout=seconds + GRACE_S)
    return {"dns-beside-flood": found["p99_us"] / 1e3, "dns-flood": found["flood_per_s"]}


def _tap_queue(enter: Sequence[str]) -> int:
    """Return the queue of the Pod that this command prefix enters."""
    (link,) = json.loads(run(*enter, "ip", "-json", "link", "show", "eth0"))
    return int(link["link_index"]) % PlaneSettings().tap_queues


_PEERS: Final = (NO_KERNEL_CACHE, JUNEAU, dns.unbound.name, COMPILED)
WORKLOADS: Final = (
    Workload(
        name="lookups",
        unit="lookups/s",
        better="higher",
        peers=(*_PEERS, BEFORE, dns.coredns.name),
        measure=measure,
        what=f"getaddrinfo with ndots:5 in {len(dns.PODS)} Pods; a quarter of the names are external",
        also=(
            Metric("lookups-p99", "ms", "lower"),
            Metric("lookups-cpu", "µs of server CPU per lookup", "lower"),
            Metric("lookups-client", "% of the clients' CPU in use", "higher"),
        ),
    ),
    Workload(
        name="lookups-churn",
        unit="lookups/s",
        better="higher",
        peers=(JUNEAU, COMPILED, BEFORE),
        measure=measure_with_churn,
        what="as lookups, while their VPC gets a new Pod each second",
    ),
    Workload(
        name="lookups-unpinned",
        unit="lookups/s",
        better="higher",
        peers=_PEERS,
        measure=measure_unpinned,
        what="the same, with server and clients free to use all CPUs",
    ),
    Workload(
        name="lookup-time",
        unit="µs",
        better="lower",
        peers=_PEERS,
        measure=measure_one_pod,
        what="median time of getaddrinfo in one Pod",
    ),
    Workload(
        name="lookups-paced",
        unit="µs",
        better="lower",
        peers=_PEERS,
        measure=measure_paced,
        what=f"p99 of getaddrinfo at {PACED_RATE:,} lookups per second",
    ),
    Workload(
        name="dns-beside-flood",
        unit="ms",
        better="lower",
        peers=(JUNEAU, COMPILED, NO_KERNEL_CACHE),
        measure=measure_beside_flood,
        what=f"p99 of {RATE:,} queries per second, while another VPC's Pod floods DNS with missing names",
        also=(Metric("dns-flood", "queries/s sent", "higher"),),
    ),
)
