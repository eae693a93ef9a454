"""The table of `make coverage`."""

from __future__ import annotations

from scripts.branch_coverage import table


def file(statements: int, lines: int, branches: int, taken: int) -> dict[str, object]:
    counts = {"num_statements": statements, "covered_lines": lines, "num_branches": branches}
    return {"summary": counts | {"covered_branches": taken, "percent_covered_display": "50"}}


def test_files_add_up_to_their_package():
    files = {
        "juneau/node/node.py": file(30, 30, 6, 3),
        "juneau/node/workers/address_assignments.py": file(10, 0, 2, 0),
        "juneau/libc.py": file(10, 10, 0, 0),
    }
    assert [line.replace(" %", "").split() for line in table(files)[1:]] == [
        ["juneau", "10", "100.0", "0", "-"],
        ["juneau.node", "40", "75.0", "8", "37.5"],
        ["all", "50", "80.0", "8", "37.5"],
    ]
