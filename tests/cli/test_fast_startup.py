"""The optimizations of the command's startup time do not change its behaviour."""

from __future__ import annotations

import gc

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from juneau.base.python_gc_tuning import no_collections
from juneau.cli.main import app, only


def test_only_the_parser_of_the_sub_command_is_built():
    for name, command in get_command(app).commands.items():
        (built,) = get_command(only(name)).commands.values()
        assert (built.name, [p.opts for p in built.params]) == (name, [p.opts for p in command.params])


@pytest.mark.parametrize("arguments", [["lab", "--help"], ["get"], ["aply"], ["--help"], ["--version"]])
def test_help_and_errors_are_those_of_the_whole_program(arguments: list[str]):
    one, whole = (CliRunner().invoke(each, arguments) for each in (only(arguments[0]), app))
    assert (one.exit_code, one.output) == (whole.exit_code, whole.output)


def test_imports_trigger_no_garbage_collection():
    def collections() -> int:
        return sum(generation["collections"] for generation in gc.get_stats())

    with no_collections():
        before = collections()
        kept = [[] for _ in range(10 * gc.get_threshold()[0])]
        assert collections() == before
    assert gc.isenabled()
    assert gc.get_freeze_count() == 0
    assert all(each is not kept for each in gc.get_objects(0))
