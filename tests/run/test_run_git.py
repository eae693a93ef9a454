"""Git's files are protected in each of its layouts. Git makes the layouts, and says what it uses."""

import os
import shlex
import subprocess
from pathlib import Path

import pytest

from juneau.base.outbound_proxy import Proxies
from juneau.run import RunError, advice, git
from juneau.run.git import config
from juneau.run.keys import Keys, Server, key_files
from juneau.run.sandbox.confinement import Confinement, Files

pytestmark = pytest.mark.slow

START = """git init -q $INIT main; cd main; mkdir sub; echo A=1 >.env; touch sub/f
    git add -A; git commit -qm a"""
LAYOUTS = {
    "clone": ("", "main"),
    "subdirectory": ("", "main/sub"),
    "worktree": ("git worktree add -q ../tree", "tree"),
    "subdirectory of a worktree": ("git worktree add -q ../tree", "tree/sub"),
    "worktree inside": ("git worktree add -q tree", "main/tree"),
    "worktree of a bare repository": (
        "git clone -q --bare . ../bare; git -C ../bare worktree add -q ../tree",
        "tree",
    ),
    "submodule": ("git clone -q . ../lib; git submodule -q add ../lib a/lib", "main/a/lib"),
    "separate directory": ("git init -q --separate-git-dir ../apart", "main"),
    "hooksPath": ("mkdir own-hooks; git config core.hooksPath own-hooks", "main"),
    "the user's hooksPath": ("mkdir own-hooks; git config --global core.hooksPath own-hooks", "main"),
    "an included hooksPath": (
        "mkdir own-hooks; git config -f shared core.hooksPath own-hooks; git config include.path ../shared",
        "main",
    ),
    "an include on its header's line": (
        "touch shared; echo '[include] path = ../shared # ours' >>.git/config",
        "main",
    ),
    "the user's include": ("touch shared; git config --global includeIf.onbranch:x.path $PWD/shared", "main"),
    "a hook that is a link": ("touch script; ln -s ../../script .git/hooks/pre-commit", "main"),
}
READABLE, HIDDEN = [Path(".git/hooks"), Path(".git/config")], [Path(".env")]
GIT = Path(".git")


@pytest.fixture
def shell(tmp_path, monkeypatch, require_programs):
    require_programs("git")
    monkeypatch.setattr("shutil.which", lambda *_, **__: "bwrap")
    config = "[user]\nname = a\nemail = a@example.com\n[protocol]\nallow = always\n"
    (tmp_path / "home").mkdir()
    (tmp_path / "home/.gitconfig").write_text(config)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "home/.gitconfig"))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    return lambda script: subprocess.check_output(["sh", "-ec", script], text=True)


def confined(*writable, readable=()):
    files = Files(readable, writable, HIDDEN, optional=[*readable, *HIDDEN])
    return Confinement(files, [], unix_sockets=False)


def used_by_git(shell, directory="."):
    """Return the hooks and the configuration, and the files that lead there."""
    ask = f"git -C {directory} rev-parse --path-format=absolute"
    hooks, config, common, top = shell(
        f"{ask} --git-path hooks --git-path config --git-path commondir --show-toplevel"
    ).splitlines()
    included = f"{top}/shared"
    return [f"{hooks}/pre-commit", config, *filter(os.path.isfile, [common, f"{top}/.git", included])]


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("readable", [[], READABLE], ids=["by default", "also in a profile"])
def test_only_its_option_opens_a_repository_and_never_its_hooks(layout, readable, shell, tmp_path):
    script, place = LAYOUTS[layout]
    shell(f"{START}; {script}".removesuffix("; "))
    os.chdir(place)
    hints = [line.partition("(add ")[2].removesuffix(")") for line in advice.for_files(confined())]
    hinted = [Path(path) for hint in hints for path in shlex.split(hint)[1::2]]
    index, top = shell("git rev-parse --path-format=absolute --git-path index --show-toplevel").split()
    for writable in ([], hinted, [tmp_path], [*hinted, GIT], [tmp_path, GIT]):
        paths = confined(*writable, readable=readable).paths
        assert [path for path in used_by_git(shell) if paths.can_change(path)] == []
        assert not paths.shows(Path(top, ".env"))
        if GIT in writable:
            assert paths.can_change(index) or (layout, writable) == ("separate directory", [GIT])
        elif writable != hinted:
            assert not paths.can_change(index)


@pytest.mark.parametrize(("layout", "inner"), [("submodule", "a/lib"), ("worktree inside", "tree")])
def test_the_submodules_and_worktrees_of_a_clone_are_protected_too(layout, inner, shell):
    shell(f"{START}; {LAYOUTS[layout][0]}")
    os.chdir("main")
    for paths in (confined().paths, confined(GIT).paths):
        assert [path for path in used_by_git(shell, inner) if paths.can_change(path)] == []


def test_a_repository_that_the_command_has_made_does_not_hide_the_real_one(shell, tmp_path):
    shell(f"{START}; git init -q sub")
    os.chdir("main/sub")
    assert not confined(tmp_path / "main").paths.can_change("../.git/hooks/pre-commit")


def test_the_repository_of_another_writable_directory_is_read_only(shell, tmp_path):
    shell(f"{START}; mkdir ../other")
    os.chdir("other")
    assert not confined(tmp_path / "main", GIT).paths.can_change("../main/.git/index")


