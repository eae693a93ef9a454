"""The ids of findings, the file that accepts them, and the reports for CI."""

import json
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from juneau.testing.fuzz import BugsFound, CallFault, FuzzError, Report, _prepare, checks, fuzz, replay
from juneau.testing.fuzz.ids import Accepted, statement_at
from juneau.testing.fuzz.reproducers.assembly import attempt
from juneau.testing.strategies import Abort, Receive, Send, Shutdown
from tests.testing.fuzz import fuzzed_clients
from tests.testing.fuzz import fuzzed_servers as servers

CODE = """\
class Store:
    def get(self, line):
        key = line.split()[1]
        if not key:
            raise ValueError("no key")
        return [self.data[each] for each in key]
"""
REWRITTEN = """\
import os


class Store:
    def get(self, line):
        # A comment.
        key = (
            line.split()[
                1
            ]
        )
        if not key:
            raise ValueError('the key is missing')
"""


def test_an_id_survives_other_lines_formatting_and_messages_but_tells_statements_apart(tmp_path):
    for version, code in (("1", CODE), ("2", REWRITTEN)):
        (package := tmp_path / version / "shop").mkdir(parents=True)
        (package / "__init__.py").touch()
        (package / "store.py").write_text(code)
    old, new = (str(tmp_path / version / "shop/store.py") for version in "12")
    assert statement_at(old, 3) == statement_at(new, 7) == statement_at(new, 8)
    assert statement_at(old, 5) == statement_at(new, 13)
    assert len({statement_at(old, line) for line in (3, 4, 5, 6)}) == 4
    assert statement_at(old, 6).startswith("shop.store.Store.get:")


def test_a_file_of_accepted_findings_may_have_a_bom_crlf_and_comments(tmp_path):
    (path := tmp_path / "accepted").write_bytes(
        b"\xef\xbb\xbfleaks:task:a+task:b\tby design\r\n\r\n  # hangs\r\nidle: # see the manual\r\n"
    )
    accepted = Accepted(path, checks.CHECKS)
    assert accepted.reasons == {"leaks:task:a+task:b": "by design", "idle": "see the manual"}
    assert accepted.covers(("leaks", "task:b"))
    assert not accepted.covers(("leaks", "task:b+task:c"))


