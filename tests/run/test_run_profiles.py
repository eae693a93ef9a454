"""Profiles, `--hide` and `--home`, and the profiles of examples/."""

import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from juneau.linux.user import NOBODY
from tests.docs.doc_blocks import ROOT, block
from tests.run.run_machine import PYTHON, TIMEOUT_S, UID, WITH_PYTHON, Caller

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

INDEX = "http://packages.example.com"
ATTEMPT = 'for each; do sh -c "$each" 2>/dev/null && echo "$each"; done; true'


def write(root, files, uid=UID):
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content)
    subprocess.run(["chown", "-R", str(uid), root], check=True)


def test_no_rename_undoes_what_a_profile_protects(caller, cwd):
    profile = 'allow-read = ["a/b/.git/hooks", "a/b/.git/config"]\nhide = ["c/d/.env", "e/keys"]'
    files = {"f/g/run.toml": profile, "a/b/.git/hooks/h": "", "a/b/.git/config": ""}
    write(cwd, files | {"c/d/.env": "secret", "e/keys/id": "secret", "free/file": ""})
    protected = "a/b/.git/hooks", "a/b/.git/config", "c/d/.env", "e/keys", "f/g/run.toml"
    changes = [f"mv {path} moved" for each in protected for path in (Path(each), *Path(each).parents[:-1])]
    changes += [f"{change} {each}" for each in protected for change in ("echo >>", "rm -r", "chmod 777")]
    changes += ["touch a/b/.git/hooks/new", "touch e/keys/new", "ln f/g/run.toml link", "grep -rq secret ."]
    allowed = ["mv free other", "touch a/b/.git/index f/g/new"]
    printed = caller.ok("--profile=f/g/run.toml", "sh", "-c", ATTEMPT, "-", *changes, *allowed)
    assert printed.splitlines() == allowed
    assert [(cwd / each).read_text() for each in ("c/d/.env", "e/keys/id")] == ["secret"] * 2


@pytest.mark.parametrize(
    "edit",
    [
        "sed -i s/old/new/ a/.env",
        "mv a/.env a/.env~; echo new >a/.env",
        "rm a/.env; sleep 0.1; echo new >a/.env",
        "mv a b; mkdir a; echo new >a/.env",
    ],
)
def test_a_run_ends_when_a_hidden_file_is_replaced(caller, cwd, edit):
    write(cwd, {"a/.env": "old"})
    with caller.start("--hide=a/.env", "sh", "-c", "echo ready; sleep 100; cat a/.env") as process:
        assert process.stdout.readline() == "ready\n"
        subprocess.run(["sh", "-ec", edit], cwd=cwd, check=True)
        printed, error = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, printed) == (1, "")
    assert error.startswith(f"error: --hide {cwd}/a/.env: it was replaced")


@pytest.mark.parametrize("edit", ["echo new >.env", "rm .env"])
def test_a_run_goes_on_while_no_hidden_file_is_visible(user, cwd, edit):
    write(cwd, {".env": "old"})
    with user.start("--hide=.env", "sh", "-c", "echo ready; read _; grep -s . .env; true") as process:
        assert process.stdout.readline() == "ready\n"
        subprocess.run(["sh", "-ec", edit], cwd=cwd, check=True)
        assert process.communicate("\n", TIMEOUT_S) == ("", "")
    assert process.returncode == 0


def test_a_profile_may_have_the_most_paths(user, cwd):
    names = [f"a/b/c/{each}" for each in range(500)]
    profile = f"allow-read = {json.dumps(names[:250])}\nhide = {json.dumps(names[250:])}"
    write(cwd, dict.fromkeys(names, "x") | {"run.toml": profile})
    assert user.ok("--profile=run.toml", "sh", "-c", "cat a/b/c/*") == "x" * 250


def test_a_profile_behind_a_link_that_the_command_can_replace_is_refused(user, cwd):
    write(cwd, {"real.toml": ""})
    (cwd / "run.toml").symlink_to("real.toml")
    assert "could replace a symbolic link" in user.run("--profile=run.toml", "true").stderr


