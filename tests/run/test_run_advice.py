"""Where `juneau run` tells its user to remove or change something, doing so cures the problem."""

import re
from pathlib import Path

import pytest

from juneau.run import RunError
from juneau.run.sandbox import home
from tests.run.keyed_apis import GIT_KEY, KEY, keyed_caller, keyed_machine

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

OPTION = "--key=API_KEY@api.example.com"


@pytest.fixture(scope="module")
def machine(tmp_path_factory, require_programs):
    require_programs("bwrap", "ip", "dnsmasq", "curl", "git", "openssl")
    with keyed_machine(tmp_path_factory.mktemp("advice")) as made:
        yield made


@pytest.fixture
def user(machine, cwd):
    return keyed_caller(machine, cwd)


def test_a_link_in_the_way_of_a_mount_point(tmp_path):
    (tmp_path / ".cargo").symlink_to("elsewhere")
    with pytest.raises(RunError, match=rf"'{tmp_path}/.cargo' is in the way of ~/.cargo/bin \(remove it\)"):
        home.make_mount_point(tmp_path, Path(".cargo/bin"), is_file=False)

    (tmp_path / ".cargo").unlink()
    home.make_mount_point(tmp_path, Path(".cargo/bin"), is_file=False)
    assert (tmp_path / ".cargo/bin").is_dir()


def test_a_file_in_the_way_of_a_link(tmp_path):
    (tmp_path / "tool").touch()
    with pytest.raises(RunError, match=rf"create '{tmp_path}/tool': File exists \(remove it\)"):
        home.make_link(tmp_path, Path("tool"), Path("target"))

    (tmp_path / "tool").unlink()
    home.make_link(tmp_path, Path("tool"), Path("target"))
    assert (tmp_path / "tool").readlink() == Path("target")


def test_a_stray_colon_in_a_search_path(user):
    assert "remove the stray colon" in user.run("true", env={"LD_LIBRARY_PATH": "/usr/lib:"}).stderr

    user.ok("true", env={"LD_LIBRARY_PATH": "/usr/lib"})


def test_a_key_in_the_settings_of_git(user, cwd):
    (cwd / ".git").mkdir()
    config = cwd / ".git/config"
    config.write_text(f'[remote "origin"]\n\turl = https://ada:{GIT_KEY}@github.com/ada/app.git\n')
    command = "--key=GH_TOKEN@github.com", "true"
    assert "in .git/config (remove the secret from .git/config)" in user.run(*command).stderr

    config.write_text(config.read_text().replace(GIT_KEY, ""))
    done = user.run(*command)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_key_in_a_file_that_can_be_hidden(user, cwd):
    (cwd / ".env").write_text(f"API_KEY={KEY}\n")
    [option] = re.findall(r"\(add (--hide .*)\)", user.run(OPTION, "true").stderr)

    done = user.run(OPTION, *option.split(), "cat", ".env")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_a_directory_of_cas_that_the_command_can_write(user, cwd):
    (cwd / "cas").mkdir()
    options = OPTION, "--allow-write=cas", "true"
    refusal = user.run(*options, env={"SSL_CERT_DIR": "cas"}).stderr
    assert "(set SSL_CERT_DIR to a path outside the directories that the command can write)" in refusal

    # It is not enough to move the CAs: the command could create the path that the variable still names.
    moved = (cwd / "cas").rename(cwd.parent / "readable/cas")
    assert "the command could change cas" in user.run(OPTION, "true", env={"SSL_CERT_DIR": "cas"}).stderr
    user.ok(OPTION, "true", env={"SSL_CERT_DIR": str(moved)})
