"""What the fuzzer has found, as objects, text, JSON and JUnit XML."""

from __future__ import annotations

import json
import textwrap
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from juneau.testing.strategies import Step

OWN_CHECK: Final = "check"
SIMULATED_CHECKS: Final = "tenants", "races"
"""The checks whose scripts run on the simulated network."""
_SHOWN_LINES: Final = 60
_SHOWN_CHARS: Final = 2_000


@dataclass(frozen=True)
class Finding:
    check: str
    """The name of a built-in check, or "check" for the user's own."""
    summary: str
    details: str
    """The traceback, or the expected and the received reply."""
    steps: tuple[Step, ...] | None
    """The shortest steps that were found to show the bug. It is None if the bug needs the user's own
    `client`, or if a client is fuzzed with `calls`.
    """
    test: str
    """The code of a test that fails for as long as the server has this bug."""
    capture: Path
    """The path of a pcapng file with the case's packets. The test is beside it, with the suffix `.py`."""
    script: Path | None = None
    """The path of a program on kernel sockets that needs no juneau, or None if none could be made. It exits
    with 1 while the bug exists, with 0 if it does not, and with 2 if it cannot tell. It is untried if
    `script_problem` is set. For the checks "tenants" and "races", it needs juneau's simulated network.
    """
    versions: str = ""
    """The versions of Python and of the installed packages whose code has run."""
    id: str = ""
    """The finding's id, for the file of accepted findings. It is the same with other line numbers, versions
    and seeds.
    """
    case: str = ""
    """The steps or faults of the finding's case, as Python code."""
    script_problem: str = ""
    """The reason why no script is known to show the bug on kernel sockets, or "" if `script` does."""

    def __str__(self) -> str:
        files = [f"{self.capture.stem}.py (a test)", f"{self.capture.name} (packets)"]
        if self.script:
            kind = "a script" if self.check in SIMULATED_CHECKS else "needs no juneau"
            files.append(f"{self.script.name} ({kind})")
        lines = [shown(self.details), "", shown(self.case), "", f"Versions: {self.versions}"]
        lines.append(f"Files: {', '.join(files)}")
        if self.script_problem:
            what = "The script may not show the bug" if self.script else "No script could be made"
            lines.append(f"{what}: {shown(self.script_problem)}.")
        lines.append(f"Id: {self.id}")
        return f"{self.check}: {self.summary}\n\n" + textwrap.indent("\n".join(lines), "    ")


