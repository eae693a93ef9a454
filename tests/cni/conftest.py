"""The CNI plugin's binary, with fake plugins and a fake node daemon that record their requests."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.cni.fake_node import FakeNode
from tests.timing.waiting import WAIT_TIMEOUT_S

SOURCES = Path(__file__).parents[2] / "cni"
BUILDS = {
    "static": [],
    "sanitized": ["CFLAGS=-g -Wall -Wextra -fsanitize=address,undefined -fno-sanitize-recover", "LDFLAGS="],
}


@pytest.fixture(scope="session", params=BUILDS)
def program(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, require: Callable[[str], None]
) -> Path:
    """Build the plugin."""
    require("" if shutil.which("gcc") else "no gcc")
    require("" if Path("/usr/include/jansson.h").exists() else "no jansson.h (Debian: libjansson-dev)")
    directory = tmp_path_factory.mktemp("cni") / "source"
    shutil.copytree(SOURCES, directory, ignore=shutil.ignore_patterns("juneau-cni"))
    subprocess.run(
        ["make", "-s", "-C", directory, *BUILDS[request.param]], check=True, timeout=WAIT_TIMEOUT_S
    )
    return directory / "juneau-cni"


@pytest.fixture
def node(program: Path, tmp_path: Path) -> Iterator[Any]:
    node = FakeNode(program, tmp_path)
    yield node
    node.close()
