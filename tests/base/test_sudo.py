"""The command that errors advise must start juneau without the user's PATH, which sudo resets."""

import shlex
import subprocess
import sysconfig

import pytest

import juneau
from juneau.base.sudo import sudo_juneau


@pytest.mark.slow
@pytest.mark.parametrize("has_script", [True, False])
def test_it_works_with_the_path_of_sudo(has_script, monkeypatch, tmp_path):
    if not has_script:
        monkeypatch.setattr(sysconfig, "get_path", lambda _: str(tmp_path))
    sudo, *command = shlex.split(sudo_juneau())
    printed = subprocess.check_output([*command, "--version"], env={"PATH": "/usr/bin"}, cwd="/", text=True)
    assert sudo == "sudo"
    assert juneau.__version__ in printed


def test_a_path_with_a_space_is_quoted(monkeypatch, tmp_path):
    script = tmp_path / "my venv/juneau"
    script.parent.mkdir()
    script.touch()
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(script.parent))
    assert sudo_juneau() == f"sudo '{script}'"
