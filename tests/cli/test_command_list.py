"""The lists of sub-commands in `--help`."""

import re

import pytest
from typer.testing import CliRunner

from juneau.cli import main
from juneau.cli.kubectl import commands as kubectl


def help_of(app, *group):
    result = CliRunner().invoke(app, [*group, "--help"], terminal_width=60)
    assert result.exit_code == 0
    return result.output


def test_services_come_first_and_each_command_has_a_section():
    text = help_of(main.app)
    names = re.findall(r"^  (\w[\w-]*)  ", text, re.M)

    assert re.findall(r"^(\w.*):$", text, re.M) == [
        "Options",
        "Services",
        "Objects of a lab",
        "Traffic of a lab or node",
        "Tools",
        "The cluster",
    ]
    assert names[:2] == ["serve", "new-service"]
    assert len(names) == len(set(names))
    assert "wait-for-nodes" not in names  # hidden


@pytest.mark.parametrize(
    ("app", "group"),
    [(main.app, []), (main.app, ["lab"]), (main.app, ["dns"]), (kubectl.app, []), (kubectl.app, ["dns"])],
)
def test_no_summary_is_cut(app, group):
    commands = help_of(app, *group).partition("Show this message and exit.")[2]

    assert commands.endswith(".\n")
    assert "..." not in commands
