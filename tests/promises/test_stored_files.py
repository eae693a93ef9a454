"""The files that users have saved with each release still open. tests/README.md lists them."""

import runpy
import shutil
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

from juneau.control import upgrade_packages
from juneau.run import profile
from juneau.testing.fuzz import BugsFound, fuzz
from tests.docs.doc_blocks import ROOT
from tests.manifests.helm_template import template

STORED = Path(__file__).with_name("stored")
RENDERED = {
    "chart": (
        *("registry.example.com/juneau", "10.200.0.0/16", "corp.internal"),
        *("logs.example.com:514", "interval: 45s", "15789", "10250"),
    ),
    "tenant": (
        *("ada@example.com", "developers", "restricted", "250", "10.82.0.0/24", "10.82.255.0/28"),
        *("api.example.com", "100.80.2.0/24", "5432", "ntp"),
    ),
}
"""The values in the samples that differ from the defaults, and that the manifests must contain.
tests/cli/test_manifests_command.py has the values of packages.
"""
OF_PACKAGES = ("services", "serviceEnv", "serviceMemoryMiB", "serviceSecrets", "serviceState")


def each_stored(pattern):
    paths = sorted(STORED.glob(f"*/{pattern}"))
    return pytest.mark.parametrize("path", paths, ids=lambda path: path.relative_to(STORED).as_posix())


@pytest.mark.api  # needs Helm
@each_stored("*-values.yaml")
def test_the_values_of_a_helm_release_reach_the_manifests(path, tmp_path):
    name = path.name.removesuffix("-values.yaml")
    values = {key: each for key, each in yaml.safe_load(path.read_text()).items() if key not in OF_PACKAGES}
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(values))

    done = template(f"--values={tmp_path}/values.yaml", chart=ROOT / "deploy" / name)

    assert done.returncode == 0, done.stderr
    assert [text for text in RENDERED[name] if text not in done.stdout] == []


@pytest.mark.api  # needs Helm
@pytest.mark.parametrize("release", ["0.12.0", "0.13.0"])
def test_values_with_a_package_are_refused_with_the_steps(release):
    refusal = template(f"--values={STORED / release}/chart-values.yaml").stderr
    assert [
        name for name in OF_PACKAGES if name not in refusal.partition("the chart no longer runs")[0]
    ] == []
    assert upgrade_packages.STEPS in refusal


@pytest.mark.api  # needs Helm
@each_stored("*-values.yaml")
def test_reused_defaults_are_refused_by_juneaus_chart_and_taken_by_the_tenants(path, tmp_path):
    name = path.name.removesuffix("-values.yaml")
    chart = shutil.copytree(ROOT / "deploy" / name, tmp_path / name)
    shutil.copy(path, chart / "values.yaml")  # `--reuse-values` ignores the defaults of the new chart

    done = template(chart=chart)

    if name == "chart":
        assert "use --reset-then-reuse-values" in done.stderr
    else:
        assert [text for text in RENDERED[name] if text not in done.stdout] == [], done.stderr


@each_stored("profile.toml")
def test_a_profile_is_read_without_loss(path):
    options = profile.Options().extended(profile.read(path))
    assert tomllib.loads(options.as_toml()) == tomllib.loads(path.read_text())


@pytest.fixture
def folder(path, tmp_path, monkeypatch):
    """A copy of the sample's folder, whose module `server` no other test sees."""
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.chdir(shutil.copytree(path.parent, tmp_path / "project"))
    yield Path.cwd()
    sys.modules.pop("server", None)


@pytest.mark.slow
@each_stored("fuzzer/test_*.py")
def test_a_test_that_the_fuzzer_has_written_finds_its_bug(path, folder):
    test = runpy.run_path(str(folder / path.name))[path.stem]
    with pytest.raises(BugsFound) as raised:
        test()
    assert [finding.check for finding in raised.value.report.findings] == [path.stem.split("_")[2]]


@pytest.mark.slow
@each_stored("fuzzer/accepted.txt")
def test_accepted_findings_keep_their_ids(path, folder):
    entries = dict(line.split(maxsplit=1) for line in path.read_text().splitlines() if line[0] != "#")
    # Both findings together take up to 2 s, and more on a slow machine.
    report = fuzz("server.py:main", session=[b"hello\n"], budget_s=10, seed=1, accept=path, run_scripts=False)
    assert report.accepted == entries
