"""What `juneau run` refuses and prints, without a sandbox."""

import inspect
import json
import os
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from juneau.cli.main import only
from juneau.cli.run import _read_profiles, run
from juneau.linux.user import User
from juneau.model import denials
from juneau.run import advice
from juneau.run.profile import Options
from juneau.run.sandbox import etc_files
from juneau.run.sandbox.confinement import Confinement, Files


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        (["--allow", "https://a.test", "true"], "--allow: 'https://a.test': allowed example.com"),
        (["--allow", "192.0.2.1", "true"], "--allow: '192.0.2.1'"),
        (["--allow-private", "192.0.2.1/24", "true"], "host bits"),
        (["--allow-private", "93.184.216.0/24", "--print-manifests"], "is not a private range"),
        (["--allow", "a.test"], "CMD"),
        (["--serve", "a.test", "true"], "write NAME=FILE_OR_MODULE:NAME"),
        (["--serve", "localhost=a:b", "true"], "localhost is the sandbox's own"),
        (["--serve", "a.test=a:b", "--allow", "a.test:22", "true"], "omit one of them"),
        (["--publish", "1:2:3", "true"], "allowed a port or two"),
        (["--allow-loopback=1:2", "--allow-loopback=1:3", "true"], "leads to two"),
        (["--delay", "200", "true"], "it needs a unit"),
        (["--loss", "0.02", "true"], "not a percentage"),
        (["--loss", "101%", "true"], "not a percentage"),
        (["--rate", "10MB", "true"], "not a speed"),
        (["--allow-private=100.100.100.200/32", "true"], "is always blocked"),
        (["--serve=a.test=b.test:80", "true"], "write localhost:80"),
        (["--serve=a.test=localhost:1", "--serve=a.test:80=a:b", "true"], "it has two targets"),
        (["--serve=a.test=localhost:1", "--tls=a.test:8443", "true"], "no --serve has this name and port"),
        (["--seed=1", "true"], "the packets that --loss drops"),
        (["--loss=1%", "--seed=-1", "true"], "is not a number"),
        (["--keep-fd=9999", "true"], "it is not open"),
        (["--profile=missing.toml", "true"], "--profile missing.toml: No such file"),
        (["--env=B=~/x", "--print-profile"], "a profile would expand the ~"),
        (["--env=B=\udcff", "--learn", "--print-profile", "true"], "not UTF-8"),
        (["--delay", "1s", "--print-manifests"], "a cluster has only"),
    ],
)
def test_wrong_options_are_named(arguments, cause):
    done = CliRunner().invoke(only("run"), ["run", *arguments])
    assert done.exit_code == 2
    assert cause in done.output


@pytest.mark.parametrize(
    ("cwd", "paths", "env", "cause"),
    [
        (".", ["missing"], [], "--allow-write missing: No such file"),
        (".", ["link"], [], "a symbolic link leads to"),
        (".", ["/proc/sys"], [], "would expose"),
        ("/", [], [], "working directory /: it would expose"),
        ("/tmp", [], [], "add --allow-write"),
        (".", [], ["A;B=1"], "allowed NAME or NAME=VALUE"),
        (".", [], ["JUNEAU_UNSET"], "--preserve-env=JUNEAU_UNSET"),
    ],
)
def test_wrong_paths_and_variables_are_refused(tmp_path, monkeypatch, cwd, paths, env, cause):
    os.symlink(tmp_path.parent, tmp_path / "link")
    monkeypatch.chdir(tmp_path / cwd)
    with pytest.raises(ValueError, match=cause):
        Confinement(Files(writable=[*map(Path, paths)]), env, unix_sockets=False)


@pytest.mark.slow
def test_the_manifests_are_valid_for_a_cluster(tmp_path):
    printed = CliRunner().invoke(only("run"), ["run", "--allow", "*.a.test:22", "--print-manifests"]).output
    assert "allowedDomains: ['*.a.test:22']" in printed
    assert "pod-security.kubernetes.io/enforce: baseline" in printed
    (tmp_path / "f.yaml").write_text(printed)
    done = CliRunner().invoke(only("validate"), ["validate", "--cluster", "-f", str(tmp_path / "f.yaml")])
    assert (done.exit_code, "warning" in done.output) == (0, False), done.output


def summary(*names):
    flows = ({"type": "flow", "reporter": "dns", "verdict": "denied", "source": "", "name": n} for n in names)
    log = [json.dumps(each, separators=(",", ":")).encode() for each in flows]
    return list(denials.summary([*log, b'{"type":"flow","cut'], advice.for_flow))


def test_the_command_cannot_get_a_wildcard_or_shell_syntax_suggested():
    assert summary("*", "`id`.test", "*") == [
        f"denied lookup of {each} (not a host name)" for each in ("*", "`id`.test")
    ]


