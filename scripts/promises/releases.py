"""Reads and writes the lists of the releases.

`order.txt` names the releases, oldest first. A release's file has only the entries that differ from the
release before, with null for an entry that it no longer has.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final, TypeAlias

from scripts.promises import Entries

Lists: TypeAlias = dict[str, Entries]
"""By the kind of interface, such as "python" or "chart"."""

_ORDER: Final = "order.txt"


class RecordError(Exception):
    """The stored releases are inconsistent, or one would be overwritten."""


def read(folder: Path) -> dict[str, Lists]:
    """Return the complete lists of each release, oldest release first."""
    order = (folder / _ORDER).read_text().split()
    recorded = {path.parent.name for path in folder.glob("*/*.json")}
    if unmatched := recorded ^ set(order):
        raise RecordError(
            f"{folder / _ORDER} and the folders beside it differ in {', '.join(sorted(unmatched))}"
        )

    lists_by_release = {}
    lists: Lists = {}
    for release in order:
        for path in (folder / release).glob("*.json"):
            merged = lists.get(path.stem, {}) | json.loads(path.read_text())
            # Sorted, because the checks report a removed name once, and skip its members after it.
            lists[path.stem] = {name: merged[name] for name in sorted(merged) if merged[name] is not None}
        lists_by_release[release] = lists.copy()
    return lists_by_release


def append(folder: Path, release: str, lists: Lists) -> None:
    """Store the complete `lists` of a new release, as their difference to the latest one."""
    earlier = read(folder)
    if release in earlier:
        raise RecordError(f"{release} is recorded already; the lists of a release never change")
    latest = next(reversed(earlier.values()), {})

    (folder / release).mkdir(exist_ok=True)
    for kind in latest.keys() | lists.keys():
        lines = _changed_lines(latest.get(kind, {}), lists.get(kind, {}))
        text = "{\n" + ",\n".join(lines) + "\n}\n" if lines else "{}\n"
        (folder / release / f"{kind}.json").write_text(text)

    with (folder / _ORDER).open("a") as order:
        order.write(f"{release}\n")


def _changed_lines(old: Entries, new: Entries) -> list[str]:
    lines = []
    for name in sorted(old.keys() | new.keys()):
        # Compared as JSON, because Python takes a default of 1 and a default of true for equal.
        description = json.dumps(new.get(name), sort_keys=True)
        if description != json.dumps(old.get(name), sort_keys=True):
            lines.append(f"{json.dumps(name)}: {description}")
    return lines
