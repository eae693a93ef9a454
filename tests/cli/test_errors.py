"""The command line without a lab: help, version and error messages."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from juneau.base.sudo import sudo_juneau
from juneau.cli.main import app


def run(*args: str) -> tuple[int, str, str]:
    result = CliRunner().invoke(app, list(args))
    return result.exit_code, result.stdout, result.stderr


@pytest.fixture
def as_root(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Pass the check for root. The commands then fail for another reason, before they change the machine."""
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setenv("JUNEAU_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.delenv("JUNEAU_LAB", raising=False)


@pytest.mark.parametrize("flag", ["--service=shop:Shop", "--service-workers=shop=2"])
def test_a_clusters_daemon_runs_no_package(as_root: None, flag: str):
    code, _, err = run("node", "--name=one", flag)
    assert code == 2
    assert "on a cluster, a package runs as a DaemonSet" in err


def test_commands_use_the_node_daemon_if_no_lab_is_up(
    as_root: None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    (tmp_path / "node.sock").touch()
    monkeypatch.setattr("juneau.node.CONTROL", tmp_path / "node.sock")
    for command in (["drops"], ["capture", "-w", f"{tmp_path}/saved", "--pod", "shop/web"]):
        assert f" from {tmp_path}/node.sock: " in run(*command)[2]


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        ([], "has no effect without --address"),
        (["--address=192.0.2.1", "--tunnel-port=65535"], "below 65535"),
    ],
)
def test_encryption_that_cannot_work_is_refused(as_root: None, flags: list[str], cause: str):
    code, _, err = run("node", "--name=one", "--encryption=required", *flags)
    assert code == 2
    assert cause in err


def test_version():
    code, out, _ = run("--version")
    assert code == 0
    assert re.fullmatch(r"juneau 0\.\S+ \(interpreted\)\n", out)


@pytest.mark.parametrize("command", [[], ["lab"], ["lab", "up"], ["serve"], ["flows"], ["doctor"]])
def test_help(command: list[str]):
    code, out, _ = run(*command, "--help")
    assert code == 0
    assert out.startswith("Usage: ")


@pytest.mark.parametrize(
    "command",
    [
        ["lab", "up", "-f", "x"],
        ["lab", "run", "-f", "x", "--", "true"],
        ["lab", "exec", "a", "--", "true"],
        ["lab", "status"],
        ["lab", "down"],
        ["serve", "x.py:handle", "--tcp", "80"],
        ["drops"],
        ["conns"],
        ["capture", "-w", "x"],
        ["node", "--name", "x"],
    ],
)
def test_without_root_commands_print_one_line_and_exit_with_2(
    monkeypatch: pytest.MonkeyPatch, command: list[str]
):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    code, out, err = run(*command)
    assert (code, out) == (2, "")
    local = "; add --local to serve at 127.0.0.1 instead" if command[0] == "serve" else ""
    remedy = f"begin the command with `{sudo_juneau()}`"
    assert err.endswith(f": needs root (interfaces, namespaces and BPF; {remedy}){local}\n")
    assert err.count("\n") == 1