def test_a_long_summary_is_cut_and_says_so():
    lines = summary(*(f"n{n}.test" for n in range(500)))
    assert lines[denials.MAX_LINES :] == ["there were too many flows to list all denials"]


@pytest.mark.parametrize(
    ("files", "cause"),
    [
        (Files(hidden=[Path("..")]), "it has the working directory"),
        (Files(hidden=[Path(".env*")]), "patterns are not supported"),
        (Files(hidden=[Path("{a,b}.pem")]), "patterns are not supported"),
        (Files(hidden=[Path("real/key[12]")]), "patterns are not supported"),
        (Files(hidden=[Path("$HOME/key")]), "HOME is not expanded"),
        (Files(hidden=[Path("~ada/key")]), "~ada is not expanded"),
        (Files(readable=[Path("/home/${USER}/a")], optional=[Path("/home/${USER}/a")]), "is not expanded"),
        (Files(home=Path("~/cache")), "~ is not expanded"),
        (Files(hidden=[Path("link")]), "--hide link: a symbolic link leads to"),
        (Files(readable=[Path("link")]), "--allow-read link: a symbolic link leads to"),
        (Files(readable=[Path("new")], optional=[Path("new")]), "the command could create it"),
        (Files(home=Path("link")), "--home link: a symbolic link leads to"),
        (Files(home=Path(".")), "choose a directory for this purpose alone"),
        (Files(home=Path("real"), hidden=[Path("real/file")]), "choose a directory for this purpose alone"),
        (Files(home=Path("new"), hidden=[Path("new")]), "choose a directory for this purpose alone"),
        (Files(home=Path("real/file")), "not a directory"),
        (Files(hidden=[Path(str(each)) for each in range(501)]), "have 501 paths, but at most 500"),
    ],
)
def test_what_would_not_be_protected_is_refused(tmp_path, monkeypatch, files, cause):
    monkeypatch.chdir(tmp_path)
    Path("real").mkdir()
    Path("real/file").touch()
    Path("link").symlink_to("real")
    with pytest.raises(ValueError, match=cause):
        Confinement(files, [], unix_sockets=False)


def test_a_directory_that_exists_may_have_any_name(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *_, **__: "bwrap")
    monkeypatch.chdir(tmp_path)
    Path("~$a[1]").mkdir()
    hidden = [Path("~$a[1]/.env")]
    assert Confinement(Files(hidden=hidden, optional=hidden), [], unix_sockets=False).warnings == []


def test_a_home_that_only_the_variable_names_is_not_shown_by_accident(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *_, **__: "bwrap")
    (home := tmp_path / "home").mkdir()
    (tmp_path / "work").mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.delenv("SUDO_UID", raising=False)
    for cwd in (home, tmp_path):
        monkeypatch.chdir(cwd)
        with pytest.raises(ValueError, match="it has your home directory"):
            Confinement(Files(), [], unix_sockets=False)
        assert Confinement(Files(writable=[Path()]), [], unix_sockets=False).paths.is_writable(home)
    monkeypatch.chdir(tmp_path / "work")
    with pytest.raises(ValueError, match="choose a directory for this purpose alone"):
        Confinement(Files(home=home), [], unix_sockets=False)


def test_a_directory_that_the_first_run_creates_for_the_home_is_hidden(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *_, **__: "bwrap")
    monkeypatch.chdir(tmp_path)
    made = Confinement(Files(home=Path("homes/a"), hidden=[Path("homes")]), [], unix_sockets=False)
    assert (made.warnings, made.paths.shows(tmp_path / "homes")) == ([], False)


def test_a_capture_into_a_pipe_without_a_name_is_refused_with_a_remedy():
    with open((fds := os.pipe())[0]), open(fds[1], "w"):
        done = CliRunner().invoke(only("run"), ["run", f"--capture=/dev/fd/{fds[1]}", "true"])
    assert (done.exit_code, "mkfifo" in done.output) == (2, True), done.output


