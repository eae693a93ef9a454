"""Under sudo, `juneau run` imports and guards files after it has become a user who cannot enter /root."""

import sys

import pytest

from tests.run.run_machine import UID, Caller

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]


@pytest.fixture
def closed(tmp_path):
    (tmp_path / "closed").mkdir(mode=0o700)
    return tmp_path / "closed"


def test_a_venv_may_be_behind_symbolic_links(machine, cwd, closed):
    (closed / "v1").symlink_to(sys.prefix)
    (closed / "venv").symlink_to("v1")
    root = Caller(machine, cwd, sudo=True)
    root.command[0] = str(closed / "venv/bin/python")

    assert root.ok("--serve=a.test=localhost:1", "echo", "ran") == "ran\n"


def test_a_link_that_the_command_could_replace_is_refused(machine, cwd, closed):
    (cwd / "v1").symlink_to(sys.prefix)
    (closed / "venv").symlink_to(cwd / "v1")
    root = Caller(machine, cwd, sudo=True)
    root.command[0] = str(closed / "venv/bin/python")

    done = root.run("echo", "ran")
    assert done.stdout == ""
    assert f"the command could replace {closed}/venv" in done.stderr


def test_a_missing_package_comes_with_the_directory_that_cannot_be_read(machine, cwd, closed):
    (cwd.parent / "readable/pydantic.py").write_text("import only_for_root")
    (closed / "only_for_root.py").touch()
    env = {"PYTHONPATH": f"{cwd.parent}/readable:{closed}"}

    done = Caller(machine, cwd, sudo=True).run("--serve=a.test=localhost:1", "true", env=env)
    assert done.returncode != 0
    assert f"only_for_root is not installed, or it is in {closed}, which user {UID} cannot" in done.stderr


def test_a_profile_behind_a_symbolic_link_is_read_only(machine, cwd, closed):
    (cwd / "run.toml").touch()
    (closed / "run.toml").symlink_to(cwd / "run.toml")

    root = Caller(machine, cwd, sudo=True)
    assert root.ok(f"--profile={closed}/run.toml", "sh", "-c", "rm -f run.toml; ls") == "run.toml\n"
