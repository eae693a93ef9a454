"""Installation and removal of the CNI plugin on a node."""

from __future__ import annotations

import asyncio
import json
import logging
import subprocess
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from juneau.node.cni import install
from juneau.node.cni.install import CONFIGURATION, PROGRAM, Installer, configure, uninstall
from juneau.node.cni.settings import CniSettings
from juneau.node.process import doctor
from tests.timing.waiting import until

BRIDGE = {"type": "bridge", "capabilities": {"ipRanges": True, "mac": False}}
CLUSTER = {"cniVersion": "0.4.0", "name": "cluster", "disableCheck": True, "plugins": [BRIDGE]}


@pytest.fixture
def node(tmp_path: Path) -> CniSettings:
    """A node without a CNI configuration."""
    for name in ("conf", "bin", "records"):
        (tmp_path / name).mkdir()
    (tmp_path / "bin/bridge").touch()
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


def test_a_configuration_before_ours(node: CniSettings):
    assert "has no CNI configuration" in configure(node)
    write(node, "00-a.conflist", CLUSTER)
    for _ in range(2):
        assert "00-a.conflist sorts before 00-juneau.conflist: Pods cannot join a VPC" in configure(node)


def test_a_configuration_that_is_renamed_as_advised_stays_the_cluster_network(node: CniSettings):
    write(node, "00-a.conflist", CLUSTER)
    write(node, "10-unused.conflist", CLUSTER | {"name": "unused"})
    assert "sorts after 00-juneau.conflist, but still before all other files" in configure(node)

    renamed = (node.conf_dir / "00-a.conflist").rename(node.conf_dir / "01-a.conflist")
    assert configure(node) == ""
    assert install.cluster_network(node.conf_dir) == (renamed, CLUSTER)


async def test_it_tracks_the_cluster_networks_configuration(
    node: CniSettings, monkeypatch: pytest.MonkeyPatch
):
    """Without another network, a node must not look ready. But that may restart, and remove its file."""
    monkeypatch.setattr(install, "_POLL_S", 0.01)
    installer = Installer(node)
    keeping = asyncio.create_task(installer.run())
    async with asyncio.timeout(60):
        await until(lambda: "node.cniConfDir has no CNI configuration" in installer.problem)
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
    node.plugin.unlink()
    keeping = asyncio.create_task(Installer(node).run())
    await until(lambda: bool(caplog.messages))
    await asyncio.sleep(0.1)
    assert len([r for r in caplog.records if r.levelno == logging.ERROR]) == 1
    assert written(node) is None  # it would name a program that is missing
    node.plugin.touch()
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


# The directory of the plugins


@pytest.fixture
def elsewhere(node, tmp_path):
    """The same node, with a `bin_dir` that lacks the cluster's plugin."""
    write(node, "10-cluster.conflist", CLUSTER)
    (tmp_path / "elsewhere").mkdir()
    return replace(node, bin_dir=tmp_path / "elsewhere")


async def started(settings):
    """Return an installer after its first check, and the reasons of its Events."""
    reasons = []
    installer = Installer(settings)
    installer.warn = lambda reason, message: reasons.append(reason)
    await installer.check()
    return installer, reasons


async def test_a_wrong_directory_changes_nothing_and_the_right_one_repairs_it(node, elsewhere):
    installer, reasons = await started(elsewhere)
    assert "node.cniBinDir lacks the cluster's CNI plugin bridge" in installer.problem
    assert reasons == ["CniBinDirWrong"]
    assert written(node) is None
    assert list(elsewhere.bin_dir.iterdir()) == []

    installer, _ = await started(node)
    assert installer.problem == ""
    working = written(node)

    # An upgrade to the wrong value stops, and leaves the node working.
    installer, _ = await started(elsewhere)
    assert "node.cniBinDir" in installer.problem
    assert written(node) == working


