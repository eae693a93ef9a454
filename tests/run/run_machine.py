"""The machine on which the tests of `juneau run` work: a namespace with stand-in servers, and no route."""

import os
import secrets
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from juneau.lab.network import namespaces
from juneau.node.networking.netns import run_inside
from tests.stand_ins.stand_in_internet import stand_ins

PAGE, UID, TIMEOUT_S = "docs/tools/run.md", 54_321, 200
JUNEAU = [sys.executable, "-P", "-m", "juneau.cli.main"]


class Machine:
    def __init__(self, folder):
        self.folder, self.netns = folder, f"run-{secrets.token_hex(4)}"
        self.env = {}
        """The variables that each user of the machine has."""

    def inside(self, work):
        return run_inside(namespaces.path(self.netns), work)

    def shell(self, script):
        return self.inside(lambda: subprocess.check_output(["sh", "-ec", script], text=True, timeout=60))


@contextmanager
def new_machine(folder, more_names=()):
    made = Machine(folder)
    namespaces.create(made.netns)
    try:
        with stand_ins(made.netns, folder, more_names):
            yield made
    finally:
        namespaces.remove(made.netns)


class Caller:
    """Calls `juneau run` as user `UID`, directly or as sudo does."""

    def __init__(self, machine, cwd, *, sudo):
        self.machine, self.cwd, self.sudo = machine, cwd, sudo
        script = str(Path(__file__).with_name("as_user.py"))
        self.as_user = [] if sudo else [sys.executable, script, str(UID), f"{machine.folder}:{cwd.parent}"]
        self.juneau = [*JUNEAU, "run"]
        self.command = [*self.as_user, *self.juneau]
        left_out = "VIRTUAL_ENV", "CONDA_PREFIX", "_PROXY"
        self.env = {name: value for name, value in os.environ.items() if not name.upper().endswith(left_out)}
        if sudo:
            self.env["SUDO_UID"] = str(UID)

    def start(self, *args, env=(), before=(), **options):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        options = {"cwd": self.cwd, "text": True, "env": self.env | dict(env), **pipes, **options}
        return self.machine.inside(lambda: subprocess.Popen([*before, *self.command, *args], **options))

    def run(self, *args, input="", **options):
        with self.start(*args, **options) as process:
            try:
                output = process.communicate(input, TIMEOUT_S)
            finally:
                process.kill()
        return subprocess.CompletedProcess(args, process.returncode, *output)

    def shell(self, script, env=()):
        """Run bash as the caller, outside the sandbox."""
        command = [*self.as_user, "env", "--default-signal", "bash", "-c", script]
        options = {"cwd": self.cwd, "env": self.env | dict(env), "timeout": TIMEOUT_S, "text": True}
        return self.machine.inside(
            lambda: subprocess.run(command, capture_output=True, start_new_session=True, **options)
        )

    def ok(self, *args, **options):
        done = self.run(*args, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


PYTHON = str(Path(sys.prefix).resolve() / "bin/python")
WITH_PYTHON = [f"--allow-read={Path(each).resolve()}" for each in (sys.prefix, sys.base_prefix)]
"""The options with which the command can run `PYTHON`, and so the libraries of the tests."""
