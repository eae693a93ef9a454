"""One cause gives one finding, two give two, and the report says what was found and what was not tried."""

import asyncio
import itertools
import json
import struct

import pytest
from typer.testing import CliRunner

from juneau.cli.main import only
from juneau.testing.fuzz import BugsFound, CallFault, Report, _prepare, fuzz, process, replay
from juneau.testing.fuzz.cases import Cases
from tests.testing.fuzz.fuzzed_servers import PORT, answer

slow = pytest.mark.slow


async def reads_once(reader, writer):
    if data := await reader.read(6):
        (first,) = struct.unpack_from("H", data, 0)
        (second,) = struct.unpack_from("H", data, 2)
        writer.write(b"%d %d %r\n" % (first, second, data[4:]))


def report_of_all_cuts(**options):
    search = _prepare(reads_once, {"tcp": PORT, "session": b"\1\0\2\0\3\0", "run_scripts": False, **options})
    search._add([family for family in Cases(search.session, 0).families() if family.name == "cut"])
    search._take_turns(float("inf"), also_endless=False)
    return search.finish()


@slow
def test_a_short_read_is_one_finding_and_each_of_its_ids_accepts_it(tmp_path):
    report = report_of_all_cuts(output=tmp_path)
    [finding] = report.findings
    assert report.summary.splitlines()[-2] == f"Finding 1: {finding.summary} ({finding.id})"

    # Two statements raise, and the third gives a wrong reply.
    [note] = report.notes
    ids = note.partition(": ")[2].split(", ")
    assert len(ids) == 3
    ids.remove(finding.id)

    accept = tmp_path / "accepted.txt"
    accept.write_text("".join(f"{name} known\n" for name in ids))
    report = report_of_all_cuts(output=tmp_path, accept=accept)
    assert report.findings == []
    assert list(report.accepted) == ids


async def calls(host, port):
    reader, writer = await asyncio.open_connection(host, port)
    waiting = {}
    numbers = itertools.count()

    async def read():
        async for line in reader:
            number, word = json.loads(line)
            waiting.pop(number).set_result(word)

    async def ask(word):
        number = next(numbers)
        waiting[number] = asyncio.Future()
        writer.write(json.dumps([number, word]).encode() + b"\n")
        return await asyncio.wait_for(waiting[number], 10)

    ask.reader = asyncio.create_task(read())
    return [lambda: ask("a"), lambda: ask("b")]


GARBAGE = CallFault(0, "mutate", 2, length=1, data=b"x")


@slow
@pytest.mark.parametrize(
    ("fault", "cause", "shown"),
    [
        (GARBAGE, "JSONDecodeError", """Offset 2 is between b'[0' and b', "A"]\\n'."""),
        (CallFault(0, "repeat"), "KeyError", "waiting.pop(number).set_result(word)"),
    ],
)
def test_a_dead_reader_is_named_after_its_exception(fault, cause, shown, tmp_path):
    with pytest.raises(BugsFound) as bugs:
        replay(answer, tcp=PORT, calls=calls, faults=[fault], run_scripts=False, output=tmp_path)
    [finding] = bugs.value.report.findings
    assert finding.id.startswith(f"hangs:ended:{cause}:tests.testing.fuzz.test_fuzz_causes.calls.read:")
    assert shown in finding.details


@slow
def test_the_id_that_0_6_gave_a_dead_reader_still_accepts_it(tmp_path):
    old_id = "hangs:reader:damage@tests.testing.fuzz.test_fuzz_causes.calls.ask"
    accept = tmp_path / "accepted.txt"
    accept.write_text(f"{old_id} known\n")

    search = _prepare(answer, {"tcp": PORT, "calls": calls, "accept": accept, "output": tmp_path})
    search.replay((GARBAGE,))
    report = search.finish()
    assert report.findings == []
    assert list(report.accepted) == [old_id]


@slow
def test_the_last_line_names_the_families_without_a_case():
    report = fuzz(answer, tcp=PORT, session=b"hello\n", budget_s=1e-6)
    assert "There was no time for any case of: whole, " in report.summary.splitlines()[-1]


@pytest.mark.parametrize("error", [RuntimeError(), SystemExit(1), BrokenPipeError(32, "Broken pipe")])
def test_a_crash_of_the_fuzzer_has_not_the_status_of_a_finding(error, monkeypatch):
    def crash(report):
        raise error

    monkeypatch.setattr(Report, "to_json", crash)
    assert CliRunner().invoke(only("fuzz"), ["fuzz", "server.py:main", "--send", "a"]).exit_code == 2


def test_a_result_that_a_run_cannot_send_is_not_blamed_on_the_server():
    with pytest.raises(RuntimeError, match="the fuzzer itself has failed"):
        process.forked(lambda finish: finish(lambda: "cannot be pickled"))
