"""Job control: each test types the same into a shell, with `juneau run` as $RUN and without."""

import os
import re
import shlex
import subprocess
import termios
from contextlib import ExitStack

import pytest

from tests.run.run_machine import UID
from tests.run.typed_shell import PROMPT, Shell
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

BASH = "bash", "--norc", "-i"


@pytest.fixture(params=["outside", "inside"])
def shell(request, user):
    run = shlex.join([*user.juneau, "--"]) if request.param == "inside" else ""
    env = {"RUN": run, "PS1": PROMPT, "TERM": "dumb", "HISTFILE": "", "PATH": "/usr/bin:/bin"}
    env["PYTHONPATH"] = user.env.get("PYTHONPATH", "")
    with ExitStack() as stack:
        master, slave = os.openpty()
        os.fchown(slave, UID, -1)
        command = ["setsid", "--ctty", *user.as_user, "env", "--default-signal", *BASH]
        options = dict.fromkeys(("stdin", "stdout", "stderr"), slave) | {"cwd": user.cwd, "env": env}
        stack.enter_context(user.machine.inside(lambda: subprocess.Popen(command, **options)))
        stack.callback(os.close, master)  # the hangup ends the shell and its jobs
        os.close(slave)
        made = Shell(master)
        made.type("", PROMPT)
        yield made


def test_ctrl_z_bg_and_fg(shell, cwd):
    script = 'tty | cut -c-8; until [ -e go ]; do sleep 0.05; done; echo ba""ck; read a; echo got $a'
    shell.type(f"$RUN bash -c '{script}'\r", "/dev/pts\r\n")
    shell.type("\x1a", "Stopped", PROMPT)
    shell.type("bg; touch go\r", "back\r\n")
    shell.wait_for_job("Stopped")  # because it reads
    shell.type("fg\r", "got $a")
    shell.type("keys\r", "got keys\r\n", PROMPT)


@pytest.mark.parametrize("redirection", ["", "<&2 >/dev/null", "</dev/tty"])
def test_a_job_in_the_background_gets_no_keys(shell, cwd, redirection):
    others = "</dev/null" if redirection else ""
    shell.type(f"$RUN sh -c 'exec tee keys {redirection}' {others} &\r", PROMPT)
    shell.wait_for_job("Stopped")
    pid = re.findall(r"pid (\d+)", shell.type("echo pid $! se''cret; kill %1\r", "secret\r\n"))[0]
    # bash can miss the SIGCHLD, and then reaps the job only with its next child.
    wait_until(lambda: shell.type("env true\r", PROMPT) and not os.path.exists(f"/proc/{pid}"))
    assert (cwd / "keys").read_text() == ""


def test_a_job_that_ignores_sigttin_gets_no_keys_either(shell, cwd):
    shell.type("$RUN sh -c 'trap \"\" TTIN TTOU; stty raw; stty sane; cat; echo status $?' &\r", "status 1")


def test_a_command_that_stops_itself_returns_the_terminal(shell):
    shell.type("$RUN sh -c 'kill -STOP $$; echo o\"\"n'\r", "Stopped", PROMPT)
    shell.type("fg; echo status $?\r", "on\r\n", "status 0")


def test_ctrl_z_and_ctrl_c_reach_a_script_around_it(shell, cwd):
    """It must not wait for keys at Ctrl-Z: until it gets the CPU to stop, it could take those of `fg`."""
    os.mkfifo(cwd / "go")
    os.chown(cwd / "go", UID, -1)
    inner = """sh -c 'echo u""p; read a <go; read a; echo got $a; exec sleep 999'"""
    script = shlex.quote(f'$RUN {inner}; echo ne""xt')
    shell.type(f"bash -c {script}\r", "up\r\n")
    shell.type("\x1a", "Stopped", PROMPT)
    shell.type("fg\r", "sleep 999")
    (cwd / "go").write_text("\n")
    shell.type("a\r", "got a")
    assert "next" not in shell.type("\x03", PROMPT)


def test_in_a_pipeline_another_program_gets_the_keys_until_the_command_asks(shell):
    ask = """until [ -e go ]; do sleep 0.05; done; python3 -c "import getpass; print(getpass.getpass())" """
    other = "(read a; echo $a; read a </dev/tty; echo other $a; touch go; tr a-z A-Z)"
    shell.type(f"$RUN sh -c 'echo u\"\"p; {ask}' | {other}\r", "up\r\n")
    shell.type("first\r", "other first\r\n", "Password: ")
    assert "secret" not in shell.type("secret\r", "SECRET\r\n", PROMPT)


def test_in_a_pipeline_a_command_that_polls_gets_its_line_and_ctrl_d(shell):
    script = (
        "import select, sys; print(6 * 7, flush=True); select.select([0], [], []); print(list(sys.stdin))"
    )
    shell.type(f"$RUN python3 -c '{script}' | cat\r", "42\r\n")
    shell.type("line\r\x04", "['line\\n']", PROMPT)