def test_a_profile_may_protect_the_whole_repository_of_a_worktree(shell, tmp_path):
    shell(f"{START}; {LAYOUTS['worktree'][0]}")
    os.chdir("tree")
    paths = confined(tmp_path / "main/.git", readable=[Path(".git")]).paths
    assert paths.shows(tmp_path / "main/.git")
    assert not paths.can_change(tmp_path / "main/.git/worktrees/tree/index")


def test_missing_hooks_give_a_warning(shell, tmp_path):
    shell(f"{START}; {LAYOUTS['worktree'][0]}; rm -r .git/hooks")
    os.chdir("tree")
    [warning] = confined(tmp_path / "main/.git", readable=READABLE).warnings
    assert warning.endswith("main/.git/hooks' does not exist, so the command can create it")


@pytest.mark.parametrize("init", ["", "--object-format=sha256"])
@pytest.mark.parametrize("option", ["--index-version=2", "--index-version=4", "--split-index"])
def test_the_index_is_read_as_git_reads_it(init, option, shell):
    names = [f"{'d' * size}/{'f' * size}" for size in (1, 2, 7, 8, 150)]
    make = "; ".join(f"mkdir {os.path.dirname(name)}; touch {name}" for name in names)
    shell(f"INIT={init}; {START}; {make}; git add -A; touch new; git add -N new; git update-index {option}")
    os.chdir("main")
    tracked = [*shell("git ls-files").split(), "sub"]
    reader = confined().git.reader
    asked = [*tracked, "su", "other"]
    assert [name for name in asked if git.is_tracked(Path(name).absolute(), reader)] == tracked


@pytest.mark.parametrize("init", ["", "--object-format=sha256"])
@pytest.mark.parametrize(
    ("step", "revision"),
    [
        ("git add .env", ""),
        ("git commit -qam b; git update-index --skip-worktree .env", "HEAD"),
        ("git commit -qam b; git rm -q --cached .env; git commit -qm c; git gc -q", "HEAD~"),
        ("sed -i 's/$/\\r/' .env; git -c core.autocrlf=input add .env", ""),
    ],
)
def test_a_key_in_gits_copy_of_a_hidden_file_stops_the_run(shell, monkeypatch, init, step, revision):
    monkeypatch.setenv("API_KEY", "the-real-key")
    keys = Keys([("API_KEY", Server("api.example.com"))])
    keys.read()
    shell(f"INIT={init}; {START}; echo API_KEY=$API_KEY >.env")
    os.chdir("main")
    key_files.check(keys, Proxies(), confined())  # Git has only the version without the key

    assert shell(f"{step}; git show {revision}:.env") == "API_KEY=the-real-key\n"
    with pytest.raises(RunError, match=r"could read the key of API_KEY in Git's copy of \.env"):
        key_files.check(keys, Proxies(), confined())

    os.chdir("sub")  # from here, the command sees neither the file nor the repository
    key_files.check(keys, Proxies(), confined())


def test_reading_a_repository_runs_none_of_its_programs(shell, tmp_path, monkeypatch):
    marker = f"touch {tmp_path}/ran; false"
    shell(f"""{START}; mkdir bin; printf '#!/bin/sh\\n{marker}' >bin/git; chmod +x bin/git
        git config include.path missing; git config extensions.worktreeConfig true
        for key in core.pager pager.config core.fsmonitor; do
            for scope in global local worktree; do git config --$scope $key '{marker}'; done
        done""")
    os.chdir("main")
    monkeypatch.setenv("PATH", f"{tmp_path}/main/bin:bin:{os.environ['PATH']}")
    monkeypatch.setenv("GIT_TRACE", str(tmp_path / "ran"))
    with pytest.raises(RunError, match="is hidden, but Git tracks it"):
        advice.check_hidden(confined(GIT))
    assert not (tmp_path / "ran").exists()


def test_without_a_trusted_git_only_settings_that_name_no_path_are_accepted(shell, tmp_path, monkeypatch):
    shell(f"{START}; mkdir bin; cp $(command -v git) bin")
    os.chdir("main")
    monkeypatch.setattr(config, "SYSTEM_PATH", "")
    monkeypatch.setenv("PATH", f"{tmp_path}/main/bin")
    own = tmp_path / "main/.git/config"
    # The machine's own files must not count.
    monkeypatch.setattr(config, "content_of", lambda path: own.read_bytes() if path == own else b"")
    assert not confined().paths.can_change(own)

    own.write_text("[include]\npath = ../team\n")
    with pytest.raises(RunError, match="git not found outside the writable directories"):
        confined()


def test_settings_that_git_cannot_read_stop_the_run(shell):
    shell(f"{START}; printf '[broken\\n[include]\\npath = ../team' >>.git/config")
    os.chdir("main")
    with pytest.raises(RunError, match=r"let Git read '.*/\.git/config': .*bad config line"):
        confined()


@pytest.mark.parametrize("place", ["main", "main/sub"])
def test_a_hidden_tracked_file_stops_a_command_that_may_commit(shell, tmp_path, place):
    shell(START)
    os.chdir(place)
    advice.check_hidden(confined(tmp_path / "main"))
    with pytest.raises(RunError, match="is hidden, but Git tracks it") as caught:
        advice.check_hidden(confined(tmp_path / "main", GIT))

    shell(str(caught.value).partition("first run: ")[2].removesuffix(")"))
    advice.check_hidden(confined(tmp_path / "main", GIT))
    os.chdir(tmp_path / "main")
    assert shell(": >.env; echo 2 >sub/f; git commit -qam b; git show HEAD:.env") == "A=1\n"
