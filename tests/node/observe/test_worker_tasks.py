"""The daemon and the command trust no row about a worker's tasks."""

import json
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from typer.testing import CliRunner

from juneau.cli import tasks
from juneau.cli.main import app
from juneau.node.observe import worker_tasks
from juneau.node.workers.channel_to_worker import NoAnswer

FRAME = {"file": "shop.py", "line": 7, "function": "pay"}
ROW = {
    "package": "shop",
    "service": "till",
    "vpc": "blue",
    "kind": "request",
    "count": 2,
    "ageSeconds": 61.2,
    "clients": [{"pod": "default/ann", "count": 2, "ageSeconds": 61.2}],
    "stack": [FRAME],
}
NOT_ROWS = [None, 7, "text", [ROW], {}, ROW | {"count": "2"}, ROW | {"count": -1}, ROW | {"count": 10**400}]


def node_with(answers):
    """`answers` has the rows of each worker, or its exception, by its name."""
    workers = []
    for name, answer in answers.items():
        workers.append(worker := Mock(diagnostics=Mock(ask=AsyncMock(side_effect=[answer]))))
        worker.name = name
    view = SimpleNamespace(subnet_by_vni={5: SimpleNamespace(name="blue-net")})
    return Mock(
        view=view, workers=Mock(third_party=workers, built_in=None, ask=AsyncMock(return_value=answers))
    )


async def test_only_known_fields_of_valid_rows_pass_and_the_daemon_names_the_package():
    of_later_release = ROW | {"package": "bank", "new": 1, "stack": [FRAME | {"column": 3}]}
    assert await worker_tasks.answer(node_with({"shop": [*NOT_ROWS, of_later_release]})) == [ROW]


@pytest.mark.parametrize("value", [None, True, float("nan"), float("inf"), -1, 10**400, [[]], {"a": 1}])
async def test_an_invalid_field_is_empty(value):
    row = dict.fromkeys(ROW, value) | {"count": 1}
    [found] = await worker_tasks.answer(node_with({"shop": [row]}))
    texts = {"package": "shop", "service": "", "vpc": "", "kind": ""}
    assert found == texts | {"count": 1, "ageSeconds": None, "clients": [], "stack": []}


async def test_a_package_has_all_its_workers_and_no_other_is_asked():
    node = node_with({"shop": [ROW], "shop#2": NoAnswer("it is blocked"), "bank": AssertionError()})
    assert await worker_tasks.answer(node, "Shop") == [ROW, {"package": "shop", "error": "it is blocked"}]


async def test_only_valid_counts_of_known_subnets_are_in_progress():
    row = {"service": "till", "subnetId": 5, "count": 2, "ageSeconds": 1.5, "new": 1}
    invalid = [*NOT_ROWS, row | {"subnetId": 6}, row | {"count": 1 << 40}, row | {"service": []}]
    ageless = row | {"service": "safe", "ageSeconds": float("nan")}
    found = await worker_tasks.in_progress(node_with({"shop": [row, ageless, *invalid], "bank": None}))
    assert found == {("till", "blue-net"): (2, 1.5), ("safe", "blue-net"): (2, 0)}


def run_command(monkeypatch, rows, *options):
    monkeypatch.setattr(tasks, "_of_node", lambda *_: rows)
    return CliRunner().invoke(app, ["tasks", "--name=other", *options])


def test_the_command_prints_the_oldest_first_and_a_workers_text_as_text(monkeypatch):
    odd = ROW | {"count": 1, "ageSeconds": 3, "clients": [], "stack": [FRAME | {"file": "a\n\x1b[2J\ud800"}]}
    done = run_command(monkeypatch, [*NOT_ROWS, odd, ROW])
    assert done.exit_code == 0
    assert done.output.splitlines() == [
        "2 requests of till in VPC blue, for 61 s, from default/ann (2)",
        "    shop.py:7 in pay",
        "",
        "1 request of till in VPC blue, for 3 s",
        r"    a\n\x1b[2J?:7 in pay",
    ]


def test_the_command_shows_the_other_workers_and_fails_if_one_does_not_respond(monkeypatch):
    done = run_command(monkeypatch, [{"package": "bank", "error": "it is blocked"}, ROW], "-o", "json")
    assert (done.exit_code, done.stderr) == (1, "error: ask bank: it is blocked\n")
    assert json.loads(done.stdout) == [ROW]
