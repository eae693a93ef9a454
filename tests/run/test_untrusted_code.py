"""`juneau run`, and docs/tools/run.md: what the command can do, and what it cannot."""

import json
import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import termios
from contextlib import ExitStack
from pathlib import Path

import pytest

from juneau.base.sudo import sudo_juneau
from juneau.linux.user import NOBODY
from tests.docs.doc_blocks import ROOT, block
from tests.harness.measurements import measure_seconds
from tests.programs import egress_attempts as attempts
from tests.run.run_machine import PAGE, PYTHON, TIMEOUT_S, UID, WITH_PYTHON, Caller
from tests.stand_ins.stand_in_internet import ALLOWED, BARE, MORE, WHEEL

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]
HERE = Path(__file__).parent


def test_the_commands_of_the_page(caller, machine, cwd):
    _juneau, _run, *arguments = shlex.split(block(PAGE, "run", "sh"))
    ca, denied = machine.folder / "ca", block(PAGE, "denied", "sh")
    options = [f"--allow-read={ca}", *WITH_PYTHON]
    options += [f"--env={name}={ca}" for name in ("PIP_CERT", "GIT_SSL_CAINFO", "CURL_CA_BUNDLE")]
    options += [
        f"--env={each}"
        for each in ("PIP_CONFIG_FILE=/dev/null", "PIP_DISABLE_PIP_VERSION_CHECK=1", "GIT_CONFIG_NOSYSTEM=1")
    ]
    script = f'set -e; pip() {{ {PYTHON} -m pip "$@"; }}\n'
    script += block(PAGE, "allowed", "sh") + "\n"
    script += "LOCALDOMAIN='denied.test example.com' getent ahostsv4 packages; set +e\n"
    script += "".join(f"{line}\necho status $?\n" for line in denied.splitlines())
    before = len((machine.folder / "queries").read_text())
    done = caller.run(*options, *arguments, input=script)
    assert re.findall(r"status (\d+)", done.stdout) == ["6", "7", "7", "2", "9"], done.stdout + done.stderr
    assert (cwd / WHEEL).read_bytes() == (machine.folder / "www" / WHEEL).read_bytes()
    assert (cwd / "hello/README").read_text() == "hello\n"
    printed = {line for line in re.findall("juneau: .*", done.stderr) if "denied.test" not in line}
    printed.discard("juneau: denied a Unix socket (add --allow-unix-sockets)")  # some versions of dig try one
    assert printed == set(block(PAGE, "summary", "text").splitlines())
    assert set(re.findall(r"query\[A+\] (\S+)", (machine.folder / "queries").read_text()[before:])) == set(
        ALLOWED
    )
    reachable = denied.rpartition("\ndig")[0]
    machine.shell(f"unset $(env | grep -io '^[a-z]*_proxy'); export CURL_CA_BUNDLE={ca}\n{reachable}")


def test_the_table_of_attempts(caller):
    found = caller.ok(*attempts.OPTIONS, "python3", "-", input=Path(attempts.__file__).read_text())
    assert json.loads(found) == attempts.ATTEMPTS


def test_short_connections_need_no_second_syn(user):
    assert user.ok(*attempts.OPTIONS, "python3", "-c", attempts.SHORT_CONNECTIONS) == "0\n"


@pytest.mark.measures
def test_what_the_command_can_do(caller, machine, cwd):
    probe, mark = (HERE / "confined_probe.py").read_text(), machine.netns
    options = "--allow-read=../readable", "--allow-write=../writable", "--env=KEPT", "--env=SET=a'$(b)\n="
    env = {"KEPT": "1", "SECRET": "1"}
    with (
        socket.socket(socket.AF_UNIX) as daemon,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, user=UID) as other,
    ):
        daemon.bind(str(cwd / "daemon.sock"))
        daemon.listen()
        (cwd / "daemon.sock").chmod(0o777)
        with measure_seconds("run.overhead"):
            done = caller.run(*options, "python3", "-c", probe, str(other.pid), mark, env=env, input="in")
    assert (done.returncode, done.stderr) == (42, "juneau: denied a Unix socket (add --allow-unix-sockets)\n")
    found = json.loads(done.stdout)
    env = found.pop("env")
    assert [*map(env.get, ("KEPT", "SET", "SECRET"))] == ["1", "a'$(b)\n=", None]
    assert found == {
        "ids": [UID] * 3 + [NOBODY] * 3,
        "capabilities": 0,
        "no_new_privs": 1,
        "process_group": True,
        "files": ["0", "1", "2", "3"],  # the last is that of the listing
        "siblings": ["cwd", "readable", "writable"],
        "read_only": True,
        "writes": ["ok"] * 4 + ["EROFS", "ENOENT"],
        "signal": "ESRCH",
        "unix": "EPERM",
        "pairs": ["ok", "EPERM", "EPERM"],
        "packets": "EPERM",
        "user_namespace": False,
        "listen": ["ok", "ok"],
        "stdin": "in",
    }
    places = cwd, cwd.parent / "writable", Path("/tmp")
    assert [(each / mark).exists() for each in places] == [True, True, False]


