"""The lists of a release are stored as a difference, and read back whole."""

import pytest

from scripts.promises import releases

HISTORY = {
    "0.9.0": {"chart": {"kept": {}, "changed": {"default": 1}, "removed": {}}},
    "0.10.0": {"chart": {"kept": {}, "changed": {"default": True}, "added": {}}, "names": {"a": ""}},
    "0.11.0": {"chart": {"removed": {}}, "names": {"a": ""}},
}


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "order.txt").touch()
    for release, lists in HISTORY.items():
        releases.append(tmp_path, release, lists)
    return tmp_path


def test_each_release_is_read_back_whole(folder):
    assert releases.read(folder) == HISTORY


def test_only_differences_are_stored(folder):
    lines = (folder / "0.10.0/chart.json").read_text().splitlines()
    assert lines == ["{", '"added": {},', '"changed": {"default": true},', '"removed": null', "}"]
    assert (folder / "0.11.0/names.json").read_text() == "{}\n"


def test_a_release_is_never_overwritten(folder):
    with pytest.raises(releases.RecordError, match="recorded already"):
        releases.append(folder, "0.9.0", {})


@pytest.mark.parametrize("order", ["0.9.0 0.11.0", "0.9.0 0.10.0 0.11.0 0.12.0"])
def test_no_release_is_skipped_silently(folder, order):
    (folder / "order.txt").write_text(order)
    with pytest.raises(releases.RecordError, match="differ in"):
        releases.read(folder)
