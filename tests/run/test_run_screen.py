"""What the command finds of the user's terminal and locale, and when juneau's lines appear there."""

import os
import subprocess
from contextlib import contextmanager

import pytest

from juneau.run.sandbox.screen import ScreenModes
from tests.run.run_machine import UID
from tests.run.typed_shell import Shell

in_sandbox = pytest.mark.root(bpf=False)
DENIAL = "juneau: denied lookup of updates.example.com"


@pytest.mark.parametrize(
    ("output", "is_drawing"),
    [
        (b"\x1b[1mbold\x1b[?2004h", False),
        (b"\x1b[?1049h", True),
        (b"\x1b[?1000;47h", True),
        (b"\x1b[?1049h\x1b[?25l\x1b[?25h", True),
        (b"\x1b[?1049hpicture\x1b[?1049l", False),
        (b"\x1b[?25l" + b"." * 100, True),
        (b"\x1b[?1049h\x1b[?25l\x1bc", False),
    ],
)
def test_escape_sequences_are_followed_however_they_are_split(output, is_drawing):
    for size in range(1, len(output) + 1):
        modes = ScreenModes()
        for start in range(0, len(output), size):
            modes.feed(output[start : start + size])
        assert modes.is_drawing == is_drawing, size


@contextmanager
def on_terminal(user, script, **options):
    master, slave = os.openpty()
    os.fchown(slave, UID, -1)
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), slave) | options
    with user.start("sh", "-c", script, before=("setsid", "--ctty"), **streams) as process:
        try:
            yield Shell(master), process
        finally:
            process.kill()
            os.close(master)
            os.close(slave)


@in_sandbox
@pytest.mark.slow
@pytest.mark.parametrize(
    ("take", "give_back"),
    [
        ("stty -icanon", "stty icanon"),
        (r"printf '\033[?1049h'", r"printf '\033[?1049l'"),
        (r"printf '\033[?25l'", r"printf '\033[?25h'"),
        ("stty raw", "kill -KILL $$"),
    ],
)
def test_a_denial_waits_until_the_command_gives_the_screen_back(user, take, give_back):
    script = f"{take}; echo begin; read a; getent hosts updates.example.com; echo end; {give_back}; read a"
    with on_terminal(user, script) as (terminal, _):
        terminal.type("", "begin")
        assert "juneau" not in terminal.type("\n", "end")
        terminal.type("", DENIAL)


@in_sandbox
@pytest.mark.slow
def test_a_denial_does_not_wait_for_a_command_that_prints_lines(user):
    with on_terminal(user, "getent hosts updates.example.com; echo end; read a") as (terminal, _):
        assert DENIAL in terminal.type("", "end")


@in_sandbox
@pytest.mark.slow
def test_a_denial_does_not_wait_if_stderr_is_redirected(user):
    script = "stty raw; getent hosts updates.example.com; read a"
    with on_terminal(user, script, stderr=subprocess.PIPE) as (_, process):
        assert process.stderr.readline().startswith(DENIAL)


@in_sandbox
@pytest.mark.slow
@pytest.mark.parametrize("variable", ["TERMINFO", "TERMINFO_DIRS"])
def test_a_terminal_with_a_description_of_its_own_stays_known(caller, cwd, require_programs, variable):
    require_programs("tic", "tput")
    directory = cwd.parent / "hidden"
    (cwd / "source").write_text("made-up|a terminal for this test,\n\tcols#77,\n")
    subprocess.run(["tic", "-o", directory, cwd / "source"], check=True)
    assert (
        caller.ok("tput", "cols", env={"TERM": "made-up", variable: str(directory), "COLUMNS": ""}) == "77\n"
    )
    places = caller.ok(
        "sh", "-c", "cd $TERMINFO; echo */*", env={"TERM": "made-up", variable: str(directory)}
    )
    assert places == "6d/made-up m/made-up\n"  # the first is for conda's ncurses


@in_sandbox
@pytest.mark.slow
def test_a_link_in_place_of_a_description_shows_no_other_file(user, cwd):
    (cwd.parent / "hidden/secret").write_text("secret")
    (cwd / "m").mkdir()
    (cwd / "m/made-up").symlink_to(cwd.parent / "hidden/secret")
    done = user.run("grep", "-r", "secret", "/run", env={"TERM": "made-up", "TERMINFO": str(cwd)})
    assert done.stdout == ""


@in_sandbox
@pytest.mark.slow
def test_the_variables_of_terminal_and_locale_are_kept(user, cwd):
    kept = {"LC_TIME": "C", "LC_CTYPE": "C.UTF-8", "LANGUAGE": "de:en", "TERM_PROGRAM": "a", "TZDIR": "/usr"}
    dropped = {"LC_TOKEN": "secret", "LOCPATH": str(cwd.parent / "hidden")}
    inside = dict(line.split("=", 1) for line in user.ok("env", env=kept | dropped).splitlines())
    assert {name: inside.get(name) for name in kept} == kept
    assert inside.keys().isdisjoint(dropped)