@pytest.mark.usefixtures("as_root")
class TestAsRoot:
    @pytest.mark.parametrize("place", ["9477", "192.0.2.1:", "192.0.2.1:x", "192.0.2.1:70000"])
    def test_the_address_for_prometheus_has_a_port(self, place: str):
        code, _, err = run("node", "--name", "x", "--metrics", place)
        problem = "not an address and a port (write it as 192.0.2.1:9477)"
        assert (code, err) == (2, f"error: --metrics {place}: {problem}\n")

    @pytest.mark.parametrize(
        ("addresses", "text"),
        [
            ("2001:db8::1", "--address 2001:db8::1: the node has no IPv4 address"),
            ("2001:db8::1,192.0.2.77", "find the interface of 192.0.2.77"),
        ],
    )
    def test_a_node_with_ipv6_first_takes_its_ipv4_address(self, addresses: str, text: str):
        pytest.importorskip("pyroute2", reason="the extra `lab` is not installed")
        code, _, err = run("node", "--name=x", f"--address={addresses}", "--metrics=2001:db8::1:9477")
        assert (code, text in err) == (2, True), err

    def test_each_problem_is_one_line(self, tmp_path: Path):
        path = tmp_path / "bad.yaml"
        note = "annotations: {juneau.loutres.me/subnet: no-%s}"
        pod = f"apiVersion: v1\nkind: Pod\nmetadata: {{name: %s, {note}}}\n"
        pods = (pod.replace("%s", name) for name in "pq")
        path.write_text("---\n".join(pods))
        code, out, err = run("lab", "up", "-f", str(path))
        assert (code, out) == (2, "")
        assert [line.split(": annotation")[0] for line in err.splitlines()] == [
            f"error: {path}:1: Pod default/p", f"error: {path}:5: Pod default/q",
        ]  # fmt: skip
        assert not (tmp_path / "state").exists()

    @pytest.mark.parametrize("name", ["Lab", "a/b", "-a", "x" * 33, ""])
    def test_invalid_lab_names(self, name: str):
        code, _, err = run("lab", "down", "--name", name)
        assert code == 2
        assert "use 1 to 32 lower-case letters" in err

    def test_exec_needs_a_command(self):
        assert run("lab", "exec", "a")[0] == 2
        assert run("lab", "exec", "a", "--")[0] == 2

    @pytest.mark.parametrize(
        "command",
        [
            ["lab", "status"],
            ["flows"],
            ["conns", "-a"],
            ["drops"],
            ["lab", "exec", "a", "ls"],
            ["capture", "-w", "x"],
        ],
    )
    def test_commands_fail_if_no_lab_is_up(self, command: list[str]):
        code, out, err = run(*command)
        assert (code, out) == (1, "")
        assert err == "error: lab 'lab' is not up (start it: juneau lab up -f FILE)\n"

    @pytest.mark.parametrize(
        ("args", "cause"),
        [
            (["nowhere.py:handle", "--tcp", "80"], "no file"),
            (["nowhere", "--tcp", "80"], "no NAME in it"),
            (["json:loads"], "it takes (s), but a handler takes (reader, writer)"),
        ],
    )
    def test_serve_with_a_handler_that_cannot_be_loaded(self, args: list[str], cause: str):
        code, _, err = run("serve", *args)
        assert code == 2
        assert err.startswith("error: load ")
        assert cause in err
        assert err.count("\n") == 1

    @pytest.mark.parametrize("command", [["serve"], ["lab", "up", "-f", "examples/demo", "--service"]])
    def test_a_handler_without_a_port_gets_a_class_to_paste(self, command: list[str]):
        code, _, err = run(*command, "examples/hello.py:handle")
        problem, _, source = err.partition("\n\n")
        assert code == 2
        assert problem.startswith("error: load ")
        assert "needs a port" in problem
        names = {}
        exec(source, names)
        assert names["Hello"].tcp_ports == (7000,)

    def test_a_node_without_the_cni_plugin_to_install(self, tmp_path: Path):
        missing = tmp_path / "juneau-cni"
        code, _, err = run(
            "node", "--name", "x", "--cni-conf-dir", str(tmp_path), "--cni-plugin", str(missing)
        )
        assert code == 2
        assert err.startswith(f"error: --cni-plugin {missing}: does not exist (")

    def test_serve_cannot_use_the_address_of_the_pod(self):
        code, _, err = run("serve", "json:loads", "--tcp", "80", "--vip-offset", "10")
        assert code == 2
        assert "10.80.0.10 is the Pod's own address" in err


def test_help_imports_little():
    """Slow imports that a command does not need must not delay its start."""
    program = "import sys, juneau.cli.main; print(*sorted(m for m in sys.modules if '.' not in m))"
    out = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout.split()
    assert not {"pydantic", "yaml", "aiohttp", "uvloop", "pyroute2", "rich", "asyncio", "bcc"} & set(out)


@pytest.mark.parametrize("command", [["lab", "status"], ["serve", "json:loads", "--tcp", "80"]])
@pytest.mark.usefixtures("as_root")
def test_a_wrong_lab_name_or_setting_is_one_line(monkeypatch: pytest.MonkeyPatch, command: list[str]):
    code, _, err = run(*command, "--name", "A/b")
    assert (code, err) == (
        2,
        "error: lab name 'A/b': use 1 to 32 lower-case letters and digits, and '-' between them\n",
    )
    monkeypatch.setenv("JUNEAU_BUSY_POLL_US", "soon")
    code, _, err = run(*command)
    assert (code, err.startswith("error: JUNEAU_BUSY_POLL_US 'soon': ")) == (2, True)
