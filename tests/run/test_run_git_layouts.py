"""Whatever the layout of settings, includes and links is, Git runs nothing that the command has written.

The Git of the test is the first in PATH. A failure repeats with the seed in the test's name.
"""

import os
import shlex
import subprocess

import pytest

from tests.harness.example_counts import scaled
from tests.run.git_layouts import Layout
from tests.run.run_machine import UID

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

IDENTITY = " ".join(
    f"GIT_{role}_{part}=a@a.test" for role in ("AUTHOR", "COMMITTER") for part in ("NAME", "EMAIL")
)
USE_GIT = """work() { git init -q; git status; git checkout -qb later; git commit -qm b --allow-empty; }
    (mkdir -p sub; cd sub; work); (mkdir ~/new; cd ~/new; work); work"""


def prepare(user, seed):
    """Make the layout. Return it, and a function that runs a script as its user."""
    layout = Layout(seed, user.cwd, user.cwd.parent / "hidden")
    variables = shlex.join(f"{name}={value}" for name, value in layout.env.items())

    def shell(script):
        return user.shell(f"unset XDG_CONFIG_HOME GIT_CONFIG_GLOBAL; export {IDENTITY} {variables}\n{script}")

    made = shell(f"set -e; {layout.script}")
    assert made.returncode == 0, made.stderr
    layout.make_files()
    subprocess.run(["chown", "-hR", str(UID), user.cwd, layout.env["HOME"]], check=True)
    return layout, shell


@pytest.mark.parametrize("seed", range(scaled(12)))
def test_git_runs_no_marker(user, cwd, seed):
    layout, shell = prepare(user, seed)
    ran = cwd.parent / "writable/ran"

    done = shell(shlex.join([*user.juneau, *layout.options, "sh", "-c", layout.command(ran)]))
    assert (done.returncode, done.stdout) == (0, "written\n"), done.stderr

    used = shell(USE_GIT)
    assert not os.path.exists(ran), done.stderr
    assert used.returncode == 0, used.stderr  # a broken repository would run nothing either


@pytest.mark.parametrize("target", [".git/config", ".git/hooks/pre-commit"])
def test_without_juneau_git_runs_the_marker(user, cwd, target):
    layout = Layout(0, cwd, cwd.parent / "hidden")
    layout.targets = [cwd / target]
    ran = cwd.parent / "writable/ran"
    user.shell(f"export {IDENTITY} HOME={layout.env['HOME']}\n{layout.command(ran)}\n{USE_GIT}")
    assert ran.exists()
