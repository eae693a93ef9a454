"""The report that `kubectl juneau` prints: facts, and then the cause of each problem with what to try."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

import typer

from juneau.cli.terminal_output import FAILED, Format, aligned, emit_json
from juneau.control.api.manifest.manifest_errors import printable

Fact: TypeAlias = tuple[str, str]
"""One line of a report, as a label and a text. Several facts may have the same label."""
UNSEEN: Final = "not checked"
"""The label of a report line about checks that were skipped, because the user may not read their objects."""
_NAMED_NODES: Final = 3


class Finding(NamedTuple):
    cause: str
    advice: str = ""
    covers: Finding | None = None
    """Another finding that this one quotes, so that `audit` does not print both."""
    absent_app: str = ""
    """The name of juneau's Deployment that has no ready Pod, such as "juneau-controller", if that is the
    cause. `audit` then reports the absence once, and not for each object that waits.
    """

    def to_json(self) -> dict[str, str]:
        return {"cause": self.cause, "advice": self.advice}


def listed_nodes(nodes: Sequence[str]) -> str:
    if not nodes:
        return "no node"
    if len(nodes) == 1:
        return f"node {nodes[0]}"
    more = ", …" if len(nodes) > _NAMED_NODES else ""
    return f"{len(nodes)} nodes ({', '.join(nodes[:_NAMED_NODES])}{more})"


def report(facts: Iterable[Fact], findings: Iterable[Finding], output: Format) -> None:
    """Print the facts that have a text, and each distinct finding. Exit with 1 if there is a finding."""
    rows = [fact for fact in facts if fact[1]]
    found = list(dict.fromkeys(findings))
    if output is Format.json:
        by_label: dict[str, list[str]] = {}
        for label, text in rows:
            by_label.setdefault(label, []).append(text)
        emit_json({"facts": by_label, "problems": [each.to_json() for each in found]})
    else:
        for cause, advice, *_ in found:
            rows += [("", ""), ("cause", cause)]
            if advice:
                rows.append(("try", advice))
        print(*aligned([(label, printable(text)) for label, text in rows]), sep="\n")
        where = " in the objects that you may read" if any(label == UNSEEN for label, _ in rows) else ""
        if not found:
            print(f"\nno problem found{where}")
    if found:
        raise typer.Exit(FAILED)
