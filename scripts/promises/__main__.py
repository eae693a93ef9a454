"""`python -m scripts.promises`: check all promises. With `--record RELEASE`: write a new release's lists."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from scripts.promises import ROOT, commands, lab, python_api, releases, schemas, source_names

RELEASES: Final = ROOT / "tests/promises/releases"
EXCEPTIONS: Final = "exceptions.txt"
_DESCRIBED: Final = {
    "commands": commands.observe,
    "chart": schemas.chart,
    "resources": schemas.resources,
    "credential-proxy": commands.credential_proxy,
}


def record(release: str) -> None:
    shown = lab.observe()
    lists = {name: observe() for name, observe in _DESCRIBED.items()} | shown
    lists |= {"python": python_api.observe(), "names": source_names.observe(shown)}
    releases.append(RELEASES, release, lists)


def check(*, with_lab: bool) -> list[str]:
    """Return a line for each broken promise, and for each exception that is not needed."""
    promised = releases.read(RELEASES)
    with ThreadPoolExecutor() as pool:
        shown = pool.submit(lab.observe if with_lab else dict)
        today = {name: observe() for name, observe in _DESCRIBED.items()}
        breaks_by_release = {release: list(_in_source(lists)) for release, lists in promised.items()}
        today |= shown.result()

    lines: list[str] = []
    for release, breaks in breaks_by_release.items():
        for name, entries in today.items():
            breaks += [f"{name}: {each}" for each in schemas.breaks(promised[release].get(name, {}), entries)]
        lines += _without_exceptions(RELEASES / release, breaks, checked={"python", "names", *today})
    return lines


def _in_source(lists: releases.Lists) -> Iterator[str]:
    yield from (f"python: {each}" for each in python_api.breaks(lists["python"]))
    yield from (f"names: {each}" for each in source_names.breaks(lists["names"]))


def _without_exceptions(release: Path, breaks: list[str], checked: set[str]) -> Iterator[str]:
    path = release / EXCEPTIONS
    lines = path.read_text().splitlines() if path.exists() else []
    excepted = set()
    for line in filter(None, lines):
        if not line.startswith("#"):
            matches = {each for each in breaks if fnmatchcase(each, line.replace("[", "[[]"))}
            excepted |= matches
            if not matches and line.partition(":")[0] in checked:
                yield f"{path.relative_to(ROOT)}: remove this line, which matches nothing: {line}"
    yield from (f"{release.name}: {each}" for each in breaks if each not in excepted)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m scripts.promises", description=__doc__)
    parser.add_argument("--record", metavar="RELEASE", help="write the lists of this checkout; needs root")
    parser.add_argument("--no-lab", action="store_true", help="do not start a lab, even as root")
    arguments = parser.parse_args()
    obstacle = "--no-lab" if arguments.no_lab else lab.obstacle()
    if obstacle and (arguments.record or (os.environ.get("JUNEAU_REQUIRE_ALL") and not arguments.no_lab)):
        sys.exit(f"promises: cannot start a lab: {obstacle}")
    if arguments.record:
        record(arguments.record)
        return 0
    if obstacle:
        print(f"promises: no lab ({obstacle}), so JSON output, metrics and routes are checked by name only")
    if lines := check(with_lab=not obstacle):
        print(*lines, "promises: broken (docs/design/maintaining.md says what to do)", sep="\n")
        return 1
    print("promises: kept")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (lab.LabFailed, releases.RecordError) as error:
        sys.exit(f"promises: {error}")
