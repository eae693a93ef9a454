"""Each test is in exactly one tier."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests import slow_sample, tiers

ROOT = Path(__file__).parents[2]


def test_the_lists_name_tests_that_exist():
    def exists(name):
        file, _, function = name.partition("::")
        path = ROOT / "tests" / file
        return path.exists() and (not function or re.search(rf"\b{function}\b", path.read_text()))

    listed = tiers.SMOKE | tiers.NEEDS_FULL_SETUP | slow_sample.ALWAYS | tiers.measured(slow_sample.NIGHTLY)
    assert [name for name in listed.union(tiers.NEEDS_LINUX, *tiers.PARTS.values()) if not exists(name)] == []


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


@pytest.mark.parametrize("speed", [1, 4])
def test_the_longest_functions_run_nightly_until_their_share_of_the_time_is_saved(speed, monkeypatch):
    monkeypatch.setattr(slow_sample, "NIGHTLY_SHARE", 0.5)
    durations = [
        (20, "call", "promises/test_a.py::long"),
        (18, "setup", "b.py::with_a_slow_fixture"),
        *[(4, "call", f"b.py::many[{case}]") for case in range(10)],
        (12, "call", "b.py::long"),
        (10, "call", "b.py::shorter"),
    ]
    lines = [f"{seconds / speed}\t{phase}\ttests/{test}" for seconds, phase, test in durations]
    assert slow_sample.longest(lines) == ["b.py::long", "b.py::many"]


def test_the_sample_leaves_out_all_cases_of_a_listed_function_and_no_other():
    listed = min(tiers.measured(slow_sample.NIGHTLY))
    items = [Mock(nodeid=f"tests/{listed}{suffix}") for suffix in ("", "[case]", "_too")]
    slow_sample.pytest_collection_modifyitems(Mock(), items)
    assert [item.nodeid for item in items] == [f"tests/{listed}_too"]


@pytest.mark.slow
def test_the_tiers_share_no_test_and_miss_none(tmp_path):
    folder = tmp_path / "tests"
    folder.mkdir()
    shutil.copy(tiers.__file__, folder)
    two = "def test_a(): pass\ndef test_b(): pass\n"
    files = {
        "conftest.py": "import tiers\npytest_plugins = ['tiers']\ntiers.SMOKE = {'test_lab.py::test_a'}",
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