@dataclass
class Report:
    findings: list[Finding] = field(default_factory=list)
    tried: dict[str, tuple[int, int]] = field(default_factory=dict)
    """The number of cases that were run and the number that exist, by the name of their family, such as
    "cut". For an endless family of random cases, both are the number that were run.
    """
    notes: list[str] = field(default_factory=list)
    runs: int = 0
    """How often the server was started."""
    cpu_s: float = 0.0
    session: str = ""
    """The steps of the ordinary session, as Python code. It is "" with a strategy or `calls`, and if the
    recorded session does not repeat.
    """
    accepted: dict[str, str] = field(default_factory=dict)
    """The accepted findings that have occurred. Each id maps to the reason for accepting it."""
    not_seen: dict[str, str] = field(default_factory=dict)
    """The accepted findings that have not occurred, although the search did not stop early. It may still have
    tried only a sample of the cases. Each id maps to the reason for accepting it.
    """
    may_be_meant: dict[str, str] = field(default_factory=dict)
    """The behaviours that may be intended, and are findings only with `strict`. Each id maps to a summary."""
    error: str = ""
    """The reason why the fuzzer could not run to its end, or "" if it could."""
    not_checked: dict[str, str] = field(default_factory=dict)
    """The accepted findings that have not occurred in a search that stopped early, and so may not have
    reached them. Each id maps to the reason.
    """
    subject: str = ""
    """A name for the server and the client or session, so that the JUnit reports of two searches differ."""
    no_time_for: list[str] = field(default_factory=list)
    """The families of which the budget has allowed no case."""

    @property
    def is_sampled(self) -> bool:
        return any(done < size for done, size in self.tried.values())

    def __str__(self) -> str:
        return "".join(f"{n}. {finding}\n\n" for n, finding in enumerate(self.findings, 1)) + self.summary

    @property
    def summary(self) -> str:
        """The text after the findings: what was tried, the notes, a list of the findings, and totals."""
        lines = []
        if self.findings:
            if self.session:
                lines += [shown(self.session), ""]
            directory = self.findings[0].capture.parent
            is_near = directory.is_relative_to(Path.cwd())
            lines.append(f"The files are in {directory.relative_to(Path.cwd()) if is_near else directory}/")
            lines.append(
                "To accept a finding, write its id and a reason into a file, for --accept or accept=."
            )
        counts = [
            f"{name} {n:,} of {size:,}" if n < size else f"{name} {n:,}"
            for name, (n, size) in self.tried.items()
        ]
        if counts:
            lines.append(f"{'Sampled' if self.is_sampled else 'Tried'}: {', '.join(counts)}.")
        count = len(self.findings)
        cases = sum(n for n, _ in self.tried.values()) or 1
        findings_word = "finding" if count == 1 else "findings"
        cases_word = "case" if cases == 1 else "cases"
        result = f"{count or 'No'} {findings_word} in {cases:,} {cases_word}"
        lines += self.notes
        lines += [
            f"May be meant so (--strict counts it): {s} ({name})" for name, s in self.may_be_meant.items()
        ]
        lines += [f"Accepted: {name} ({shown(reason)})" for name, reason in self.accepted.items()]
        lines += [
            f"Accepted, but no longer occurs: {n} ({shown(reason)})" for n, reason in self.not_seen.items()
        ]
        lines += [
            f"Accepted, and not reached before the run stopped: {name} ({shown(reason)})"
            for name, reason in self.not_checked.items()
        ]
        if self.not_seen and self.is_sampled:
            lines.append("Not all cases were tried, so another seed may still find these.")
        for number, finding in enumerate(self.findings, 1):
            lines.append(f"Finding {number}: {shown(finding.summary)} ({finding.id})")

        last_line = f"{result} and {self.cpu_s:.1f} s of CPU time."
        if self.no_time_for:
            last_line += f" There was no time for any case of: {', '.join(self.no_time_for)}."
        return "\n".join([*lines, last_line])

    def to_json(self) -> str:
        """Return the report as JSON, with these keys:

        - `findings`: each has `id`, `check`, `summary`, `details`, `case`, `versions`, the paths `test`,
          `capture` and `script`, and `script_problem`.
        - `accepted`, `not_seen`, `not_checked`: the accepted entries that have occurred; the others; and the
          others if the run has stopped early. Each has `id` and `reason`.
        - `may_be_meant`: what only `strict` counts, each with `id` and `summary`.
        - `session`, `notes`, `cpu_s`: as in the text.
        - `tried`: for each kind of case, how many were `run`, `of` how many.
        - `error`: why the fuzzer could not run to its end; otherwise empty.
        """
        findings = [
            {
                **{
                    key: getattr(each, key)
                    for key in ("id", "check", "summary", "details", "case", "versions")
                },
                "test": str(each.capture.with_suffix(".py")),
                "capture": str(each.capture),
                "script": None if each.script is None else str(each.script),
                "script_problem": each.script_problem,
            }
            for each in self.findings
        ]
        whole = {
            "findings": findings,
            "accepted": [{"id": name, "reason": reason} for name, reason in self.accepted.items()],
            "not_seen": [{"id": name, "reason": reason} for name, reason in self.not_seen.items()],
            "not_checked": [{"id": name, "reason": reason} for name, reason in self.not_checked.items()],
            "may_be_meant": [{"id": name, "summary": text} for name, text in self.may_be_meant.items()],
            "session": self.session,
            "tried": {name: {"run": n, "of": size} for name, (n, size) in self.tried.items()},
            "notes": self.notes,
            "cpu_s": round(self.cpu_s, 3),
            "error": self.error,
        }
        return json.dumps(whole, indent=2) + "\n"

    def to_junit(self) -> str:
        """Return the report as JUnit XML.

        Each finding is a failed test with its id as the name. An accepted one that has occurred, or was not
        reached, is a skipped test. The test `run` has an error if the fuzzer could not run. The class name is
        `subject`, which has the server, its port and the session, so the reports of several runs can be
        merged.
        """

        def add(name: str, verdict: str = "", message: str = "", text: str = "") -> None:
            test = ElementTree.SubElement(suite, "testcase", classname=classname, name=shown(name))
            if verdict:
                ElementTree.SubElement(test, verdict, message=shown(message)).text = text

        classname = f"juneau.fuzz {shown(self.subject)}".rstrip()
        root = ElementTree.Element("testsuites")
        suite = ElementTree.SubElement(root, "testsuite", name="juneau fuzz", time=f"{self.cpu_s:.3f}")
        add("run", "error" if self.error else "", self.error.partition("\n")[0], shown(self.error))
        for finding in self.findings:
            add(finding.id, "failure", finding.summary, _escaped(str(finding)))
        for name, reason in self.accepted.items():
            add(name, "skipped", f"accepted: {reason}")
        for name in self.not_seen:
            add(name)
        for name in self.not_checked:
            add(name, "skipped", "not reached before the run stopped")
        counts = {"tests": ".", "failures": "failure", "errors": "error", "skipped": "skipped"}
        for key, child in counts.items():
            suite.set(key, str(len(suite.findall(f"testcase/{child}"))))
        ElementTree.SubElement(suite, "system-out").text = _escaped(self.summary)
        ElementTree.indent(root)
        return ElementTree.tostring(root, "unicode", xml_declaration=False) + "\n"


class BugsFound(AssertionError):
    """The error that `fuzz` and `replay` raise if there are findings. `report` has them."""

    def __init__(self, report: Report) -> None:
        super().__init__(report)
        self.report = report


def shown(text: str) -> str:
    """Return `text` for a report, with lines cut to `_SHOWN_CHARS` characters, and only the first and last of
    more than `_SHOWN_LINES` lines.

    Control characters, which mutated input brings into messages of exceptions, are escaped.
    """
    lines = [
        f"{line[:_SHOWN_CHARS]} …" if len(line) > _SHOWN_CHARS else line for line in text.rstrip().split("\n")
    ]
    if len(lines) > _SHOWN_LINES:
        half = _SHOWN_LINES // 2
        lines[half:-half] = [f"… ({len(lines) - _SHOWN_LINES:,} more lines)"]
    return _escaped("\n".join(lines))


def _escaped(text: str) -> str:
    return "".join(c if c.isprintable() or c == "\n" else repr(c)[1:-1] for c in text)
