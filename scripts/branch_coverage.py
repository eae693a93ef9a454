"""`make coverage`: run pytest with these arguments, and print the coverage of each package.

Subprocesses are measured too: commands, labs, node daemons and workers, unless they end by SIGKILL. The lines
and branches that no test reached are in build/coverage/index.html.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

ROOT: Final = Path(__file__).parents[1]
OUTPUT: Final = ROOT / "build" / "coverage"
_DISTURBED: Final = (
    "--deselect=tests/guard/test_guard.py::test_the_cost_is_within_the_limits",
    "--deselect=tests/cli/test_errors.py::test_help_imports_little",
)
"""Deselects tests that count allocations or imports, because coverage.py adds its own."""
_COVERAGE: Final = (sys.executable, "-m", "coverage")


def measure(arguments: Sequence[str]) -> int:
    """Write the combined data and the reports to `OUTPUT`. Returns pytest's exit status."""
    OUTPUT.mkdir(parents=True, exist_ok=True)
    combined = os.environ | {"COVERAGE_FILE": str(OUTPUT / "data")}
    with TemporaryDirectory(prefix="juneau-coverage-", dir="/tmp") as folder:  # a worker can write to /tmp
        env = os.environ | {"COVERAGE_FILE": f"{folder}/data"}
        status = subprocess.call(
            [*_COVERAGE, "run", "-m", "pytest", *_DISTURBED, *arguments], cwd=ROOT, env=env
        )
        for path in Path(folder).iterdir():
            if not path.stat().st_size:  # of a worker that was killed
                path.unlink()
        subprocess.run([*_COVERAGE, "combine", "-q", folder], cwd=ROOT, env=combined, check=True)
    for report in (("json", "-o", OUTPUT / "coverage.json"), ("html", "-d", OUTPUT)):
        subprocess.run([*_COVERAGE, *report, "-q"], cwd=ROOT, env=combined, check=True)
    return status


def table(files: Mapping[str, Any]) -> list[str]:
    """Return a line for each package, and one for all. `files`: as in coverage.py's JSON report."""
    sums: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for path, found in files.items():
        if Path(path).parts[0] != "juneau":  # a copy that a test has made
            continue
        counts = {name: n for name, n in found["summary"].items() if isinstance(n, int)}
        sums[".".join(Path(path).parent.parts[:2])].update(counts)
    rows = [*sorted(sums.items()), ("all", sum(sums.values(), Counter[str]()))]
    lines = [f"{'package':<20}{'statements':>11}{'covered':>9}{'branches':>10}{'covered':>9}"]
    for package, each in rows:
        statements, branches = each["num_statements"], each["num_branches"]
        lines.append(
            f"{package:<20}{statements:>11}{_percent(each['covered_lines'], statements):>9}"
            f"{branches:>10}{_percent(each['covered_branches'], branches):>9}"
        )
    return lines


def _percent(part: int, whole: int) -> str:
    return f"{100 * part / whole:.1f} %" if whole else "-"


def main() -> int:
    status = measure(sys.argv[1:])
    print(*table(json.loads((OUTPUT / "coverage.json").read_text())["files"]), sep="\n")
    print(f"each line and branch: {OUTPUT.relative_to(ROOT)}/index.html")
    return status


if __name__ == "__main__":
    sys.exit(main())
