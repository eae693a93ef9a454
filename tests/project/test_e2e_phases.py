"""Where and in which order the files of tests/e2e run, and when the VPCs that they share end."""

import re
import subprocess
import sys
from collections import defaultdict
from types import SimpleNamespace

import pytest

from tests.docs.doc_blocks import ROOT
from tests.e2e.phases import Phase, is_vpcs_needed_after
from tests.e2e.shards import FIRST_FILES


def item(path, phase, *fixtures):
    return SimpleNamespace(path=path, module=SimpleNamespace(PHASE=phase), fixturenames=fixtures)


def test_the_vpcs_stay_only_between_files_that_share_them():
    items = [
        item("changes routes", Phase.INSTALLED, "vpcs"),
        item("first", Phase.SHARED_VPCS, "vpcs"),
        item("last", Phase.OWN_VALUES, "vpcs"),
        item("needs none", Phase.OWN_VALUES),
        item("strict", Phase.STRICT_TENANCY, "vpcs"),
    ]
    assert [test.path for test in items if is_vpcs_needed_after(test.path, items)] == ["first"]


def test_a_file_that_runs_alone_removes_them():
    items = [item("alone", Phase.SHARED_VPCS, "vpcs"), item("alone", Phase.SHARED_VPCS, "vpcs")]
    assert not is_vpcs_needed_after("alone", items)


@pytest.mark.slow
def test_two_workers_share_the_files_and_each_removes_juneau_last():
    options = "-v", "-m", "cluster", "-n", "2", "--dist", "loadgroup", "-p", "no:cacheprovider"
    command = sys.executable, "-m", "pytest", "-p", "tests.project.skip_all", *options, "tests/e2e"
    printed = subprocess.check_output(command, cwd=ROOT, text=True)

    files_by_worker = defaultdict(list)
    for worker, file in re.findall(r"\[(gw\d)\] .*? SKIPPED tests/e2e/(\w+\.py)", printed):
        files_by_worker[worker].append(file)
    first, second = sorted(files_by_worker.values())

    removal = "test_without_juneau.py"
    assert first[-1] == second[-1] == removal
    assert set(first) == {*FIRST_FILES, removal}
    assert set(first) & set(second) == {removal}
    assert {*first, *second} == {path.name for path in ROOT.glob("tests/e2e/test_*.py")}
