"""Installation and removal of the CNI plugin on a node."""

from __future__ import annotations

import asyncio
import json
import logging
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from juneau.node.cni import install
from juneau.node.cni.install import CONFIGURATION, PROGRAM, configure, keep_installed, uninstall
from juneau.node.cni.settings import CniSettings
from tests.waiting import until

BRIDGE = {"type": "bridge", "capabilities": {"ipRanges": True, "mac": False}}
CLUSTER = {"cniVersion": "0.4.0", "name": "cluster", "disableCheck": True, "plugins": [BRIDGE]}


@pytest.fixture
def node(tmp_path: Path) -> CniSettings:
    """A node without a CNI configuration."""
    for name in ("conf", "bin", "records"):
        (tmp_path / name).mkdir()
    (tmp_path / "built").write_text("the program")
    return CniSettings(
        tmp_path / "conf", tmp_path / "bin", tmp_path / "built", tmp_path / "socket", tmp_path / "records"
    )


def write(node: CniSettings, name: str, content: object) -> None:
    (node.conf_dir / name).write_text(json.dumps(content))


def written(node: CniSettings) -> Any:
    path = node.conf_dir / CONFIGURATION
    return json.loads(path.read_text()) if path.exists() else None


def test_the_plugin_wraps_the_cluster_networks_configuration(node: CniSettings):
    write(node, "10-cluster.conflist", CLUSTER)
    configure(node)
    found = written(node)
    (plugin,) = found.pop("plugins")
    assert found | {"plugins": [BRIDGE]} == CLUSTER
    assert plugin.pop("capabilities") == dict.fromkeys(
        ("io.kubernetes.cri.pod-annotations", "ipRanges", "portMappings"), True
    )
    assert plugin == {
        "type": PROGRAM,
        "plugins": [BRIDGE],
        "records": str(node.records),
        "socket": str(node.socket),
        "timeoutSeconds": 30,
    }


def test_a_single_plugin_is_a_list_of_one(node: CniSettings):
    single = {"cniVersion": "0.3.1", "name": "old", "type": "bridge"}
    write(node, "10-old.conf", single)
    configure(node)
    assert (written(node)["cniVersion"], written(node)["name"]) == ("0.3.1", "old")
    assert written(node)["plugins"][0]["plugins"] == [single]


def test_a_file_that_is_no_cni_configuration_is_skipped(node: CniSettings, caplog: pytest.LogCaptureFixture):
    (node.conf_dir / "01-broken.conflist").write_text("{")
    write(node, "02-empty.conflist", {"name": "empty", "plugins": []})
    write(node, "03-copy.conflist", {"name": "copy", "plugins": [{"type": PROGRAM}]})
    write(node, "04-note.txt", {})
    configure(node)
    assert written(node) is None
    write(node, "10-cluster.conflist", CLUSTER)
    configure(node)
    assert written(node)["name"] == "cluster"
    assert "01-broken.conflist: not a CNI configuration" in caplog.text


def test_plugins_that_others_add_to_our_configuration_stay(node: CniSettings):
    """As istio-cni does, in a form of its own."""
    write(node, "10-cluster.conflist", CLUSTER)
    configure(node)
    mesh = {"type": "istio-cni"}
    write(node, CONFIGURATION, written(node) | {"plugins": [*written(node)["plugins"], mesh]})
    write(node, "10-cluster.conflist", CLUSTER | {"name": "other"})
    for _ in range(2):
        configure(node)
        assert written(node)["name"] == "other"
        assert [plugin["type"] for plugin in written(node)["plugins"]] == [PROGRAM, "istio-cni"]


def test_a_configuration_that_delegates_to_ours_is_skipped(node: CniSettings):
    """Multus builds on the first one that it finds."""
    write(node, "10-cluster.conflist", CLUSTER)
    configure(node)
    before = written(node)
    multus = {"cniVersion": "0.3.1", "name": "multus-cni-network", "type": "multus"}
    for more in {"delegates": [before]}, {"clusterNetwork": f"/host/etc/cni/net.d/{CONFIGURATION}"}:
        write(node, "00-multus.conf", multus | more)
        configure(node)
        assert written(node) == before


def test_a_configuration_before_ours(node: CniSettings, caplog: pytest.LogCaptureFixture):
    assert "has no CNI configuration" in configure(node)
    write(node, "00-a.conflist", CLUSTER)
    assert all("sorts before" in configure(node) for _ in range(2))
    assert "00-a.conflist sorts before 00-juneau.conflist: Pods cannot join a VPC" in caplog.text


async def test_it_tracks_the_cluster_networks_configuration(
    node: CniSettings, monkeypatch: pytest.MonkeyPatch
):
    """Without another network, a node must not look ready. But that may restart, and remove its file."""
    monkeypatch.setattr(install, "_POLL_S", 0.01)
    keeping = asyncio.create_task(keep_installed(node))
    async with asyncio.timeout(60):
        await until((node.bin_dir / PROGRAM).exists)
        assert written(node) is None
        write(node, "10-cluster.conflist", CLUSTER)
        await until(lambda: written(node) is not None)
        write(node, "10-cluster.conflist", CLUSTER | {"name": "other"})
        await until(lambda: written(node)["name"] == "other")
        (node.conf_dir / "10-cluster.conflist").unlink()
        (node.bin_dir / PROGRAM).unlink()
        await until((node.bin_dir / PROGRAM).exists)
        await asyncio.sleep(0.05)
        assert written(node)["name"] == "other"
        write(node, "10-cluster.conflist", {"name": "odd", "plugins": [{"type": "odd", "capabilities": []}]})
        await until(lambda: written(node)["name"] == "odd")
    keeping.cancel()
    assert (node.bin_dir / PROGRAM).read_text() == "the program"
    assert (node.bin_dir / PROGRAM).stat().st_mode & 0o777 == 0o755


async def test_a_problem_is_logged_once(
    node: CniSettings, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    monkeypatch.setattr(install, "_POLL_S", 0.01)
    write(node, "10-cluster.conflist", CLUSTER)
    node.bin_dir.rmdir()
    keeping = asyncio.create_task(keep_installed(node))
    await until(lambda: bool(caplog.messages))
    await asyncio.sleep(0.1)
    assert len([r for r in caplog.records if r.levelno == logging.ERROR]) == 1
    assert written(node) is None  # it would name a program that is missing
    node.bin_dir.mkdir()
    await until(lambda: written(node) is not None)
    keeping.cancel()


def test_the_runtime_can_always_run_the_binary(node: CniSettings):
    """Also at the moment when it is replaced, and while it runs."""
    node = replace(node, plugin=Path("/bin/true"))
    install.copy_program(node)
    calls = subprocess.Popen(["sh", "-ec", "for n in $(seq 300); do $0; done", node.bin_dir / PROGRAM])
    while calls.poll() is None:
        install.copy_program(node)
    assert calls.returncode == 0


def test_uninstall(node: CniSettings):
    """The binary stays: a runtime may call it for DEL of a Pod that started earlier."""
    write(node, "10-cluster.conflist", CLUSTER)
    install.copy_program(node)
    configure(node)
    (node.records / "c1").touch()
    assert len(uninstall(node)) == 2
    assert [path.name for path in node.conf_dir.iterdir()] == ["10-cluster.conflist"]
    assert (node.bin_dir / PROGRAM).exists()
    assert not node.records.exists()
    assert uninstall(node) == []
