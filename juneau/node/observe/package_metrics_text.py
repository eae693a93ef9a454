"""Joins the metrics that packages have registered themselves into one text for Prometheus.

The format allows each name once, with one type. If packages disagree, their samples appear without a type, so
that no package can displace the metrics of another.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from prometheus_client.utils import floatToGoString

from juneau.base.time_slices import paced
from juneau.worker_protocol.package_metrics import PackageFamily


async def written(families: Sequence[PackageFamily]) -> bytes:
    users: defaultdict[str, set[tuple[str, str]]] = defaultdict(set)
    async for family in paced(families):
        for name in family.names:
            users[name].add((family.name, family.kind))
    lines: dict[str, list[str]] = {}
    async for family in paced(families):
        has_conflict = any(len(users[name]) > 1 for name in family.names)
        async for (name, labels), value in paced(family.samples.items()):
            if has_conflict:
                group = name
                kind = "untyped"
            else:
                group = family.name
                kind = family.kind
            if group not in lines:
                lines[group] = [f"# HELP {group} {_help(family.help)}\n# TYPE {group} {kind}\n"]
            lines[group].append(f"{name}{{{labels}}} {floatToGoString(value)}\n")  # type: ignore[no-untyped-call]
    return "".join(map("".join, lines.values())).encode()


def _help(text: str) -> str:
    printable = "".join(each if each.isprintable() else " " for each in text[:250])
    return printable.strip().replace("\\", r"\\") or "No help text."
