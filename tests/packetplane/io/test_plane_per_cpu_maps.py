"""The number of values in an entry of a per-CPU map."""

from __future__ import annotations

from pathlib import Path

import pytest

from juneau.packetplane.bpf.maps import possible_cpus


@pytest.mark.parametrize(("text", "count"), [("0\n", 1), ("0-1\n", 2), ("0-3,8\n", 5), ("0-3,8-9,12\n", 7)])
def test_possible_cpus_are_counted_without_gaps(tmp_path: Path, text: str, count: int) -> None:
    (tmp_path / "possible").write_text(text)
    assert possible_cpus(str(tmp_path / "possible")) == count
