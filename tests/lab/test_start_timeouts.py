"""How long a lab waits for its Pods and services, with and without `--timeout`."""

import pytest
import typer
from typer.testing import CliRunner

from juneau.cli import lab as commands
from juneau.lab.lab import Lab


@pytest.mark.parametrize("command", [["up"], ["up", "--detach"], ["run"]])
@pytest.mark.parametrize(
    ("options", "pod_s", "service_s"),
    [([], 120, 300), (["--timeout=2m"], 120, 120), (["--timeout=10m"], 600, 600)],
)
def test_a_service_gets_five_minutes_by_default(command, options, pod_s, service_s, tmp_path, monkeypatch):
    labs = []

    def plan_only(settings, *_):
        labs.append(Lab(settings, []))
        raise typer.Exit

    def in_this_process(arguments):
        CliRunner().invoke(commands.app, arguments[1:])  # without "lab"
        raise typer.Exit

    monkeypatch.setattr(commands, "need_root", lambda _: None)
    monkeypatch.setattr(commands, "_lab", plan_only)
    monkeypatch.setattr(commands, "_detached", in_this_process)
    (tmp_path / "lab.yaml").touch()
    program = ["--", "true"] if command == ["run"] else []
    result = CliRunner().invoke(commands.app, [*command, "-f", f"{tmp_path}/lab.yaml", *options, *program])

    assert result.exit_code == 0, result.output
    [lab] = labs
    assert (lab.settings.start_timeout_s, lab._service_start_timeout_s()) == (pod_s, service_s)
