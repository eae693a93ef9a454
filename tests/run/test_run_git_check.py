"""What a command leaves for Git does not run outside the sandbox. Git itself shows that it would have."""

import os
import select
import shlex
import subprocess
from pathlib import Path

import pytest

from juneau.run.git.check import GitCheck
from juneau.run.sandbox.confinement import Confinement, Files
from tests.run.run_machine import TIMEOUT_S, UID, Caller

pytestmark = pytest.mark.slow

IDENTITY = {
    f"GIT_{role}_{part}": "a@a.test" for role in ("AUTHOR", "COMMITTER") for part in ("NAME", "EMAIL")
}
START = "git init -q -b main; echo 1 >f; git add f; git commit -qm a; git commit -qm b --allow-empty"
FUNCTIONS = r"""
monitor() { git config -f "$1" core.fsmonitor "touch $RAN; false"; }
hook() { mkdir -p "$1"; printf '#!/bin/sh\ntouch %s\n' "$RAN" >"$1/pre-commit"; chmod +x "$1/pre-commit"; }
bare() { mkdir -p "$1"; cp -r .git/objects .git/refs .git/HEAD .git/config "$1"; monitor "$1/config"; }
"""
COMMIT = "git commit -qm c --allow-empty"
# Each entry has what the user has done before, what the command does, and what the user does afterwards.
PLANTED = {
    "commondir": ("", "bare other; rm other/HEAD; echo ../other >.git/commondir", "git status"),
    "a new submodule": ("", "git clone -q . sub; git add sub; monitor sub/.git/config", "git status"),
    "a hook of a new repository": ("", "git init -q a/b; hook a/b/.git/hooks", f"cd a/b; {COMMIT}"),
    "a hook of an old repository": ("git init -q a", "hook a/.git/hooks", f"cd a; {COMMIT}"),
    "hooks behind a link": (
        "",
        "git init -q a; hook h; rm -r a/.git/hooks; ln -s ../../h a/.git/hooks",
        f"cd a; {COMMIT}",
    ),
    "missing hooks": ("rm -r .git/hooks", "hook .git/hooks", COMMIT),
    "a missing hooksPath": ("git config core.hooksPath h", "hook h", COMMIT),
    "a missing include": ("git config include.path ../shared", "monitor shared", "git status"),
    "a dangling hook": ("ln -s ../../h/pre-commit .git/hooks/pre-commit", "hook h", COMMIT),
    "a hook with a second name": (
        "touch h; chmod +x h; ln h .git/hooks/pre-commit",
        "hook new; cat new/pre-commit >h",
        COMMIT,
    ),
    "a hook of a push, relative to the Git directory": (
        "git config core.hooksPath h",
        "hook .git/h; mv .git/h/pre-commit .git/h/pre-receive",
        "git push -q . HEAD:other",
    ),
    "a hook for git init": ("", "hook a/.git/hooks", f"cd a; git init -q; {COMMIT}"),
    "settings for git init": ("", "mkdir -p a/.git; monitor a/.git/config", "cd a; git init -q; git status"),
    "a link for git init": ("", "hook b/hooks; mkdir a; ln -s ../b a/.git", f"cd a; git init -q; {COMMIT}"),
    "a new include": (
        "",
        "git init -q a; monitor x; git -C a config include.path ../../x",
        "git -C a status",
    ),
    "config.worktree": (
        "git config extensions.worktreeConfig true",
        "monitor .git/config.worktree",
        "git status",
    ),
    "a worktree's commondir": (
        "",
        "git worktree add -q tree; bare other; rm other/HEAD; echo $PWD/other >.git/worktrees/tree/commondir",
        "git -C tree status",
    ),
    "the top as a Git directory": (
        "",
        "bare .; git config -f config core.worktree $PWD; echo broken >.git/HEAD",
        "git status",
    ),
    "a pointer to a repository among the project's files": (
        "bare fixture",
        "mkdir sub; echo 'gitdir: ../fixture' >sub/.git",
        "git -C sub status",
    ),
    "such a repository, moved": ("bare fixture", "mkdir sub; mv fixture sub/.git", "git -C sub status"),
    "a setting beside its header": (
        "",
        """git init -q a; printf '[user]\\n[core] fsmonitor = "touch %s; false"\\n' $RAN >>a/.git/config""",
        "git -C a status",
    ),
    "a setting after a comment with a backslash": (
        "",
        """git init -q a; printf '# \\\\\\nfsmonitor = "touch %s; false"\\n' $RAN >>a/.git/config""",
        "git -C a status",
    ),
    "a step of a rebase": (
        "",
        """GIT_SEQUENCE_EDITOR="printf 'break\\nexec touch $RAN\\n' >" git rebase -qi HEAD~""",
        "git rebase --continue",
    ),
}