@pytest.mark.parametrize("evidence", ["the operator's word", "an earlier release", "a link on the host"])
async def test_other_evidence_for_a_directory(elsewhere, evidence):
    if evidence == "the operator's word":
        elsewhere = replace(elsewhere, trusts_bin_dir=True)
    elif evidence == "an earlier release":
        (elsewhere.bin_dir / PROGRAM).write_text("the earlier program")
        configure(elsewhere)
    else:
        (elsewhere.bin_dir / "bridge").symlink_to("/not/in/this/container")

    installer, reasons = await started(elsewhere)
    assert (elsewhere.bin_dir / PROGRAM).read_text() == "the program"

    (elsewhere.conf_dir / CONFIGURATION).unlink()
    await installer.check()
    assert written(elsewhere)["name"] == "cluster"
    assert reasons == []


def test_doctor_names_the_value_to_correct(node, elsewhere, tmp_path):
    def remedies(conf_dir, bin_dir):
        return [check.remedy for check in doctor.cni_checks(conf_dir, bin_dir) if not check.ok]

    assert [check.ok for check in doctor.cni_checks(node.conf_dir, node.bin_dir)] == [True, True]

    [remedy] = remedies(node.conf_dir, elsewhere.bin_dir)
    assert "node.cniBinDir" in remedy

    for wrong in (elsewhere.bin_dir, tmp_path / "missing"):
        [remedy] = remedies(wrong, node.bin_dir)
        assert "node.cniConfDir" in remedy


# Other installers


@pytest.mark.parametrize("is_mesh_first", [True, False])
@pytest.mark.parametrize("edits_all_files", [True, False])
def test_a_mesh_and_juneau_come_to_rest_and_each_plugin_runs_once(node, is_mesh_first, edits_all_files):
    def install_mesh():
        paths = sorted(node.conf_dir.iterdir())
        for path in paths if edits_all_files else paths[:1]:
            network = json.loads(path.read_text())
            others = [plugin for plugin in network["plugins"] if plugin["type"] != "mesh"]
            network["plugins"] = [*others, {"type": "mesh"}]
            path.write_text(json.dumps(network, sort_keys=True, indent=4) + "\n")

    write(node, "10-cluster.conflist", CLUSTER)
    if is_mesh_first:
        install_mesh()
    for _ in range(2):
        configure(node)
        install_mesh()

    as_the_mesh_wrote_it = (node.conf_dir / CONFIGURATION).read_text()
    configure(node)
    assert (node.conf_dir / CONFIGURATION).read_text() == as_the_mesh_wrote_it

    ours, *chained = written(node)["plugins"]
    assert ours["plugins"] == [BRIDGE]
    assert chained == [{"type": "mesh"}]


def test_a_plugin_that_is_put_before_ours_keeps_its_place(node):
    write(node, "10-cluster.conflist", CLUSTER)
    configure(node)
    edited = written(node) | {"plugins": [{"type": "early"}, *written(node)["plugins"]]}
    write(node, CONFIGURATION, edited)
    configure(node)
    assert written(node) == edited


@pytest.mark.parametrize("damage", [b"", b"\xff{", b"[]", b'{"plugins": [7]}', json.dumps(CLUSTER).encode()])
def test_a_damaged_configuration_is_replaced(node, damage):
    write(node, "10-cluster.conflist", CLUSTER)
    (node.conf_dir / CONFIGURATION).write_bytes(damage)
    configure(node)
    assert [plugin["type"] for plugin in written(node)["plugins"]] == [PROGRAM]


async def test_a_node_is_unready_while_its_configuration_keeps_disappearing(node, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(install, "time", clock)
    write(node, "10-cluster.conflist", CLUSTER)
    installer, reasons = await started(node)

    for _ in range(2):
        assert installer.problem == ""
        (node.conf_dir / CONFIGURATION).rename(node.conf_dir / f"{CONFIGURATION}.cilium_bak")
        await installer.check()
    assert "cni.exclusive=false" in installer.problem
    assert reasons == ["CniConfigurationRemoved"]

    clock.monotonic = lambda: 10  # the file has stayed for long enough
    await installer.check()
    assert installer.problem == ""
    assert installer.removals == 2
