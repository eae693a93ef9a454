"""Figures of time and memory: tests report them, and `make limits` judges them (bench/limits.py).

A test that calls `measure` has the marker `measures`.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

T = TypeVar("T")

_FILE: Final = os.environ.get("JUNEAU_FIGURES")
"""Set by the bench."""


def measure(name: str, value: float) -> None:
    """`name`: of a limit in bench/limits.py, which also says the unit."""
    if _FILE:
        with open(_FILE, "a") as file:
            print(json.dumps([name, value]), file=file)


@contextmanager
def measure_seconds(name: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    measure(name, time.monotonic() - began)


def effort(*, test: T, bench: T) -> T:
    """Choose a count or a duration. A test needs less of it than a measurement."""
    return bench if _FILE else test
