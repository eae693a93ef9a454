"""The warning on a Python that is later than those that the kit is tested with."""

import tomllib
import warnings
from pathlib import Path
from types import SimpleNamespace

import pytest

from juneau.testing.network import Network
from juneau.testing.network.patching import python_versions

MAJOR, MINOR = python_versions.NEWEST


def test_a_later_python_gets_a_warning_at_the_line_of_the_test(monkeypatch):
    monkeypatch.setattr(python_versions, "sys", SimpleNamespace(version_info=(MAJOR, MINOR + 1, 0)))
    with pytest.warns(
        RuntimeWarning, match=rf"up to Python 3\.{MINOR},.* on Python 3\.{MINOR + 1},"
    ) as caught:
        Network().close()
    assert [warning.filename for warning in caught] == [__file__]


def test_a_patch_release_of_the_newest_python_gets_none(monkeypatch):
    monkeypatch.setattr(python_versions, "sys", SimpleNamespace(version_info=(MAJOR, MINOR, 99)))
    with warnings.catch_warnings(record=True, action="always") as caught:
        Network().close()
    assert caught == []


def test_the_package_lists_each_version_that_the_kit_supports():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    listed = [each.rpartition(" ")[2] for each in project["classifiers"] if ":: Python :: 3." in each]
    assert listed == [f"3.{minor}" for minor in range(11, MINOR + 1)]