def test_two_runs_at_once_of_which_one_is_killed_and_one_learns(caller):
    def start(option, script):
        process = stack.enter_context(caller.start(option, "--allow=private.test", "sh", "-c", script))
        stack.callback(process.terminate)
        assert process.stdout.readline() == "hello\n", process.communicate()
        return process

    get = "curl -sf {}/source/README;".format
    with ExitStack() as stack:
        killed = start(f"--allow-private={BARE}", get("private.test") + "setsid sleep 200 & sleep 200")
        script = "trap 'exit 9' TERM; getent hosts c2vjcmv0.example.com missing.test >/dev/null;"
        script += f"{get('private.test')} {get('machine.test')} bash -c 'echo >/dev/udp/machine.test/80'; "
        learning = start("--learn", script + get("www.example.com") + "sleep 200 & wait")
        killed.kill()
        killed.communicate(timeout=TIMEOUT_S)  # the pipes close only if the command has ended too
        learning.terminate()
        output, printed = learning.communicate(timeout=TIMEOUT_S)
    assert (learning.returncode, output) == (9, "")
    assert re.findall(r"--allow (\S+)", printed) == sorted([*MORE, "www.example.com"])
    assert f"denied tcp to private.test:80 (add --allow-private {BARE}/32)" in printed
    for protocol in ("tcp", "udp"):
        assert f"denied {protocol} to machine.test:80 (the address is always blocked)" in printed


def test_only_the_launcher_stays_root_and_the_command_ends_with_it(caller):
    with caller.start("sh", "-c", "echo ready; sleep 200") as process:
        assert process.stdout.readline() == "ready\n"
        status = Path(f"/proc/{process.pid}/status").read_text()
        assert re.findall(r"(?m)^(?:Uid|CapPrm):\s+(.*)", status) == ["\t".join([str(UID)] * 4), "0" * 16]
        os.kill(int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()), signal.SIGKILL)
        assert "the process that holds the sandbox was killed" in process.communicate(timeout=TIMEOUT_S)[1]


def test_a_denial_shows_while_the_command_runs(user):
    with user.start("sh", "-c", "getent hosts a.test; read _") as process:
        assert process.stderr.readline() == "juneau: denied lookup of a.test (add --allow a.test)\n"


def test_the_first_packet_is_answered_although_it_starts_the_stack(user):
    assert "11.1.0.3" in user.ok(
        "--allow=www.example.com", *["dig", "+tries=1", "+time=100", "www.example.com"]
    )


def test_a_missing_program_is_named(user):
    done = user.run("no-such-program")
    assert (done.returncode, "run no-such-program: not found" in done.stderr) == (127, True)


def test_ctrl_c_ends_the_script_around_it(user):
    script = "bash", "-c", '"$@"; echo next step', "-"
    restored = "env", "--default-signal=INT"
    command = "sh", "-c", "echo ready; exec sleep 200"
    with user.start(*command, before=(*restored, *script), start_new_session=True) as shell:
        assert shell.stdout.readline() == "ready\n"
        os.killpg(shell.pid, signal.SIGINT)
        assert shell.communicate(timeout=TIMEOUT_S) == ("", "")


@pytest.mark.parametrize("uid", [UID, NOBODY])
def test_a_shell_has_size_and_ctrl_c_and_root_gets_that_of_nobody(user, cwd, uid):
    def expect(typed, text):
        os.write(master, typed)
        seen = b""
        while text not in seen:
            assert select.select([master], [], [], TIMEOUT_S)[0], seen
            seen += os.read(master, 4096)

    caller, env = Caller(user.machine, cwd, sudo=uid == NOBODY), {"SUDO_UID": "0"}
    with ExitStack() as stack:
        master, terminal = os.openpty()
        stack.callback(os.close, terminal)
        mode, streams = termios.tcgetattr(terminal), dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        before = "env", "--default-signal=INT", "setsid", "--ctty"  # a background job inherits SIG_IGN
        process = stack.enter_context(caller.start("sh", before=before, env=env, **streams))
        stack.callback(os.close, master)
        expect(b"", b"$ ")
        expect(b"id -u >/dev/tty\r", b"%d" % uid)
        termios.tcsetwinsize(terminal, (33, 99))
        expect(b"until stty size | grep 33; do sleep 0.1; done\r", b"33 99")
        expect(b"sh -c 'echo $((6 * 7)); exec sleep 999'\r", b"42")
        expect(b"\x03", b"$ ")
        os.write(master, b"exit\r")
        assert process.wait(TIMEOUT_S) == 128 + signal.SIGINT
        assert termios.tcgetattr(terminal) == mode


def test_root_can_choose_the_user(user, cwd):
    root = Caller(user.machine, cwd, sudo=True)
    assert root.ok("--user=54322", "--allow-read=.", "id", "-u") == "54322\n"
    assert "never runs as root" in root.run("--user=root", "id").stderr
    assert "only root can choose" in user.run("--user=54322", "id").stderr


