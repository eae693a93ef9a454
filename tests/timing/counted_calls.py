"""Counts function calls, as a measure of work that does not depend on the machine."""

from __future__ import annotations

import cProfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass
class Calls:
    total: int = 0
    """Known at the end of the block. Calls of C functions count too."""


@contextmanager
def counted_calls() -> Iterator[Calls]:
    found, profile = Calls(), cProfile.Profile()
    with profile:
        yield found
    found.total = sum(entry.callcount for entry in profile.getstats())
