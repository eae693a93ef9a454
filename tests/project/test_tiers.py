"""Each test is in exactly one tier."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.harness import slow_sample, tiers

ROOT = Path(__file__).parents[2]


def test_the_lists_name_tests_that_exist():
    def exists(name):
        file, _, function = name.partition("::")
        path = ROOT / "tests" / file
        return path.exists() and (not function or re.search(rf"\b{function}\b", path.read_text()))

    listed = tiers.SMOKE | tiers.NEEDS_FULL_SETUP | slow_sample.ALWAYS | tiers.measured(slow_sample.NIGHTLY)
    assert [
        name
        for name in listed.union(tiers.NEEDS_LINUX, slow_sample.ROWS, *tiers.PARTS.values())
        if not exists(name)
    ] == []


def test_nothing_that_ci_must_run_is_left_to_the_nightly_run():
    nightly = tiers.measured(slow_sample.NIGHTLY)
    assert [function for function in nightly if tiers.names(function) & slow_sample.ALWAYS] == []


@pytest.mark.parametrize(
    ("part", "expected"),
    [
        ("services", ["netstack/tcp/test_a.py"]),
        ("tools", ["testing"]),
        ("cluster", ["control/services", "new"]),
    ],
)
def test_each_folder_is_collected_for_one_part(part, expected):
    plugin = tiers.Tiers(Mock(getoption={"part": part}.get))
    paths = ["netstack/tcp/test_a.py", "testing", "control/services", "new"]
    assert [path for path in paths if not plugin.pytest_ignore_collect(tiers.TESTS / path)] == expected


def test_a_slow_case_many_cases_or_a_slow_fixture_make_a_test_slow():
    durations = [("a::quick", "call", 0.1), ("a::long", "call", 0.6), *[("a::many", "call", 0.1)] * 200]
    durations.append(("a::quick", "call", 0.7))  # one slow case among quick ones
    durations += [("b::first", "setup", 9), ("b::second", "call", 0), ("c::only", "call", 1)]
    assert tiers.too_slow(durations) == ["a::long", "a::many", "b", "c"]


@pytest.fixture
def short_lists(monkeypatch, tmp_path):
    (tmp_path / "nightly.txt").write_text("# A reason\nbench\n\na.py::listed\n")
    monkeypatch.setattr(slow_sample, "NIGHTLY", tmp_path / "nightly.txt")
    monkeypatch.setattr(slow_sample, "ALWAYS", {"bench/b.py::central"})
    monkeypatch.setattr(slow_sample, "ROWS", {"a.py::table": {"x", "::1"}})


@pytest.mark.parametrize(
    ("kept", "left_out"),
    [
        (["a.py::listed_too"], ["a.py::listed", "a.py::listed[case]"]),
        (["bench/b.py::central"], ["bench/b.py::other"]),
        (["a.py::table[x]", "a.py::table[::1]"], ["a.py::table[xy]"]),
        (["a.py::table[x]", "a.py::table[renamed]", "a.py::table[xy]"], []),
    ],
)
def test_the_sample_leaves_out_only_what_is_listed(kept, left_out, short_lists):
    items = [Mock(nodeid=f"tests/{test}") for test in left_out + kept]
    slow_sample.pytest_collection_modifyitems(Mock(), items)
    assert [item.nodeid for item in items] == [f"tests/{test}" for test in kept]


def test_the_report_names_the_longest_functions_that_may_leave_the_sample(short_lists):
    durations = [
        (100, "call", "a.py::listed"),
        (20, "call", "bench/b.py::central"),
        (18, "setup", "a.py::with_a_slow_fixture"),
        (12, "call", "a.py::long"),
        *[(4, "call", f"a.py::many[{case}]") for case in range(10)],
    ]
    lines = [f"{seconds}\t{phase}\ttests/{test}" for seconds, phase, test in durations]
    total, *candidates = slow_sample.report(lines)
    assert "90 of 190 s" in total
    assert candidates == ["40.0\ta.py::many", "12.0\ta.py::long"]


@pytest.mark.slow
def test_the_tiers_share_no_test_and_miss_none(tmp_path):
    folder = tmp_path / "tests"
    (folder / "harness").mkdir(parents=True)
    shutil.copy(tiers.__file__, folder / "harness")
    two = "def test_a(): pass\ndef test_b(): pass\n"
    files = {
        "conftest.py": "from harness import tiers\npytest_plugins = ['harness.tiers']\n"
        "tiers.SMOKE = {'test_lab.py::test_a'}",
        "slow.txt": "test_unit.py::test_b\ntest_lab.py\ntest_browser.py\n",
        "test_unit.py": f"{two}import pytest\n@pytest.mark.slow\ndef test_c(): pass",
        "test_lab.py": two,
        "test_browser.py": f"{two}print('selenium is imported')",
    }
    for name, text in files.items():
        (folder / name).write_text(text)

    def run(*options):
        command = [sys.executable, "-m", "pytest", "-sv", f"--rootdir={tmp_path}", "tests", *options]
        environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
        output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)
        return {" ".join(each) for each in re.findall(r"test_(\w+).py::test_(\w) PASSED", output)}, output

    fast, output = run("--tier=fast")
    assert fast == {"unit a", "lab a"}
    assert "selenium" not in output
    assert "left out: the slow tier (make test-all)" in output
    assert run("--tier=slow")[0] == {"unit b", "unit c", "lab b", "browser a", "browser b"}
