"""`python -m bench.document`: write the results of the last complete run into the documents."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from bench import plots, report
from bench.features import FEATURES
from bench.model import ASYNCIO, COMPILED, GRANTS, GVISOR, JUNEAU, NO_KERNEL_CACHE, ROOT, UVLOOP
from bench.ratios import RATIO_TITLE, Comparison, Samples, average, compare
from bench.report import markdown, number
from bench.targets import BRIDGE, COREDNS, DNSMASQ, ONE_NODE, TARGETS, TWO_NODES, UNBOUND, VXLAN

RESULTS: Final = ROOT / "bench/results/latest.json"
CHART: Final = ROOT / "docs/images/best-peer.svg"


class Line(NamedTuple):
    workload: str
    title: str
    against: str = UVLOOP
    """A peer, or another workload of the same peer. Empty: nothing to compare with."""
    of: str = JUNEAU


_TCP: Final = {
    "up": "upload",
    "down": "download",
    "connects": "connections",
    "many-100": "100 connections",
    "rtt": "round trip",
}
_WEB: Final = {
    "fastapi": "FastAPI",
    "asgi": "plain ASGI",
    "asgi-close": "plain ASGI, a connection for each request",
    "http": "aiohttp",
    "tls": "plain ASGI with TLS",
    "tls-large": "plain ASGI with TLS, answers of 1 MiB",
}
_FRAMEWORKS: Final = ("fastapi", "asgi", "http")
SUBJECTS: Final = {
    "Web applications with 20 ms between requests, compared with kernel sockets": tuple(
        Line(f"{workload}-paced", _WEB[workload]) for workload in _FRAMEWORKS
    ),
    "Web applications under full load, compared with kernel sockets": (
        Line("fastapi", _WEB["fastapi"]),
        *(Line(f"{workload}-cpu", title) for workload, title in _WEB.items()),
        Line("tls-memory", "idle TLS connection"),
    ),
    "TCP and UDP, compared with kernel sockets": (
        *(Line(workload, title) for workload, title in _TCP.items()),
        Line("udp", "UDP echo"),
        Line("idle-memory", "idle connection"),
    ),
    "TCP, compared with gVisor": tuple(Line(workload, title, GVISOR) for workload, title in _TCP.items()),
    "DNS queries that the node answers": (
        Line("dns", "cached DNS", UNBOUND),
        Line("dns", "cached DNS, kernel cache off", UNBOUND, of=NO_KERNEL_CACHE),
        Line("dns-missing", "missing names", UNBOUND),
    ),
    "DNS queries that the node forwards": (
        *(Line("dns-forwarded", "forwarded names", against) for against in (COREDNS, UNBOUND, DNSMASQ)),
        Line("dns-forwarded-cpu", "cost of forwarding", DNSMASQ),
        Line("dns-granted-cpu", "the same with grants and flow log, compiled", DNSMASQ, of=GRANTS),
    ),
    "Name lookups of programs": (
        Line("lookups", "getaddrinfo", UNBOUND),
        Line("lookups", "getaddrinfo, kernel cache off", UNBOUND, of=NO_KERNEL_CACHE),
        Line("lookups-cpu", "cost of getaddrinfo, kernel cache off", UNBOUND, of=NO_KERNEL_CACHE),
        Line("lookups", "getaddrinfo", COREDNS),
        Line("lookups-unpinned", "getaddrinfo on both cores", UNBOUND),
        Line("lookups-churn", "getaddrinfo with a new Pod each second", "lookups"),
        Line("lookup-time", "getaddrinfo, median of one Pod", UNBOUND),
        Line("lookups-paced", "getaddrinfo, p99 at 2,000 a second", UNBOUND),
    ),
    "Traffic between Pods": (
        Line("pods", "Pod to Pod, one node", BRIDGE, of=ONE_NODE),
        Line("pods", "Pod to Pod, two nodes", VXLAN, of=TWO_NODES),
    ),
    "Latency beside a busy tenant": (
        Line("small-alone", "TCP requests of a tenant alone, p99"),
        Line("small-beside-up", "the same beside another tenant's upload", ""),
        Line("small-beside-down", "the same beside another tenant's download", ""),
        Line("dns-beside-flood", "cached DNS queries beside another tenant's DNS flood, p99", ""),
        Line("dns-beside-flood", "the same, kernel cache off", "", of=NO_KERNEL_CACHE),
    ),
}
"""The tables of bench/tables.md, by their headings."""
_KERNEL: Final = (UVLOOP, ASYNCIO)
_NAME_SERVERS: Final = (UNBOUND, DNSMASQ, COREDNS)
_CHARTED: Final = (
    *((workload, title, JUNEAU, (*_KERNEL, GVISOR)) for workload, title in _TCP.items()),
    ("udp", "UDP echo", JUNEAU, _KERNEL),
    ("http", "aiohttp", JUNEAU, _KERNEL),
    ("dns", "cached DNS", JUNEAU, _NAME_SERVERS),
    ("dns-missing", "missing names", JUNEAU, _NAME_SERVERS),
    ("dns-forwarded", "forwarded names", JUNEAU, _NAME_SERVERS),
    ("lookups", "getaddrinfo", JUNEAU, _NAME_SERVERS),
    ("pods", "Pod to Pod, one node", ONE_NODE, (BRIDGE,)),
    ("pods", "Pod to Pod, two nodes", TWO_NODES, (VXLAN,)),
)
"""Workload, title, our peer, and the peers of which the best counts."""
_TIMES: Final = ("rtt",)
"""The chart's workloads in which lower is better."""
_HEADLINES: Final = ("up", "down", "connects", "many-100", "fastapi")
"""The README's workloads. In each, higher is better."""


