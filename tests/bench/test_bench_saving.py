"""A complete run keeps what it has measured, wherever it is interrupted."""

import json
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from bench import __main__ as command
from bench.model import Peer, Workload


@pytest.fixture
def bench(monkeypatch, tmp_path):
    """Run `make bench` for three rounds. Its only workload gives `samples`, and its features `tables`."""
    monkeypatch.setattr(command, "os", Mock(geteuid=lambda: 0, getloadavg=lambda: [0]))
    monkeypatch.setattr(command, "signal", Mock())
    monkeypatch.setattr(command, "PEERS", {"a": lambda _: nullcontext(Peer(name="a", address="", ports={}))})

    def bench(*options, samples=(), tables=(), cpu="one CPU"):
        workload = Workload(
            name="w", unit="u", better="higher", peers=("a",), measure=Mock(side_effect=samples)
        )
        monkeypatch.setattr(command, "WORKLOADS", [workload])
        monkeypatch.setattr(command.features, "run", Mock(side_effect=tables))
        monkeypatch.setattr(command.machine, "describe", lambda: {"cpu": cpu})
        return command.main(["--rounds=3", "--let-cpus-sleep", f"--results={tmp_path}", *options])

    return bench


def saved(directory):
    return json.loads((directory / "latest.json").read_text())


def test_complete_rounds_survive_an_interruption(bench, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        bench(samples=[1, 2, KeyboardInterrupt])

    assert saved(tmp_path)["samples"] == {"w": {"a": [1, 2]}}
    assert saved(tmp_path)["machine"]["rounds"] == 2


@pytest.mark.parametrize(
    ("cpu", "table"),
    [("one CPU", "second\n"), ("another", "second\n\nThis table was measured on another.\n")],
)
def test_a_feature_that_a_run_did_not_reach_is_added_later(bench, tmp_path, cpu, table):
    with pytest.raises(KeyboardInterrupt):
        bench(samples=[1, ValueError("unexpected output"), 3], tables=["first\n", KeyboardInterrupt])

    assert bench("--features=gateway", tables=["second\n"], cpu=cpu) == 0

    assert saved(tmp_path)["samples"] == {"w": {"a": [1, None, 3]}}
    assert saved(tmp_path)["tables"] == {"plain_handlers": "first\n", "gateway": table}


def test_features_cannot_be_added_without_a_saved_run(bench, capsys):
    assert bench("--features=gateway") == 1
    assert "needs the results of an earlier run" in capsys.readouterr().err