@pytest.fixture
def env(tmp_path):
    places = {"HOME": str(tmp_path / "writable"), "RAN": str(tmp_path / "writable/ran")}
    return {"PATH": "/usr/bin:/bin", **places, **IDENTITY}


@pytest.fixture
def shell(tmp_path, monkeypatch, require_programs, env):
    require_programs("git")
    monkeypatch.setattr("shutil.which", lambda *_, **__: "bwrap")
    for name in ("project", "writable"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("HOME", env["HOME"])

    def run(script, check=True):
        command = ["sh", "-ec", FUNCTIONS + script]
        return subprocess.run(command, env=env, check=check, stdout=subprocess.PIPE, text=True).stdout

    run(START)
    return run


def checked(shell, script, **files):
    """Run the script in place of a confined command that may commit, and return the report."""
    confinement = Confinement(Files(**{"writable": [Path(".git")], **files}), [], unix_sockets=False)
    check = GitCheck(confinement.paths, confinement.opened, confinement.git)
    shell(script)
    return check.finish(confinement.paths)


@pytest.mark.parametrize("name", PLANTED)
def test_git_runs_what_is_planted_only_without_the_check(shell, env, name):
    before, planting, after = PLANTED[name]
    shell(before)
    shell("cp -a . ../control")
    shell(f"cd ../control; {planting}")
    shell(f"cd ../control; {after}", check=False)
    os.remove(env["RAN"])

    report = checked(shell, planting)
    shell(after, check=False)
    assert not os.path.exists(env["RAN"])
    assert report.is_complete
    assert report.lines[0].startswith("renamed ")


def test_ordinary_work_is_left_alone(shell):
    shell("git clone -q . old; hook old/.git/hooks; git -C old config alias.a '!true'")
    script = f"""{COMMIT}; git worktree add -q tree; git clone -q . new; git clone -q --mirror . mirror
        git -C new -c protocol.file.allow=always submodule -q add "$PWD" a/lib
        git -C new config user.name Ada; git -C old push -qu origin HEAD:other
        mkdir cache; touch cache/.git; GIT_SEQUENCE_EDITOR='echo break >' git rebase -qi HEAD~"""
    assert checked(shell, script) == ([], True)


def test_a_configuration_loses_only_its_new_programs(shell):
    """The file stands for one that has lost its mount, because the user has run `git config` outside."""
    shell("git config alias.old '!true'")
    [line] = checked(shell, "git config alias.new '!true'; git remote add origin https://a.test/a").lines
    assert shell("git config --get-regexp 'alias|url'").split() == [
        *("alias.old", "!true"),
        *("remote.origin.url", "https://a.test/a"),
    ]
    [original] = Path(".git").glob("config.untrusted-*")
    assert (original.name in line, "new = !true" in original.read_text()) == (True, True)


def test_the_kept_settings_mean_what_they_have_meant(shell):
    Path("settings").write_text(
        '[branch "a.\\"B\\\\"]\ndescription = " one\\n\\ttwo # \\"\\\\ \udcff"\n[core]\nbare\neol =\n',
        errors="surrogateescape",
    )
    checked(shell, "mkdir -p a/.git; cp settings a/.git/config; monitor a/.git/config")
    shell("git config -zlf settings >before; git config -zlf a/.git/config | cmp - before")


def test_each_file_among_the_hooks_counts_but_the_samples(shell):
    checked(shell, "mkdir -p a/.git/hooks; cd a/.git/hooks; touch new-in-a-later-git b.sample")
    names = sorted(name.partition("untrusted")[0] for name in os.listdir("a/.git/hooks"))
    assert names == ["b.sample", "new-in-a-later-git."]


@pytest.mark.parametrize(("storage", "is_kept"), [("files", True), ("reftable", True), ("files:///a", False)])
def test_only_a_plain_storage_of_references_is_harmless(shell, storage, is_kept):
    checked(shell, f"mkdir -p a/.git; git config -f a/.git/config extensions.refStorage {storage}")
    assert (storage in Path("a/.git/config").read_text()) == is_kept


def test_git_cannot_be_made_to_write_outside(shell):
    checked(shell, "git clone -q . a; git -C a config core.worktree ../../../writable")
    shell("git -C a checkout -q .")
    assert os.listdir("../writable") == []


@pytest.mark.parametrize("hidden", ["config", "config/key", "commondir", "hooks/update", ".env"])
def test_the_check_renames_no_hidden_file(shell, hidden):
    Path(hidden).parent.mkdir(exist_ok=True)
    Path(hidden).write_text("secret")
    script = "mkdir objects refs; touch HEAD; git init -q a; git -C a config include.path ../../.env"
    checked(shell, script, hidden=[Path(hidden)])
    assert Path(hidden).read_text() == "secret"


def test_hooks_that_the_user_has_opened_stay(shell):
    assert checked(shell, "hook .git/hooks", writable=[Path(".git/hooks")]) == ([], True)


@pytest.mark.root(bpf=False)
class TestInTheSandbox:
    @pytest.fixture
    def project(self, cwd, env):
        subprocess.run(["sh", "-ec", f"chown 0 .; {START}; chown -R {UID} ."], cwd=cwd, env=env, check=True)
        return [f"--env={name}={value}" for name, value in env.items() if name != "HOME"]

    def test_a_commit_needs_the_option_that_juneau_names(self, caller, project):
        done = caller.run(*project, "sh", "-c", COMMIT)
        assert done.stderr.endswith("(to let the command commit, add --allow-write .git)\n")
        assert caller.run("false").stderr == ""

        script = f"{COMMIT} && ! git config a.b c && ! touch .git/hooks/new && ! mv .git old"
        assert "juneau" not in caller.run(*project, "--allow-write=.git", "sh", "-c", script).stderr
        assert caller.ok("git", "log", "--format=%s").split() == ["c", "b", "a"]

    def test_a_commit_has_the_callers_name_and_no_other_setting(self, user, cwd, project):
        home = cwd.parent / "hidden"
        settings = '[user]\nname = "Ada Byron"\nemail = ada@a.test\n[github]\ntoken = secret\n'
        (home / ".gitconfig").write_text(settings, encoding="utf-8-sig", newline="\r\n")
        script = f"{COMMIT}; git log -1 --format='%an %ae'; git config github.token"
        command = shlex.join([*user.juneau, "--allow-write=.git", "sh", "-c", script])
        assert user.shell(f"HOME={home} {command}").stdout == "Ada Byron ada@a.test\n"

    @pytest.mark.parametrize("ignore", [".config/git/ignore", "xdg/git/ignore", "my ignore"])
    def test_a_commit_follows_the_callers_includes_and_ignored_files(self, user, cwd, project, ignore):
        home = cwd.parent / "hidden"
        (home / ignore).parent.mkdir(parents=True, exist_ok=True)
        xdg = home / "xdg" if ignore.startswith("xdg") else ""
        (home / ignore).write_text("*.secret\n")
        (home / "work").write_text("[user]\nemail = ada@work.test\n[github]\ntoken = hush\n")
        (home / "club").write_text("[user]\nemail = ada@club.test\n")
        (home / ".gitconfig").write_text(
            "[user]\nname = Ada\nemail = ada@home.test\n"
            f'[includeIf "gitdir:{cwd}/"]\npath = ~/work # the office\n'
            '[includeIf "gitdir:/club/"]\npath = club\n'
            + ('[core]\nexcludesFile = "~/my ignore"\n' if ignore == "my ignore" else "")
        )
        script = """touch new a.secret; git add -A; git commit -qm new
            git log -1 --format=%ae; git ls-files new a.secret; grep -h hush /etc/gitconfig*"""
        command = shlex.join([*user.juneau, "--allow-write=.git", "sh", "-c", script])
        assert user.shell(f"HOME={home} XDG_CONFIG_HOME={xdg} {command}").stdout.split() == [
            "ada@work.test",
            "new",
        ]

    def test_a_planted_link_is_not_copied_as_the_ignore_file(self, user, cwd, project):
        home = cwd.parent / "hidden"
        (home / "private").write_text("hush\n")
        (home / ".gitconfig").write_text(f"[user]\nname = Ada\n[core]\nexcludesFile = {cwd}/ignore\n")
        (cwd / "ignore").symlink_to(home / "private")
        command = shlex.join([*user.juneau, "--allow-write=.git", "sh", "-c", "cat /etc/gitconfig*"])
        shown = user.shell(f"HOME={home} {command}").stdout
        assert ("Ada" in shown, "hush" in shown) == (True, False)

    def test_closed_directories_hide_nothing(self, caller, cwd, project):
        script = "git init -q a/b; hook a/b/.git/hooks; chmod 500 a/b/.git/hooks; chmod 100 a; chmod 0 ."
        done = caller.run(*project, "sh", "-ec", FUNCTIONS + script)
        assert (done.returncode, "Git would run this hook" in done.stderr) == (0, True), done.stderr
        assert not (cwd / "a/b/.git/hooks/pre-commit").exists()
        assert (cwd / "a").stat().st_mode & 0o777 == 0o100

    def test_the_settings_of_root_count_although_the_user_cannot_read_them(self, machine, cwd, project):
        home = cwd.parent / "root"
        home.mkdir(0o700)
        (home / ".gitconfig").write_text("[include]\npath = team\n[core]\nhooksPath = ~/hooks\n")
        for name in ("team", "hooks"):
            (home / name).symlink_to(cwd / name)
        script = FUNCTIONS + "monitor team; hook hooks"
        Caller(machine, cwd, sudo=True).ok(*project, "sh", "-ec", script, env={"HOME": str(home)})
        assert ((cwd / "team").read_text(), (cwd / "hooks/pre-commit").exists()) == ("", False)

    def test_a_closed_file_hides_nothing(self, caller, cwd, project):
        done = caller.run(
            *project, "sh", "-ec", FUNCTIONS + "git init -q a; monitor a/.git/config; chmod 0 a/.git/config"
        )
        assert (done.returncode, "juneau cannot read this file" in done.stderr) == (0, True), done.stderr
        assert not (cwd / "a/.git/config").exists()

    def test_git_reads_new_settings_after_the_run(self, caller, cwd, project):
        done = caller.run(*project, "sh", "-ec", FUNCTIONS + "git init -q a; monitor a/.git/config")
        assert (done.returncode, "the new file lacks the settings" in done.stderr) == (0, True), done.stderr
        assert "filemode" in (cwd / "a/.git/config").read_text()

    def test_a_place_that_cannot_be_checked_fails_the_run(self, user, cwd):
        code = "import os\nfor _ in range(20): os.mkdir('d' * 200); os.chdir('d' * 200)"
        done = user.run("python3", "-c", code)
        assert (done.returncode, "File name too long (do not run Git there)" in done.stderr) == (1, True)

    def test_the_check_runs_although_juneau_is_killed(self, user, cwd, project):
        script = "echo . >.git/commondir; echo planted; sleep 100"
        with user.start("--allow-write=.git", "sh", "-c", script) as process:
            assert process.stdout.readline() == "planted\n"
            [launcher] = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
            ended = os.pidfd_open(int(launcher))
            process.kill()
        select.select([ended], [], [], TIMEOUT_S)
        os.close(ended)
        assert not (cwd / ".git/commondir").exists()
