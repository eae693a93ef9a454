"""Writes the script of a finding that kernel sockets cannot show: they have no VPCs, and no exact times."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from juneau.testing.fuzz import script
from juneau.testing.fuzz.reproducers.assembly import Draft, NoScript

_MAIN: Final = """

def main():
    from juneau.testing.fuzz import BugsFound

    try:
        run_case()
    except BugsFound as bugs:
        finding = bugs.report.findings[0]
        print(finding.details)
        return finding.summary
    return ""
"""


def draft(arguments: script.Arguments, lists: Mapping[str, Any]) -> Draft:
    """Return a script that calls `replay` with these arguments and lists of steps."""
    undefined = script.undefined_names(arguments)
    if undefined:
        raise NoScript(f"it cannot import your {undefined[0]} (define it at the top level of a module)")

    # With the imports inside the function, a missing juneau gives no verdict, and not Python's status 1.
    test = script.code_of_test("run_case", {**arguments, "run_scripts": "False"}, lists)
    imports, header, body = test.partition("def run_case():\n")
    indented = "".join(f"    {line}\n" for line in imports.splitlines() if line)
    return Draft(f"{header}{indented}\n{body}{_MAIN}", 0, is_simulated=True)