def documents(results: dict[str, Any]) -> dict[Path, str]:
    """Return the documents, with these results after their lines `<!-- results… -->`."""
    short = [_headline(results, workload) for workload in _HEADLINES if workload in results["samples"]]
    machine = "{cores} cores of {cpu}, Linux {kernel}, {python}, {rounds} rounds, {date:.10}:\n\n".format_map(
        results["machine"] | {"kernel": results["machine"]["kernel"].partition("-")[0]}
    )
    sections = [
        ("README.md", "results", machine + _table(short)),
        ("docs/reference/performance.md", "results", machine + _table(list(_web_costs(results)))),
        ("bench/tables.md", "results", machine + "\n".join(_subjects(results))),
        *(
            (feature.page, f"results: {name}", results["tables"].get(name, "Not measured.\n"))
            for name, feature in FEATURES.items()
        ),
    ]
    texts = {ROOT / name: (ROOT / name).read_text() for name, _, _ in sections}
    for name, marker, section in sections:
        between = rf"(?s)(?<=<!-- {marker} -->\n).*?(?=<!-- end -->)"
        texts[ROOT / name] = re.sub(between, section, texts[ROOT / name], count=1)
    return texts


def _subjects(results: dict[str, Any]) -> Iterator[str]:
    """Yield the heading and the table of each subject that has a result."""
    for heading, lines in SUBJECTS.items():
        measured = (line for line in lines if line.of in results["samples"].get(line.workload, {}))
        if rows := [_row(results, line) for line in measured]:
            yield f"### {heading}\n\n{_table(rows)}"


def _web_costs(results: dict[str, Any]) -> Iterator[dict[str, str]]:
    """Yield the manual's rows: the compiled stack's CPU time for a request to each framework."""
    for suffix, load in (("paced", "20 ms between requests"), ("cpu", "full load")):
        for framework in _FRAMEWORKS:
            line = Line(f"{framework}-{suffix}", f"{_WEB[framework]}, {load}")
            if line.workload in results["samples"]:
                comparison = _compare(results, line, COMPILED)
                yield {
                    "µs of server CPU for a request, compiled": line.title,
                    UVLOOP: number(comparison.theirs),
                    JUNEAU: number(comparison.ours),
                    RATIO_TITLE: str(comparison),
                }


def bars(results: dict[str, Any]) -> list[plots.Bar]:
    """Return juneau's speed in each workload of the chart, relative to the peer with the best average."""
    charted = []
    for workload, title, of, peers in _CHARTED:
        samples = results["samples"].get(workload, {})
        means = {peer: mean for peer in peers if (mean := average(samples.get(peer, [])))}
        if not means:
            continue

        builds = [samples.get(build, []) for build in (of, COMPILED)]
        if workload in _TIMES:
            best = min(means, key=means.__getitem__)
            pure, compiled = (compare(samples[best], ours) for ours in builds)
        else:
            best = max(means, key=means.__getitem__)
            pure, compiled = (compare(ours, samples[best]) for ours in builds)

        if pure.ratio:
            charted.append(plots.Bar(title, best, pure, compiled if compiled.ratio else None))
    return charted


def _row(results: dict[str, Any], line: Line) -> dict[str, str]:
    """Return the cells by their columns' titles."""
    comparison = _compare(results, line, line.of)
    return {
        "": f"{line.title}, {results['units'][line.workload]}",
        "juneau": number(comparison.ours),
        "compared with": f"juneau, {line.against}" if line.against in results["samples"] else line.against,
        "its result": number(comparison.theirs),
        RATIO_TITLE: str(comparison),
        "ratio, compiled": str(_compare(results, line, COMPILED)) if line.of == JUNEAU else "–",
    }


def _headline(results: dict[str, Any], workload: str) -> dict[str, str]:
    """Return a row of the README, with the same ratios as the detailed tables."""
    title = (_TCP | _WEB)[workload]
    cells = {"": title}
    for peer_title, peer in (("kernel sockets", UVLOOP), ("gVisor", GVISOR)):
        line = Line(workload, title, peer)
        cells[f"compiled ÷ {peer_title}"] = str(_compare(results, line, COMPILED))
        cells[f"interpreted ÷ {peer_title}"] = str(_compare(results, line, JUNEAU))
    return cells


def _compare(results: dict[str, Any], line: Line, of: str) -> Comparison:
    return compare(results["samples"][line.workload].get(of, []), _theirs(results, line, of))


def _theirs(results: dict[str, Any], line: Line, of: str) -> Samples:
    samples: dict[str, dict[str, Samples]] = results["samples"]
    workload, peer = (line.against, of) if line.against in samples else (line.workload, line.against)
    return samples[workload].get(peer, [])


def _table(rows: Sequence[Mapping[str, str]]) -> str:
    return markdown(list(rows[0]), (row.values() for row in rows)) + "\n" if rows else ""


def write_pages(results: dict[str, Any]) -> None:
    for path, text in documents(results).items():
        path.write_text(text)


def draw_charts(results: dict[str, Any], directory: Path) -> None:
    """Draw the charts of a run into `directory`. For the stored run, draw the manual's chart too."""
    restored = report.restore(results)
    try:
        plots.draw(directory, restored, report.rows(restored, TARGETS))
        if directory == RESULTS.parent:
            plots.best_peer(CHART, bars(results))
    except ImportError:
        print("no charts: matplotlib is missing (bench/prepare installs it)")


def main() -> None:
    results = json.loads(RESULTS.read_text())
    write_pages(results)
    draw_charts(results, RESULTS.parent)


if __name__ == "__main__":
    main()