@pytest.mark.parametrize(
    "line",
    [
        "echo got $($RUN sh -c '{ask}')",  # there, bash ignores SIGTTIN and SIGTTOU
        "$RUN env --block-signal=TTIN bash -c '{ask}' | sed 's/^/got /'",
        "$RUN timeout --foreground 999 sh -c '{ask}' | sed 's/^/got /'",  # it would stop only the child
        "$RUN env --ignore-signal=TTIN sh -c 'exec </dev/tty; {ask}' </dev/null | sed 's/^/got /'",
    ],
)
def test_a_command_that_sigttin_does_not_stop_gets_its_line(shell, line):
    shell.type(line.format(ask="echo $((6 * 7)) >&2; head -n 1") + "\r", "42\r\n")
    shell.type("keys\r", "got keys\r\n", PROMPT)


def test_a_password_is_not_echoed_in_a_command_substitution(shell):
    shell.type("echo $($RUN python3 -c 'import getpass; print(getpass.getpass().upper())')\r", "Password: ")
    assert "secret" not in shell.type("secret\r", "SECRET\r\n", PROMPT)


def test_in_a_pipeline_a_program_that_handles_sigttou_gets_its_password(shell, require_programs):
    require_programs("openssl")
    shell.type("$RUN openssl passwd -1 -salt a | cat\r", "Password: ")
    shell.type("secret\r", "$1$a$41c8gzdxX5iFFuqkeAdoe0\r\n", PROMPT)


def test_in_a_pipeline_the_command_is_in_the_foreground(shell):
    """Git, for example, shows its progress only there."""
    shell.type("$RUN python3 -c 'import os; print(os.tcgetpgrp(2) == os.getpgrp())' | cat\r", "True\r\n")


def test_what_is_typed_ahead_stays_for_the_shell_if_the_command_has_other_input(shell, cwd):
    shell.type("$RUN sh -c 'echo u\"\"p; until [ -e go ]; do sleep 0.05; done' </dev/null\r", "up\r\n")
    shell.type("echo $((6 * 7))\r", "7))\r\n")
    (cwd / "go").touch()
    shell.type("", "42\r\n")


def test_output_arrives_byte_for_byte(shell):
    script = r'printf "<a\nb\r\n"; read a; stty -opost; printf "c\nd>"; read a; stty opost'
    shell.type(f"$RUN sh -c '{script}'\r", "<a\r\nb\r\r\n")
    shell.type("\r", "c\nd>")
    shell.type("\r", PROMPT)


def test_an_editor_in_tmux(user, cwd, require_programs):
    """It is suspended and resumed, the window is resized, and the terminal is sound after SIGTERM."""
    require_programs("tmux", "vi")

    def tmux(*arguments):
        command = ["tmux", "-f", "/dev/null", "-S", cwd.parent / "hidden/tmux", *arguments]
        env = {"PS1": PROMPT, "HISTFILE": "", "PATH": "/usr/bin:/bin", "RUN": shlex.join(user.juneau)}
        env["PYTHONPATH"] = user.env.get("PYTHONPATH", "")
        return user.machine.inside(lambda: subprocess.check_output(command, cwd=cwd, env=env, text=True))

    def expect(text, *keys):
        tmux("send-keys", *keys)
        wait_until(lambda: text in tmux("capture-pane", "-p"))

    def modes():
        with open(tmux("display", "-p", "#{pane_tty}").strip(), "rb", opener=without_ctty) as terminal:
            return termios.tcgetattr(terminal)

    def without_ctty(path, flags):
        return os.open(path, flags | os.O_NOCTTY)

    tmux("new-session", "-d", "-x80", "-y24", *user.as_user, "env", f"PS1={PROMPT}", "sh", "-i")
    try:
        expect(PROMPT.strip(), "")
        before = modes()
        expect("[New", "sh -c 'echo $$ >pid; exec $RUN vi -u NONE -N notes'", "Enter")
        expect("first words", "i", "first words", "Escape")
        expect("Stopped", "C-z")
        assert modes() == before
        expect("first words", "fg", "Enter")
        tmux("resize-window", "-x100", "-y40")
        wait_until(lambda: tmux("capture-pane", "-p").count("~\n") == 38)
        expect("written", ":w", "Enter")
        os.kill(int((cwd / "pid").read_text()), 15)
        wait_until(lambda: tmux("capture-pane", "-p").strip().endswith(PROMPT.strip()))
        assert modes() == before
        expect("42", "echo $((6 * 7))", "Enter")
        assert (cwd / "notes").read_text() == "first words\n"
    finally:
        tmux("kill-server")
