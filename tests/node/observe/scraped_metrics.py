"""Metrics in the text format, read by the parser of Prometheus' own library."""

from __future__ import annotations

import subprocess
from typing import TYPE_CHECKING

from prometheus_client.parser import text_string_to_metric_families

if TYPE_CHECKING:
    from tests.lab.labcli import LabCli


def scrape(lab: LabCli) -> str:
    command = ["curl", "-fsS", "--unix-socket", str(lab.state.control), "http://lab/metrics"]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout


def total(text: str, name: str, **labels: str) -> float:
    """Add up the samples of `juneau_{name}` that have these labels."""
    samples = (sample for family in text_string_to_metric_families(text) for sample in family.samples)
    return sum(s.value for s in samples if s.name == f"juneau_{name}" and labels.items() <= s.labels.items())
