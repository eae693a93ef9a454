"""Callers of `juneau run`, on a machine with stand-in servers."""

import os
import shutil

import pytest

from tests.run.run_machine import UID, Caller, new_machine


@pytest.fixture(scope="session")
def require_programs(require):
    def check(*names):
        missing = [name for name in names if not shutil.which(name)]
        require(f"no {', '.join(missing)}" if missing else "")

    return check


@pytest.fixture(scope="module")
def machine(tmp_path_factory, require_programs):
    require_programs("bwrap", "ip", "dnsmasq", "curl", "dig", "git", "openssl")
    with new_machine(tmp_path_factory.mktemp("run")) as made:
        yield made


@pytest.fixture
def cwd(tmp_path):
    tmp_path.chmod(0o755)
    for name in ("cwd", "readable", "writable", "hidden"):
        (tmp_path / name).mkdir()
        os.chown(tmp_path / name, UID, -1)
    return tmp_path / "cwd"


@pytest.fixture
def user(machine, cwd):
    return Caller(machine, cwd, sudo=False)


@pytest.fixture(params=["user", "sudo"])
def caller(request, machine, cwd):
    return Caller(machine, cwd, sudo=request.param == "sudo")
