"""Where a node daemon tells its operator to remove or change a directory, doing so cures the problem."""

import os
import re
import subprocess

import pytest

from juneau.packetplane import PlaneError
from juneau.packetplane.bpf import bpffs
from juneau.supervision import state_directories

pytestmark = pytest.mark.root(bpf=False)

NOBODY = 65_534


@pytest.fixture
def pins(tmp_path, monkeypatch):
    """A directory for pins that does not exist yet. An ordinary file system stands in for bpffs."""
    monkeypatch.setattr(bpffs, "is_on_bpffs", lambda _: True)
    (tmp_path / "bpf").mkdir(0o755)
    return tmp_path / "bpf/juneau"


def test_a_directory_for_pins_that_another_user_has_made(pins):
    pins.mkdir()
    os.chown(pins, NOBODY, -1)
    with pytest.raises(PlaneError, match=rf"pin maps in {pins}: .* \(remove it\)"):
        bpffs.ensure_directory(str(pins))

    pins.rmdir()
    bpffs.ensure_directory(str(pins))


@pytest.mark.parametrize(("owner", "mode"), [(NOBODY, 0o755), (0, 0o777)])
def test_its_parent_is_not_to_be_removed_because_other_programs_pin_there(pins, owner, mode):
    os.chown(pins.parent, owner, -1)
    pins.parent.chmod(mode)
    with pytest.raises(PlaneError) as refused:
        bpffs.ensure_directory(str(pins))
    assert str(refused.value) == (
        f"pin maps below {pins.parent}: other users can change this directory"
        " (make root its owner, and run chmod go-w on it)"
    )

    os.chown(pins.parent, 0, -1)
    subprocess.run(["chmod", "go-w", pins.parent], check=True)
    bpffs.ensure_directory(str(pins))


def test_a_state_directory_with_files_of_another_user(tmp_path):
    (tmp_path / "notes").write_text("kept")
    [user] = re.findall(r"or chown (\d+) it", state_directories.problem(tmp_path))

    subprocess.run(["chown", user, tmp_path], check=True)
    assert state_directories.problem(tmp_path) == ""

    # The advice is not recursive, so the daemon must give the files to the worker.
    worker = state_directories.user_of("notes")
    state_directories.prepare(tmp_path, worker)
    assert ((tmp_path / "notes").stat().st_uid, (tmp_path / "notes").read_text()) == (worker, "kept")
