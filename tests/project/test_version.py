"""The version is written in one place, and the files of a release follow it."""

import re
import subprocess
import tomllib
from pathlib import Path

from juneau import __version__
from tests.programs import credential_proxy_package

ROOT = Path(__file__).parents[2]


def test_scripts_and_the_package_metadata_read_it_from_the_package():
    assert subprocess.check_output([ROOT / "scripts/version"], text=True) == f"{__version__}\n"
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    assert "version" not in settings["project"]
    assert settings["tool"]["hatch"]["version"] == {"path": "juneau/__init__.py"}


def test_the_credential_proxy_has_the_same_version():
    assert credential_proxy_package.PROJECT["version"] == __version__


def test_the_headings_of_the_changelog_are_versions_and_begin_with_this_one():
    headings = re.findall(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(), re.M)
    assert headings[0] == __version__
    assert [each for each in headings if not re.fullmatch(r"\d+\.\d+\.\d+( \([0-9a-f]{7}\))?", each)] == []
    assert len(set(headings)) == len(headings)