def test_a_profile_may_name_what_a_project_lacks(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.which", lambda *_, **__: "bwrap")
    monkeypatch.chdir(tmp_path)
    readable, hidden = [Path(".git/hooks"), tmp_path.parent / "missing"], [Path(".env")]
    files = Files(readable, hidden=hidden, optional=readable + hidden)
    made = Confinement(files, [], unix_sockets=False)
    assert made.warnings == [".git/hooks does not exist, so the command can create it"]
    assert made.missing == readable[1:]
    Path(".git").write_text("gitdir: ../elsewhere")
    Path(".env").write_text("perhaps by the command")
    made = Confinement(files, [], unix_sockets=False)
    assert (made.warnings, made.paths.can_change(".git"), made.for_guard().can_change(".env")) == (
        [],
        False,
        True,
    )


def print_profile(tmp_path, content, *arguments):
    (tmp_path / "p.toml").write_bytes(content)
    return CliRunner().invoke(
        only("run"), ["run", f"--profile={tmp_path}/p.toml", *arguments, "--print-profile"]
    )


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"allow_read = []", "unknown key 'allow_read' (did you mean allow-read?)"),
        (b"[network]", "unknown key 'network'"),
        (b"profile = ['other']", "unknown key 'profile'"),
        (b"allow = 'a.test'", "allow: write a list"),
        (b"allow = [1]", "allow: 1 is not allowed"),
        (b"learn = 'no'", "learn: write true or false"),
        (b"allow = [", "p.toml: it is not valid TOML: Invalid value"),
        (b"\xff\xfea", "not text in UTF-8"),
        (b"allow = ['https://a.test']", "--allow: 'https://a.test'"),
        pytest.param(b"#" * (2 << 20), "larger than 1 MiB", id="large"),
        pytest.param(b"a." * 200_000 + b"a = 1", "more than 100,000 fields", id="long key"),
    ],
)
def test_a_wrong_profile_is_named(tmp_path, content, cause):
    done = print_profile(tmp_path, content)
    assert (done.exit_code, cause in done.output) == (2, True), done.output


def test_the_command_line_extends_a_profile_as_editors_save_it(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/a")
    monkeypatch.delenv("SUDO_UID", raising=False)
    lines = "allow = ['a.test']", "delay = '1s'", "publish = [80]", "hide = ['~/k']", "env = ['P=~/b:~/c']"
    content = "\r\n".join(lines).encode("utf-8-sig")
    printed = print_profile(tmp_path, content, "--allow=b.test", "--delay=2s", '--env=Q="\\\n\x7f').output
    assert tomllib.loads(printed) == {
        "allow": ["a.test", "b.test"],
        "delay": "2s",
        "publish": ["80"],
        "hide": ["/home/a/k"],
        "env": ["P=/home/a/b:/home/a/c", 'Q="\\\n\x7f'],
    }


def test_a_profile_has_every_option_and_is_read_only_when_named(tmp_path, monkeypatch):
    others = {"command", "profile", "print_profile", "print_manifests"}
    assert set(inspect.signature(run).parameters) - others == set(Options._fields)
    monkeypatch.chdir(tmp_path)
    for name in ("juneau.toml", ".juneau.toml", "profile.toml"):
        Path(name).write_text("allow = ['*']")
    assert CliRunner().invoke(only("run"), ["run", "--print-profile"]).output == ""


def test_a_user_of_a_directory_service_gets_an_entry_in_etc(monkeypatch):
    monkeypatch.setattr("pwd.getpwuid", lambda _: SimpleNamespace(pw_gecos="Ada", pw_shell="/bin/sh"))
    monkeypatch.setattr("grp.getgrgid", lambda _: SimpleNamespace(gr_name="staff"))
    files = etc_files.for_names(User(60_123, 60_124, "ada", "/home/ada"))
    assert files["passwd"] == b"ada:x:60123:60124:Ada:/home/ada:/bin/sh\n" + Path("/etc/passwd").read_bytes()
    assert files["group"].startswith(b"staff:x:60124:\n")
    assert "passwd" not in etc_files.for_names(User(0, 0, "root", "/root"))


@pytest.mark.parametrize("key", ["learn", "allow-unix-sockets"])
def test_a_later_profile_turns_a_flag_off_and_the_command_line_on_again(key, tmp_path):
    for name, text in {"on": f"{key} = true", "off": f"{key} = false", "empty": ""}.items():
        (tmp_path / name).write_text(text)
    options = _read_profiles([tmp_path / "on", tmp_path / "empty"])
    name = key.replace("-", "_")
    assert getattr(options, name)
    options = _read_profiles([tmp_path / "on", tmp_path / "off"])
    assert not getattr(options, name)
    assert getattr(options.extended({name: True}), name)


@pytest.mark.slow
def test_a_handler_cannot_rename_a_file_to_where_the_command_can_write(tmp_path):
    (tmp_path / "writable").mkdir()
    (tmp_path / "secret").touch()
    code = """
import os, pathlib
from juneau.run.sandbox.paths import Access, Paths
from juneau.run.sandbox.write_guard import WriteGuard
WriteGuard(Paths({pathlib.Path("writable").absolute(): Access.WRITE}), None).seal()
os.rename("secret", "writable/secret")
"""
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True)
    assert "PermissionError: [Errno 13] the command can change it" in done.stderr
