"""Single checks of `juneau run` that protect the machine, each without a sandbox. Nothing is sent."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from juneau.run import COMMAND, GATEWAY, RunError
from juneau.run.gateway import dns, egress
from juneau.run.sandbox.confinement import Confinement, Files
from juneau.run.sandbox.paths import Access, Paths, read_untrusted
from juneau.run.sandbox.write_guard import WriteGuard
from juneau.services.built_in.dns.message import Rcode


@pytest.fixture
def hooks(monkeypatch):
    """The audit hooks of new guards. They are not installed, because none can be removed again."""
    found = []
    monkeypatch.setattr(sys, "addaudithook", found.append)
    return found


def guard_of(writable, home=None):
    return WriteGuard(Paths({writable: Access.WRITE}), home)


def test_a_sealed_guard_protects_no_further_file(tmp_path, hooks):
    for name in ("early", "late"):
        (tmp_path / name).touch()
    guard = guard_of(tmp_path)
    assert guard.protect(tmp_path / "early")
    read_only = guard.seal()
    assert not guard.protect(tmp_path / "late")
    assert read_only == [tmp_path / "early"]


def test_a_file_in_the_commands_home_cannot_be_protected(tmp_path, hooks):
    (tmp_path / "mock.py").touch()
    with pytest.raises(RunError, match="choose another directory"):
        guard_of(tmp_path, home=tmp_path).protect(tmp_path / "mock.py")


def test_juneau_does_not_start_through_a_link_that_the_command_can_replace(tmp_path, hooks, monkeypatch):
    (tmp_path / "job").mkdir()
    (tmp_path / "program").touch()
    (tmp_path / "job/juneau").symlink_to(tmp_path / "program")
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "job/juneau")])
    with pytest.raises(RunError, match="could change juneau's own code"):
        guard_of(tmp_path / "job")


@pytest.mark.parametrize("event", ["os.symlink", "os.link", "os.rename"])
def test_a_handler_creates_no_entry_where_the_command_can_write(tmp_path, hooks, event):
    guard_of(tmp_path / "job").seal()
    [hook] = hooks
    source = str(tmp_path / "secret")
    hook(event, (source, str(tmp_path / "elsewhere")))
    with pytest.raises(PermissionError, match="the command can change it"):
        hook(event, (source, str(tmp_path / "job/new")))


def test_a_file_behind_a_writable_link_counts_as_changeable(tmp_path):
    (tmp_path / "job").mkdir()
    (tmp_path / "job/link").symlink_to(tmp_path / "outside")
    paths = Paths({tmp_path / "job": Access.WRITE})
    assert paths.can_change(tmp_path / "job/link/file")
    assert not paths.can_change(tmp_path / "outside/file")


def test_a_file_of_the_command_is_not_read_through_a_link(tmp_path):
    (tmp_path / "secret").write_bytes(b"secret")
    (tmp_path / "link").symlink_to("secret")
    assert read_untrusted(tmp_path / "secret", 3) == b"sec"
    with pytest.raises(OSError, match="symbolic link"):
        read_untrusted(tmp_path / "link", 3)


def test_the_user_id_that_would_keep_root_is_refused():
    """To `setresuid`, this number is -1, which changes nothing."""
    with pytest.raises(ValueError, match="no such user"):
        Confinement(Files(), [], unix_sockets=False, user=str(2**32 - 1))


def test_a_home_behind_a_link_is_refused_before_it_is_created(tmp_path, monkeypatch):
    (tmp_path / "job").mkdir()
    (tmp_path / "outside").mkdir()
    (tmp_path / "job/link").symlink_to(tmp_path / "outside")
    monkeypatch.chdir(tmp_path / "job")
    with pytest.raises(ValueError, match="a symbolic link leads to"):
        Confinement(Files(home=Path("link/home")), [], unix_sockets=False)
    assert os.listdir(tmp_path / "outside") == []


@pytest.mark.parametrize("address", [GATEWAY, COMMAND])
def test_no_name_leads_from_the_machine_into_the_subnet_of_the_link(address, monkeypatch):
    monkeypatch.setattr(egress, "is_local", lambda address: False)
    assert egress.why_blocked(address, []) == "served"


def test_the_oldest_grant_and_name_are_dropped_above_the_limit(monkeypatch):
    monkeypatch.setattr(egress, "_MOST", 2)
    grants = egress.Grants()
    [rule] = dns.rules_of("run", [("a.test", (443,))]).rules
    addresses = [bytes((11, 1, 0, number)) for number in range(3)]
    for address in addresses:
        grants.grant(0, rule.rule_id, 0, address, float("inf"))
        grants.record_name(0, address, "a.test", float("inf"))
    assert [address for address in addresses if grants.find(address, 443)] == addresses[1:]
    assert list(grants.names) == addresses[1:]


@pytest.fixture
def asked(monkeypatch):
    """The names that the machine's resolver would have been asked for."""
    names = []

    async def addresses_of(name):
        names.append(name)
        return Rcode.NOERROR, []

    monkeypatch.setattr(dns, "_addresses_of", addresses_of)
    return names


def resolver():
    return dns.MachineDns(dns.rules_of("run", [("*.a.test", (443,))]), {}, egress.Grants())


async def test_a_name_that_is_not_allowed_never_reaches_the_machines_resolver(asked):
    assert await resolver().look_up_and_grant("b.test") == (Rcode.NXDOMAIN, [])
    await asyncio.sleep(0)
    assert asked == []


async def test_only_the_latest_lookups_are_cached(asked, monkeypatch):
    monkeypatch.setattr(dns, "_CACHED", 2)
    monkeypatch.setattr(dns, "_TTL_S", 3600)
    machine = resolver()
    for label in "xyzzx":
        await machine.look_up_and_grant(f"{label}.a.test")
    assert [name[0] for name in asked] == list("xyzx")


def test_while_handlers_load_python_writes_no_bytecode_where_the_command_can_write(tmp_path, hooks):
    guard_of(tmp_path)
    [hook] = hooks
    flags = os.O_WRONLY | os.O_CREAT
    hook("open", (str(tmp_path / "log"), "w", flags))
    with pytest.raises(PermissionError, match="the command can change it"):
        hook("open", (str(tmp_path / "__pycache__/mock.pyc"), "w", flags))
