"""A worker and a daemon of different releases understand each other."""

import asyncio
import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from juneau.model.cluster import ClusterView
from juneau.model.ids import ServiceSpec
from juneau.node.observe import service_and_failure_stats, worker_tasks
from juneau.node.workers.channel_to_worker import Streams
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.node.workers.throttle import Throttle
from juneau.worker_protocol import attachment, messages, task_rows
from juneau.worker_protocol.attachment import FROM_LAUNCHER, TO_LAUNCHER, ProcessStatus
from juneau.worker_protocol.worker_metrics import counters_of
from tests.node.workers import protocol_samples
from tests.node.workers.fake_processes import BLUE, FakeLink, with_rig

STORED = Path(__file__).parents[2] / "promises/stored"
UNKNOWN = {"type": "of a later release", "field": [1]}
FREE_KEYS = ("labels", "selector", "link_local", "events", "checksums")
"""The fields whose objects are mappings, in which each key counts. So are the `settings` of a named object.
"""


@pytest.fixture(params=sorted(STORED.glob("*/worker-protocol.jsonl")), ids=lambda path: path.parent.name)
def stored(request):
    """Return the messages of a stored transcript, by their direction."""
    found = {}
    for direction, message in map(json.loads, request.param.read_text().splitlines()):
        found.setdefault(direction, []).append(message)
    return found


def with_unknown_fields(value):
    if isinstance(value, list):
        return list(map(with_unknown_fields, value))
    if not isinstance(value, dict):
        return value
    kept = (*FREE_KEYS, "settings") if "name" in value else FREE_KEYS
    inner = {key: each if key in kept else with_unknown_fields(each) for key, each in value.items()}
    return inner | {"of_a_later_release": {"a": [None]}}


def has_all_of(now, stored):
    """Return whether `now` equals `stored`, apart from further fields."""
    if isinstance(stored, dict):
        return isinstance(now, dict) and all(
            key in now and has_all_of(now[key], stored[key]) for key in stored
        )
    if isinstance(stored, list):
        return isinstance(now, list) and len(now) == len(stored) and all(map(has_all_of, now, stored))
    return now == stored


def through_json(direction, raw):
    if direction == "to process":
        return protocol_samples.as_json(messages.unpacked(json.dumps(raw).encode()))
    vocabulary = {
        "from launcher": FROM_LAUNCHER,
        "to launcher": TO_LAUNCHER,
        "from process": messages.REPORTS,
    }
    return vocabulary[direction].to_json(vocabulary[direction].from_json(raw))


def test_each_stored_message_is_read_whole_and_written_the_same(stored):
    assert stored["from launcher"][0]["protocol"] == attachment.PROTOCOL
    for direction, each_message in stored.items():
        for raw in each_message:
            assert has_all_of(through_json(direction, raw), raw), raw
            if raw["type"] != "answer":  # its rows are passed on as they are
                assert through_json(direction, with_unknown_fields(raw)) == through_json(direction, raw)


async def test_the_conversation_for_the_next_transcript_has_each_message_and_kind():
    said = json.dumps(await protocol_samples.transcript())
    vocabularies = FROM_LAUNCHER, TO_LAUNCHER, messages.REPORTS, messages._COMMANDS, messages._CHANGES
    assert [name for each in vocabularies for name in each._messages if f'"type": "{name}"' not in said] == []
    assert [kind for kind in messages.KINDS if f'"{kind}": {{' not in said] == []


def rows_of(reports, number):
    return [row for each in reports if each.get("number") == number for row in each["rows"] or ()]


@pytest.mark.parametrize("is_from_later_release", [False, True])
async def test_a_process_answers_the_stored_commands_as_it_did(stored, is_from_later_release):
    commands = [each for each in stored["to process"] if each["type"] != "ask"]
    requests = [each for each in stored["to process"] if each["type"] == "ask"]
    if is_from_later_release:
        new_kind = {"type": "change", "change": {"type": "put", "item": {"Gadget": {"name": "a"}}}}
        unknown = [UNKNOWN, {"type": "change", "change": UNKNOWN}, new_kind]
        commands = [each for command in with_unknown_fields(commands) for each in (*unknown, command)]
        requests = [requests[0] | {"number": 77, "what": "gadgets"}, *with_unknown_fields(requests)]

    reports, process = await protocol_samples.converse(commands, requests)

    for expected in stored["from process"]:
        if expected["type"] in ("declaration", "services", "vip", "port", "pong"):
            assert any(has_all_of(each, expected) for each in reports), expected
    for request in requests:
        rows = rows_of(reports, request["number"])
        for expected in rows_of(stored["from process"], request["number"]):
            assert expected.get("source") == "busy" or any(has_all_of(row, expected) for row in rows), (
                expected
            )
    items = (
        protocol_samples.VPC,
        protocol_samples.SUBNET,
        protocol_samples.SERVICE,
        protocol_samples.OTHERS[1],
    )
    assert process.view.items() == [*items, protocol_samples.POD]
    assert process._paths._identities.by_ifindex == {11: protocol_samples.IDENTITY}


@pytest.mark.parametrize("is_from_later_release", [False, True])
async def test_the_daemon_understands_the_stored_reports(stored, is_from_later_release):
    reports = stored["from process"]
    if is_from_later_release:
        reports = [each for report in with_unknown_fields(reports) for each in (UNKNOWN, report)]
    reader = asyncio.StreamReader()
    reader.feed_data(b"".join(messages.framed(json.dumps(each).encode()) for each in reports))
    reader.feed_eof()
    writer = Mock(drain=lambda: asyncio.sleep(0))
    process = ProcessHandle(Mock(throttle=Throttle()), Streams(reader, writer, -1), 31, ProcessStatus())

    assert await process.closed == ""
    assert process.services == list(process.checksums) == ["shop"]
    assert [str(each.addr) for each in process.requests if isinstance(each, ServiceSpec)] == [
        "10.80.0.5:80/tcp"
    ]
    assert process.starts._incomplete == {(1000, 3): "no database"}
    counted = counters_of(rows_of(reports, protocol_samples.REQUESTS.index("counters") + 1))
    assert counted["service", 2, 5, "shop"]["started"] == 1

    async def ask(what):
        return {"shop": rows_of(reports, {"open": 99, "in progress": 98}[what])}

    view = ClusterView({"blue": protocol_samples.VPC}, {"blue": protocol_samples.SUBNET})
    node = Mock(view=view, workers=Mock(ask=ask))
    assert await service_and_failure_stats._open_connections(node) == {("shop", "blue"): 2}
    assert await worker_tasks.in_progress(node) == {("shop", "blue"): (2, 1.5)}
    assert has_all_of(task_rows.checked(rows_of(reports, 97)), rows_of(stored["from process"], 97))


@with_rig()
async def test_unknown_fields_and_messages_change_no_rollout(rig):
    def send(link, message, fds=()):
        if message["type"] != "hello":
            FakeLink.send(link, UNKNOWN)
        FakeLink.send(link, with_unknown_fields(message), fds)

    attachment.send = send  # the rig restores it
    old = await rig.serve_first(BLUE)
    assert rig.serving is old
    new = await rig.start_version(BLUE)
    await asyncio.sleep(2)
    assert (rig.serving, old.was_told("replaced")) == (new, True)

    new.exit(1)
    await asyncio.sleep(1)
    assert (rig.serving, rig.worker.counters["worker.restarts"]) == (old, 1)
