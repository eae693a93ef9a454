"""`.ci/run` with stand-ins for make and the scripts, and the workflows that run the same targets."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.timing.waiting import WAIT_TIMEOUT_S, wait_until

ROOT = Path(__file__).parents[2]

MAKE = """
echo "$1 $JUNEAU_REQUIRE_ALL" >>made
until [ "$1" = lint ] || [ -s build.pid ]; do sleep 0.01; done
case " $HANGING " in *" $1 "*) sleep 600 & echo $! >"$1.pid"; wait ;; esac
case $1 in
  test | e2e-api-sample | test-compiled-sample) echo "SKIPPED [2] tests/of_$1.py:7: no suites" ;;
esac
case " $FAILING " in *" $1 "*) echo "== 1 failed in 2.0s of $1 =="; exit 2 ;; esac
echo "== 5 passed in 1.0s of $1 =="
"""
BUILD = """
sleep "$BUILD_S" &  # mmdebstrap
echo $! >build.pid
wait
echo "output of the build"
exit "$BUILD_STATUS"
"""


class Ci:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in (".ci", ".github"):
            shutil.copytree(ROOT / name, folder / name)
        programs = {"bin/make": MAKE, "e2e/images": BUILD, "scripts/setup": "", "scripts/compile": ""}
        programs["scripts/image"] = 'echo "output of the image"; exit "${IMAGE_STATUS:-0}"'
        for name, text in programs.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(f"#!/bin/sh\n{text}")
            (folder / name).chmod(0o755)

    def start(self, **variables: str) -> subprocess.Popen[bytes]:
        path = f"{self.folder}/bin:{os.environ['PATH']}"
        environment = {"PATH": path, "BUILD_S": "0", "BUILD_STATUS": "0"} | variables
        with (self.folder / "output").open("w") as output:
            return subprocess.Popen(
                [self.folder / ".ci/run"], env=environment, stdout=output, stderr=output, process_group=0
            )

    def run(self, **variables: str) -> tuple[int, list[str]]:
        status = self.start(**variables).wait(WAIT_TIMEOUT_S)
        return status, (self.folder / "output").read_text().splitlines()

    def targets(self) -> list[str]:
        made = [line.split() for line in (self.folder / "made").read_text().splitlines()]
        assert {require_all for _, require_all in made} == {"1"}
        return [target for target, _ in made]

    def is_running(self, name: str) -> bool:
        try:
            pid = int((self.folder / f"{name}.pid").read_text())
            return Path(f"/proc/{pid}/stat").read_text().split()[2] != "Z"
        except (OSError, ValueError):
            return False


@pytest.fixture
def ci(tmp_path: Path) -> Ci:
    return Ci(tmp_path)


def matrix(workflow: str) -> list[str]:
    jobs = yaml.safe_load((ROOT / f".github/workflows/{workflow}.yaml").read_text())["jobs"]
    matrices = [job["strategy"]["matrix"] for job in jobs.values() if "strategy" in job]
    return [target for each in matrices for target in each["target"]]


def test_the_summary_names_what_did_not_run_and_ends_with_that_of_make_test(ci: Ci):
    status, lines = ci.run()
    assert status == 0
    *not_run, verdict, last = lines[lines.index("== not run") + 1 :]
    assert not_run == [
        "make test skipped [2] tests/of_test.py:7: no suites",
        "make e2e-api-sample skipped [2] tests/of_e2e-api-sample.py:7: no suites",
        f"only nightly: {' '.join(matrix('nightly'))}",
    ]
    assert verdict.startswith("== passed after")
    assert last == "== 5 passed in 1.0s of test =="


@pytest.mark.parametrize(
    "failing",
    [
        "test",
        "test-slow-sample",
        "check-workflows",
        "test-newest-sample",
        "e2e-api-sample",
        "test test-wheel",
    ],
)
def test_a_failed_suite_fails_the_run_and_the_others_still_run_once(ci: Ci, failing: str):
    status, lines = ci.run(FAILING=failing)
    assert status == 1
    assert lines[-2].endswith(f" s: {failing}")
    assert lines[-1] == f"== 1 failed in 2.0s of {failing.split()[0]} =="
    assert sorted(ci.targets()) == sorted([*matrix("ci"), "lint", "setup-e2e"])  # check includes lint


@pytest.mark.parametrize("failing", ["check", "docs", "demo"])
def test_an_early_failure_ends_the_build_of_the_cluster(ci: Ci, failing: str):
    status, _ = ci.run(FAILING=failing, BUILD_S="600")
    assert status != 0
    assert ci.targets()[-1] == failing
    wait_until(lambda: not ci.is_running("build"))


def test_a_finding_of_ruff_ends_the_run_before_anything_else(ci: Ci):
    status, _ = ci.run(FAILING="lint")
    assert status != 0
    assert ci.targets() == ["lint"]


def test_the_summary_has_the_seconds_of_each_step_also_of_a_failed_one(ci: Ci):
    _, lines = ci.run(FAILING="test-wheel")
    timed = re.findall(r"^ +\d+ make (\S+)$", "\n".join(lines), re.M)
    assert sorted(timed) == sorted(ci.targets())


def test_a_failed_build_of_the_cluster_fails_the_run_with_its_output(ci: Ci):
    status, lines = ci.run(BUILD_STATUS="2")
    assert (status, lines[-1]) == (1, "output of the build")


def test_a_failed_build_of_the_image_fails_the_run_with_its_output(ci: Ci):
    status, lines = ci.run(IMAGE_STATUS="2")
    assert (status, lines[-1]) == (1, "output of the image")


def test_a_terminated_run_ends_the_suites_in_the_background(ci: Ci):
    with ci.start(HANGING="e2e-sample test-newest-sample") as run:
        wait_until(lambda: ci.is_running("e2e-sample") and ci.is_running("test-newest-sample"))
        os.killpg(run.pid, signal.SIGTERM)
    wait_until(lambda: not ci.is_running("e2e-sample") and not ci.is_running("test-newest-sample"))


def test_the_workflows_name_targets_of_the_makefile():
    rules = re.findall(r"^([\w%-]+):(?!=)", (ROOT / "Makefile").read_text(), re.M)
    known = re.compile("|".join(rule.replace("%", ".+") for rule in rules))
    assert [target for target in matrix("ci") + matrix("nightly") if not known.fullmatch(target)] == []


def test_a_release_is_published_only_after_ci_and_both_whole_tiers():
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yaml").read_text())["jobs"]
    assert {"ci", "test-all"} <= set(jobs["publish"]["needs"])
    assert jobs["test-all"]["with"] == {"target": "test-all"}


@pytest.mark.parametrize(("job", "switch"), [("pypi", "PUBLISH_TO_PYPI"), ("site", "PUBLISH_SITE")])
def test_wheels_and_site_are_published_last_and_only_if_the_owner_has_turned_that_on(job: str, switch: str):
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yaml").read_text())["jobs"]
    assert jobs[job]["if"] == f"vars.{switch} == 'true'"
    assert jobs[job]["needs"] == "publish"
    assert f"`{switch}`" in (ROOT / "docs/design/maintaining.md").read_text()


def test_every_supported_python_is_tested_nightly():
    versions = subprocess.check_output([ROOT / "scripts/pythons"], text=True).split()
    assert [each for each in matrix("nightly") if each.startswith("test-python-")] == [
        f"test-python-{version}" for version in versions
    ]


@pytest.mark.parametrize(("body", "status"), [("pass", 0), ("pytest.skip('no peer')", 1), ("1 / 0", 1)])
@pytest.mark.slow
def test_nightly_targets_fail_if_a_test_is_skipped(tmp_path: Path, body: str, status: int):
    (tmp_path / "test_one.py").write_text(f"import pytest\ndef test_one(): {body}\n")
    command = [ROOT / "scripts/pytest-no-skips", "-c", os.devnull, "-p", "no:cacheprovider", tmp_path]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    assert subprocess.run(command, env=environment, capture_output=True).returncode == status
