"""Ordinary files stand for cgroups. tests/lab/test_cgroup_v2.py uses the kernel's."""

import pytest

from juneau.node.workers.daemon import cgroup


@pytest.fixture
def group(tmp_path, monkeypatch):
    monkeypatch.setattr(cgroup, "_ROOT", tmp_path)
    monkeypatch.setattr(cgroup, "_PROC", tmp_path)
    for name in ("self", "1", "7", "session"):
        (tmp_path / name).mkdir()
    (tmp_path / "self/cgroup").write_text("0::/session\n")
    (tmp_path / "1/cgroup").write_text("0::/init.scope\n")
    (tmp_path / "session/cgroup.controllers").write_text("cpu memory\n")
    return tmp_path / "session"


def test_a_worker_is_the_preferred_oom_victim_only_if_it_dies_alone(group):
    setting, score = group / "memory.oom.group", group.parent / "7/oom_score_adj"
    setting.mkdir()
    cgroup.ControlGroup("worker").add(7)
    assert not score.exists()
    setting.rmdir()
    setting.write_text("1\n")
    cgroup.ControlGroup("worker").add(7)
    assert (setting.read_text(), score.read_text()) == ("0", "500")


def test_a_group_of_systemd_is_left_alone_with_one_warning(group, caplog):
    for name in ("first", "second"):
        cgroup.ControlGroup(name).create(1 << 20)
    assert [each.name for each in group.iterdir()] == ["cgroup.controllers"]
    assert caplog.text.count(f"workers get no memory cgroup: {group} is not the cgroup of a container") == 1


@pytest.mark.parametrize(("mounted", "visible"), [("/", "pod/container"), ("/pod/container", "")])
def test_a_group_of_v1_is_found_on_a_host_and_in_a_container(group, tmp_path, mounted, visible):
    (tmp_path / "self/cgroup").write_text("4:memory:/pod/container\n")
    (tmp_path / "self/mountinfo").write_text(
        f"40 36 0:36 {mounted} {tmp_path}/memory rw - cgroup cgroup rw\n"
    )
    limit = tmp_path / "memory" / visible / "worker/memory.limit_in_bytes"
    limit.parent.mkdir(parents=True)
    limit.touch()
    cgroup.ControlGroup("worker").create(1 << 20)
    assert limit.read_text() == str(1 << 20)
