"""The benchmark of `juneau run` runs, and measures something."""

import re
import subprocess
import sys

import pytest

from bench.model import ROOT


@pytest.mark.root
def test_it_compares_juneau_with_slirp4netns():
    command = sys.executable, "-m", "bench.sandbox", "--rounds=1", "--seconds=0.3"
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=200)
    assert "÷ slirp4netns" in done.stdout, done.stderr
    values = re.findall(r"(?m)^\| (?:.*, (?:s|MB|Gbit)|connections) \| ([\d.,]+)", done.stdout)
    assert [float(each.replace(",", "")) > 0 for each in values] == [True] * 7


@pytest.mark.root
@pytest.mark.slow
def test_it_times_calls_with_a_key():
    command = sys.executable, "-m", "bench.sandbox_key", "--rounds=1", "--seconds=0.05"
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=200)
    values = re.findall(r"(?m)^\| (?:without juneau|`--\w+`) \| ([\d.]+)", done.stdout)
    assert [float(each) > 0 for each in values] == [True] * 6, done.stderr  # three sides in two tables
    beside_nginx = re.findall(r"(?m)^\| a .* \| ([\d.]+) \(one round\)", done.stdout)
    assert [float(each) > 0 for each in beside_nginx] == [True] * 4