def test_where_user_namespaces_are_restricted_the_error_names_sudo_which_works(caller):
    done = caller.run("echo", "ran", before=(PYTHON, HERE / "without_user_namespaces.py"))
    if caller.sudo:
        assert done.stdout == "ran\n"
    else:
        assert done.stdout == ""
        assert f"use `{sudo_juneau()} run`" in done.stderr
        assert "bwrap-userns-restrict" in done.stderr


def test_no_child_of_bubblewrap_has_a_capability(caller):
    """Ubuntu 25.04 denies them all. The command does not descend from bubblewrap and its profile."""
    script = "grep ^Cap[PE] /proc/1/status | cut -f2; grep ^PPid /proc/$$/status | cut -f2"
    assert caller.ok("sh", "-c", script).split() == ["0" * 16, "0" * 16, "0"]


def test_a_link_shows_only_what_the_user_has_named(user, cwd):
    link, target = cwd.parent / "readable/.gitconfig", cwd.parent / "hidden/gitconfig"
    target.write_text("found")
    link.symlink_to(target)
    done = user.run(f"--allow-read={link}", "cat", link)
    assert (done.returncode, f"a symbolic link leads to '{target}'" in done.stderr) == (2, True)
    assert user.ok(f"--allow-read={link}", f"--allow-read={target}", "cat", link) == "found"


def test_a_process_pool_works_with_the_option_that_juneau_names(user):
    script = 'import multiprocessing as m; print(m.get_context("forkserver").Pool(1).map(abs, [-1]))'
    assert "add --allow-unix-sockets" in user.run("python3", "-c", script).stderr
    assert user.ok("--allow-unix-sockets", "python3", "-c", script) == "[1]\n"


def test_a_datagram_pair_works_with_the_option_that_juneau_names(user):
    """socat needs one to listen."""
    command = "python3", "-c", "import socket; socket.socketpair(type=socket.SOCK_DGRAM)"
    done = user.run(*command)
    assert (done.returncode, "add --allow-unix-sockets" in done.stderr) == (1, True)
    user.ok("--allow-unix-sockets", *command)


@pytest.mark.parametrize("place", ["readable/sub", "cwd/tree"])
def test_git_works_with_the_option_that_juneau_names(user, cwd, place):
    script = """cd readable; git init -q; git -c user.name=a -c user.email=a@a.test commit -qm a --allow-empty
        mkdir sub; git worktree add -q ../cwd/tree; chown -R $0 . ../cwd"""
    subprocess.run(["sh", "-ec", f"chown 0 readable; {script}", str(UID)], cwd=cwd.parent, check=True)
    done = user.run("git", "status", cwd=cwd.parent / place)
    [options] = re.findall(r"juneau: Git cannot see its repository \(add (.*)\)", done.stderr)
    assert user.ok(*shlex.split(options), "git", "log", "--format=%s", cwd=cwd.parent / place) == "a\n"


def test_planted_files_open_nothing_and_get_no_advice(user, cwd):
    (hidden := cwd.parent / "hidden").joinpath("secret").touch()
    (cwd / ".git").write_text(f"gitdir: {hidden}\n")
    (cwd / ".venv").mkdir()
    (cwd / ".venv/pyvenv.cfg").write_text(f"home = {hidden}/bin\n")
    done = user.run("test", "-e", hidden / "secret")
    assert (done.returncode, done.stderr) == (1, "")


def test_the_python_of_a_venv_is_named(user, cwd):
    (library := cwd.parent / "hidden/lib/python3.13").mkdir(parents=True)
    (library / "os.py").touch()
    (cwd / ".venv").mkdir()
    (cwd / ".venv/pyvenv.cfg").write_text(f"home = {cwd.parent}/hidden/bin\n")
    assert f"(add --allow-read {cwd.parent}/hidden)" in user.run(".venv/bin/python").stderr


def test_a_python_without_pidfd_open_and_memfd_create(user, cwd):
    (site := cwd.parent / "readable").joinpath("sitecustomize.py").write_text(
        "import os, signal\ndel os.pidfd_open, os.memfd_create, signal.pidfd_send_signal"
    )
    command = "--allow=www.example.com", "curl", "-sf", "www.example.com/source/README"
    assert user.ok(*command, env={"PYTHONPATH": str(site)}) == "hello\n"


def test_an_old_bubblewrap_is_named(user, cwd):
    (old := cwd.parent / "hidden/bwrap").write_text(
        '#!/bin/sh\n[ "$1" = --version ] && echo bubblewrap 0.4.1 || ! echo "Unknown option --perms" >&2'
    )
    old.chmod(0o755)
    script = f'mount --bind {old} {shutil.which("bwrap")}; exec "$@"'
    printed = user.run("true", before=("unshare", "-m", "sh", "-ec", script, "-")).stderr
    assert printed == "error: make the sandbox: bubblewrap 0.4.1 is too old (install 0.5.0 or later)\n"


def test_inside_itself_it_does_not_advise_sudo(user):
    done = user.run(*WITH_PYTHON, f"--allow-read={ROOT}", PYTHON, *user.juneau[1:], "true")
    assert done.stderr.startswith("error: `juneau run` cannot run inside `juneau run`")