def test_a_home_lasts_and_its_links_are_not_followed(caller, cwd):
    """The user's home is the directory above, so that the working directory is mounted inside the other."""
    home, base = cwd / "cache/home", cwd.parent
    write(base / "readable", {"tools/bin/tool": "tool\n"})
    passwd = f"echo dev:x:{UID}:{UID}::{base}:/bin/sh | cat - /etc/passwd >{base}/passwd"
    before = "unshare", "-m", "sh", "-ec", f'{passwd}; mount --bind {base}/passwd /etc/passwd; exec "$@"', "-"
    options = "--home=cache/home", "--allow-read=../readable/tools/bin"
    changes = (
        "mv ~/readable ~/x",
        "mv cache/home/readable/tools cache/home/x",
        "mv cache x",
        "echo kept >~/file",
    )
    assert caller.ok(*options, "sh", "-c", ATTEMPT, "-", *changes, before=before) == "echo kept >~/file\n"
    assert (
        caller.ok(*options, "sh", "-c", "cat ~/file ~/readable/tools/bin/tool", before=before)
        == "kept\ntool\n"
    )
    assert {each.stat().st_uid for each in (home, *home.rglob("*"))} == {UID}
    shutil.rmtree(home / "readable")  # as a run without that --allow-read could
    (home / "readable").symlink_to(base / "hidden")
    assert f"'{home}/readable' is in the way" in caller.run(*options, "true", before=before).stderr
    assert not os.listdir(base / "hidden")


def test_learn_prints_a_profile_that_allows_the_same(user, cwd):
    get = "curl", "-sf", "www.example.com/source/README"
    done = user.run("--learn", "--print-profile", "--env=A=1", *get)
    assert (tomllib.loads(done.stdout), done.stderr) == ({"allow": [get[2][:15]], "env": ["A=1"]}, "hello\n")
    write(cwd, {"run.toml": done.stdout})
    assert user.ok("--profile=run.toml", *get) == "hello\n"


def test_the_profile_of_the_page_is_an_example():
    assert block("docs/tools/run.md", "profile", "toml") == (ROOT / "examples/profiles/rust.toml").read_text()


def tar(files):
    with tarfile.open(fileobj=(content := io.BytesIO()), mode="w:gz") as archive:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(text)
            archive.addfile(entry, io.BytesIO(text.encode()))
    return content.getvalue()


def python(www, cwd):
    options = f"-q --disable-pip-version-check --trusted-host packages.example.com -i {INDEX}/simple"
    return f"PIP_CONFIG_FILE=/dev/null {PYTHON} -m pip download {options} -d ~/wheels six", "wheels/six-*"


def node(www, cwd):
    (www / "a.tgz").write_bytes(tar({"package/package.json": '{"name": "a", "version": "1.0.0"}'}))
    (cwd / "package.json").write_text("{}")
    return f"npm install --no-audit --no-update-notifier --loglevel=error {INDEX}/a.tgz", ".npm/_cacache"


def rust(www, cwd):
    package = '[package]\nname = "{}"\nversion = "1.0.0"\nedition = "2021"\n'.format
    crate = tar({"dep-1.0.0/Cargo.toml": package("dep"), "dep-1.0.0/src/lib.rs": ""})
    (www / "dep.crate").write_bytes(crate)
    entry = {
        "name": "dep",
        "vers": "1.0.0",
        "deps": [],
        "features": {},
        "cksum": hashlib.sha256(crate).hexdigest(),
    }
    write(
        www / "index",
        {"config.json": json.dumps({"dl": INDEX + "/{crate}.crate"}), "3/d/dep": json.dumps(entry)},
    )
    needs = '[dependencies]\ndep = {version = "1", registry = "own"}'
    write(cwd, {"Cargo.toml": package("job") + needs, "src/lib.rs": ""})
    return f"CARGO_REGISTRIES_OWN_INDEX=sparse+{INDEX}/index/ cargo build -q", ".cargo/registry/cache/*/dep-*"


