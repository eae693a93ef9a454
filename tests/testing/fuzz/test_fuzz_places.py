"""Two bugs with the same symptom are two findings, and one bug stays one."""

import asyncio

import pytest

from juneau.testing.fuzz import CallFault, _prepare
from juneau.testing.fuzz.run import Case
from juneau.testing.fuzz.session import cut
from juneau.testing.strategies import Receive, Send
from tests.testing.fuzz import framed_clients
from tests.testing.fuzz.fuzzed_servers import PORT

pytestmark = pytest.mark.slow


async def echo(reader, writer):
    async for line in reader:
        writer.write(line)


async def reads_two_fields_once(host, port):
    reader, writer = await asyncio.open_connection(host, port)

    async def call(line):
        writer.write(line)
        name = await reader.read(4)
        value = await reader.read(4)
        return name, value, await reader.readuntil()

    return [lambda: call(b"aaaabbbb\n"), lambda: call(b"ccccdddd\n")]


async def parses_two_fields_too_early(host, port):
    """It has one statement that reads."""
    reader, writer = await asyncio.open_connection(host, port)

    async def call(line):
        writer.write(line)
        data = b""
        while not data.endswith(b"\n"):
            data += await reader.read(100)
            if len(data) < 4:
                data = b"no name"
            elif len(data) < 8:
                data = b"no value"
        return data

    return [lambda: call(b"aaaabbbb\n"), lambda: call(b"ccccdddd\n")]


async def has_two_exchanges(host, port):
    """Neither `get` nor `batch` cleans up, and each call of `get` has the same bug."""
    reader, writer = await asyncio.open_connection(host, port)

    async def read():
        return await reader.readuntil()

    async def get(line):
        writer.write(line)
        return await read()

    async def batch():
        writer.write(b"c\n")
        return [await read()]

    return [lambda: get(b"a\n"), lambda: get(b"b\n"), batch]


async def serves_two_fields(reader, writer):
    name = await reader.read(4)
    value = await reader.read(4)
    writer.write(b"%s=%s\n" % (name, value))
    await reader.read()


CUTS = [(CallFault(call, "trickle"),) for call in (0, 1)]
CUTS += [(CallFault(call, "cut", at),) for call in (0, 1) for at in range(1, 9)]
CANCELS = [(CallFault(call, "cancel", at),) for call in range(4) for at in (0, 1)]
REQUEST, REPLY = b"aaaabbbb", Receive(10)
REQUESTS = [Case((*cut(REQUEST, offsets), REPLY)) for offsets in (range(8), *([at] for at in range(1, 8)))]
PROGRAMS = {
    "two reads": (echo, {"calls": reads_two_fields_once}, CUTS),
    "two branches": (echo, {"calls": parses_two_fields_too_early}, CUTS),
    "two exchanges": (echo, {"calls": has_two_exchanges}, CANCELS),
    "a server": (serves_two_fields, {"session": [Send(REQUEST), REPLY]}, REQUESTS),
}


def report_of(program, tmp_path, accepted=()):
    server, options, cases = PROGRAMS[program]
    (tmp_path / "accepted").write_text("".join(f"{name} known\n" for name in accepted))
    options = options | {
        "tcp": PORT,
        "accept": tmp_path / "accepted",
        "output": tmp_path,
        "run_scripts": False,
    }
    search = _prepare(server, options)
    for case in cases:
        if problem := search._try(case, "given"):
            search._examine(case, problem)
    return search.finish()


@pytest.mark.parametrize("program", PROGRAMS)
def test_accepting_one_of_two_bugs_leaves_the_other(program, tmp_path):
    first, second = (finding.id for finding in report_of(program, tmp_path).findings)
    assert first.partition("@")[0] == second.partition("@")[0]
    report = report_of(program, tmp_path, [first])
    assert ([finding.id for finding in report.findings], list(report.accepted)) == ([second], [first])


def test_a_place_is_in_the_client_also_if_another_task_reads():
    search = _prepare(framed_clients.serve, {"tcp": PORT, "calls": framed_clients.multiplexer})
    assert (
        search.judge._trace(CallFault(2, "cut", 3)).of_exchange()
        == "tests.testing.fuzz.framed_clients.Multiplexer.call"
    )


@pytest.mark.parametrize(
    ("program", "name"), [("a server", "segmentation"), ("two exchanges", "results:later-call:cancellation")]
)
def test_an_id_of_an_earlier_release_still_accepts_its_symptom(program, name, tmp_path):
    report = report_of(program, tmp_path, [name])
    assert (report.findings, list(report.accepted)) == ([], [name])


def test_the_findings_with_one_symptom_are_limited(tmp_path, monkeypatch):
    monkeypatch.setattr("juneau.testing.fuzz.search.MAX_PLACES", 1)
    report = report_of("two reads", tmp_path)
    assert len(report.findings) == 1
    assert "Further places with this symptom were left out: segmentation" in report.notes
