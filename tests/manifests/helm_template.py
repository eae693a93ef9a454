"""Renders juneau's chart, without a cluster."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import yaml

from tests.docs.doc_blocks import ROOT


def template(*options: str, chart: Path = ROOT / "deploy/chart") -> subprocess.CompletedProcess[str]:
    command = [
        ROOT / "scripts/helm",
        "template",
        chart,
        "-n=juneau-system",
        "--kube-version=1.35.0",
        *options,
    ]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def objects(*options: str) -> list[Any]:
    return list(filter(None, yaml.safe_load_all(template(*options).stdout)))