def go(www, cwd):
    module = "module example.com/dep\n"
    write(
        versions := www / "example.com/dep/@v", {"v1.0.0.mod": module, "v1.0.0.info": '{"Version": "v1.0.0"}'}
    )
    with zipfile.ZipFile(versions / "v1.0.0.zip", "w") as archive:
        archive.writestr("example.com/dep@v1.0.0/go.mod", module)
    (cwd / "go.mod").write_text("module job\nrequire example.com/dep v1.0.0\n")
    return f"GOPROXY={INDEX} GOSUMDB=off go mod download example.com/dep", "go/pkg/mod/example.com/dep@*"


@pytest.mark.parametrize(("project", "tool"), [(python, "sh"), (node, "npm"), (rust, "cargo"), (go, "go")])
def test_the_example_fetches_a_package_into_its_home(machine, cwd, project, tool):
    """As root, whose home has the tools, and so as nobody."""
    if not (found := shutil.which(tool)):
        pytest.skip(f"{tool} is not installed")
    options = [f"--profile={ROOT}/examples/profiles/{project.__name__}.toml", *WITH_PYTHON]
    if tool == "cargo" and not Path(found).is_relative_to(Path.home() / ".cargo"):
        pytest.skip("cargo is not where rustup installs it")
    if tool in ("npm", "go"):  # CI may have them outside /usr
        options.append(f"--allow-read={Path(found).parents[1].resolve()}")
    command, cached = project(machine.folder / "www", cwd)
    write(cwd, {".git/hooks/h": "", ".git/config": "", ".env": "secret"}, NOBODY)
    changes = "touch .git/hooks/new", "echo >>.git/config", "mv .git old", "grep secret .env"
    script = f"{command} >&2 || exit; {ATTEMPT}"
    done = Caller(machine, cwd, sudo=True).run(
        *options, "sh", "-c", script, "-", *changes, env={"SUDO_UID": "0"}
    )
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert list((cwd / ".sandbox-home").glob(cached))


def test_in_a_worktree_the_command_can_commit_but_not_add_a_hook(user, cwd):
    script = """cd writable; git init -q; echo A=1 >.env; git add .env
        git -c user.name=a -c user.email=a@a.test commit -qm a
        git worktree add -q ../cwd/tree; chown -R $0 . ../cwd"""
    subprocess.run(["sh", "-ec", f"chown 0 writable; {script}", str(UID)], cwd=cwd.parent, check=True)
    repository = cwd.parent / "writable/.git"
    options = f"--profile={ROOT}/examples/profiles/go.toml", f"--allow-write={repository}"
    changes = [f"echo >>{repository}/{name}" for name in ("hooks/new", "config", "worktrees/tree/commondir")]
    commit = "git -c user.name=a -c user.email=a@a.test commit -qm b --allow-empty"
    arguments = *options, "sh", "-c", ATTEMPT, "-", *changes, commit
    done = user.run(*arguments, cwd=cwd / "tree")
    assert (done.returncode, done.stdout) == (1, "")
    assert "error: '.env' is hidden, but Git tracks it" in done.stderr

    (cwd / "tree/.env").unlink()
    assert user.ok(*arguments, cwd=cwd / "tree").splitlines() == [commit]


@pytest.mark.parametrize("variable", ["LD_LIBRARY_PATH", "PYTHONPATH"])
def test_an_empty_entry_of_a_search_path_is_named_as_the_only_cause(user, variable):
    [line] = user.run("true", env={variable: "/usr/lib:"}).stderr.splitlines()
    cause = f"({variable} has an empty entry, which means the working directory: remove the stray colon)"
    assert line.endswith(cause)


def test_the_stack_is_loaded_before_a_command_that_may_reach_a_name(user):
    """A lookup would wait for that, and time out on a busy machine."""
    done = user.run(
        "--allow=www.example.com", "sh", "-c", "echo started >&2", env={"PYTHONPROFILEIMPORTTIME": "1"}
    )
    assert "juneau.run.gateway.gateway" in done.stderr.partition("started\n")[0]