@pytest.mark.parametrize(
    ("content", "text"),
    [(None, "No such file"), (b"\nidle \n", "line 2: no reason"), (b"a b", "not the id"), (b"\xff", "UTF-8")],
)
def test_an_error_in_that_file_is_named(content, text, tmp_path):
    if content is not None:
        (tmp_path / "accepted").write_bytes(content)
    with pytest.raises(FuzzError, match=text):
        replay(servers.upper, session=b"a\n", accept=tmp_path / "accepted")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "end", "wanted"),
    [
        ("leaves_a_task_at_a_reset", Abort(), "leaks:task:leaves_a_task_at_a_reset.heartbeat"),
        ("spins_at_eof", Shutdown(), "hangs:tests.testing.fuzz.fuzzed_servers.spins_at_eof"),
        pytest.param(
            "spins_in_a_thread",
            Shutdown(),
            "hangs:tests.testing.fuzz.fuzzed_servers.spins_in_a_thread",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_the_id_of_a_leak_or_a_hang_names_its_function(name, end, wanted, tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "HANG_S", 0.1)
    case = {"session": [Send(b"a\n"), Receive(2)], "steps": [Send(b"a"), Receive(), end, Receive()]}
    with pytest.raises(BugsFound) as found:
        replay(servers.BUGGY[name][0], **case, output=tmp_path, run_scripts=False)
    assert [finding.id for finding in found.value.report.findings] == [wanted]


@pytest.mark.slow
def test_accepting_one_call_of_pytest_fail_does_not_accept_another(tmp_path):
    def check(conversation):
        if conversation.sent == b"b\n":
            pytest.fail("the first")
        if conversation.sent == b"c\n":
            pytest.fail(reason=f"the second, for {conversation}")

    def finding(request):
        options = {"accept": accepted, "output": tmp_path, "run_scripts": False}
        with pytest.raises(BugsFound) as found:
            replay(servers.upper, session=b"a\n", steps=[Send(request), Receive(2)], check=check, **options)
        return found.value.report.findings[0]

    (accepted := tmp_path / "accepted").touch()
    first = finding(b"b\n")
    assert "Failed at test_fuzz_in_ci.py" in first.summary
    accepted.write_text(f"{first.id} known")
    assert finding(b"c\n").id.rpartition(":")[0] == first.id.rpartition(":")[0]


@pytest.mark.slow
def test_an_accepted_cause_hides_a_case_with_both_causes_but_not_the_other_cause(tmp_path):
    (tmp_path / "accepted").write_text("results:later-call:network known")
    options = {"accept": tmp_path / "accepted", "output": tmp_path, "run_scripts": False}
    search = _prepare(servers.upper, {"calls": fuzzed_clients.stale, **options})
    cancel, counts = CallFault(0, "cancel", 0), []
    for case in ((cancel, CallFault(1, "cut", 1)), (cancel,)):
        search._examine(case, search._try(case, "given"))
        counts.append(len(search.report.findings))
    assert counts == [0, 1]


SERVER = """\
async def handle(reader, writer):
    line = await reader.readline()
    if line.startswith(b"a"):
        writer.write(line.split(b"=")[1])
"""


@pytest.mark.slow
def test_accepted_findings_pass_until_there_is_a_new_one(tmp_path):
    def fuzz(code, *flags):
        (tmp_path / "app.py").write_text(code)
        command = "-B", "-m", "juneau.cli.main", "fuzz", "app.py:handle", "--tcp=7", r"--send=a=1\n", *flags
        files = "--accept=accepted", "--json=out/report.json", "--junit=out/report.xml", "--output=out"
        done = subprocess.run(
            [sys.executable, *command, *files, "--no-run-scripts"],
            cwd=tmp_path,
            capture_output=True,
            text=True,
        )
        suite = ElementTree.parse(tmp_path / "out/report.xml").find("testsuite")
        counts = [int(suite.get(key)) for key in ("failures", "errors", "skipped")]
        return done.returncode, counts, json.loads((tmp_path / "out/report.json").read_text()), done.stdout

    assert fuzz(SERVER)[:2] == (2, [0, 1, 0])
    (tmp_path / "accepted").touch()
    status, counts, report, said = fuzz(SERVER, "--max-findings=2")
    names = sorted(finding["id"] for finding in report["findings"])
    assert (status, counts, said.count("session = [")) == (1, [2, 0, 0], 1)
    assert [name.split(":")[1] for name in names] == ["IndexError", "ValueError"]

    (tmp_path / "accepted").write_text("".join(f"{name} known\n" for name in (*names, "hangs:app.gone")))
    status, counts, report, said = fuzz("\n\n" + SERVER, "--seed=1", "--budget=1s")
    assert (status, report["findings"]) == (0, [])
    assert {"id": "hangs:app.gone", "reason": "known"} in report["not_seen"]
    assert len(report["accepted"]) == counts[2] == 3 - said.count("no longer occurs")

    status, counts, report, said = fuzz(SERVER + "    line[0]\n", "--max-findings=1")
    [new] = report["findings"]
    assert (status, new["id"] in names, new["summary"][:31]) == (1, False, "uncaught IndexError at app.py:5")


@pytest.mark.slow
def test_a_run_that_is_killed_leaves_its_printed_findings_in_the_reports(tmp_path):
    (tmp_path / "app.py").write_text("async def handle(reader, writer): writer.write(await reader.read(9))\n")
    command = "-m", "juneau.cli.main", "fuzz", "app.py:handle", "--tcp=7", "--send=abc", "--no-run-scripts"
    others = ",".join(sorted({*checks.CHECKS} - {"segmentation"}))  # so that no second finding can follow
    flags = "--json=report.json", "--junit=report.xml", "--output=.", "--budget=1h", f"--skip={others}"
    with subprocess.Popen([sys.executable, *command, *flags], cwd=tmp_path, stdout=subprocess.PIPE) as run:
        try:
            first = run.stdout.readline()
        finally:
            run.kill()
    report = json.loads((tmp_path / "report.json").read_text())
    assert first.startswith(b"1. segmentation")
    assert [each["id"].partition("@")[0] for each in report["findings"]] == ["segmentation"]
    assert report["error"] == "the fuzzer has not run to its end"
    suite = ElementTree.parse(tmp_path / "report.xml").find("testsuite")
    assert (suite.get("failures"), suite.get("errors")) == ("1", "1")


def test_junit_xml_stays_valid_with_any_text():
    report = Report(notes=["\0<&\ud800"], accepted={"idle": "\x1b"}, error="a\0\nb")
    assert ElementTree.fromstring(report.to_junit().encode()).find("testsuite").get("tests") == "2"


@pytest.mark.slow
def test_two_servers_have_different_names_in_junit(tmp_path):
    def names(server, **options):
        with pytest.raises(BugsFound) as found:
            fuzz(server, session=b"ab\n", max_findings=1, output=tmp_path, run_scripts=False, **options)
        tests = ElementTree.fromstring(found.value.report.to_junit()).iterfind(".//testcase")
        return {(test.get("classname"), test.get("name")) for test in tests}

    async def shop(reader, writer):
        writer.write(await reader.readline())
        await writer.drain()
        raise KeyError

    async def bank(reader, writer):
        await shop(reader, writer)

    assert names(shop, tcp=1).isdisjoint(names(bank, tcp=1))


@pytest.mark.slow
def test_a_run_that_stops_early_does_not_say_that_a_finding_is_gone(tmp_path):
    (tmp_path / "accepted").write_text("pipelining known")
    options = {"accept": tmp_path / "accepted", "output": tmp_path, "run_scripts": False}
    with pytest.raises(BugsFound) as found:
        fuzz(servers.BUGGY["answer_each_read"][0], session=b"ab\n", max_findings=1, **options)
    report = found.value.report
    assert (report.not_seen, report.not_checked) == ({}, {"pipelining": "known"})
    assert "no longer occurs" not in str(report)
    assert (
        ElementTree.fromstring(report.to_junit()).find(".//testcase[@name='pipelining']/skipped") is not None
    )
    assert fuzz(servers.upper, session=b"a\n", budget_s=0.1, **options).not_seen == {"pipelining": "known"}


def test_a_script_that_crashes_is_not_taken_for_the_bug(tmp_path):
    (tmp_path / "script.py").write_text("raise KeyError")
    assert attempt(tmp_path / "script.py") == (2, "KeyError")
