"""gVisor counts with its best set-up. The Go program itself is only built by `bench/prepare`."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.model import GVISOR, JUNEAU, Metric, Settings, Unavailable
from bench.peers import gvisor, process
from bench.run import RunResults


@pytest.mark.parametrize(("better", "best"), [("higher", [5, None, 6]), ("lower", [1, 2, 9])])
def test_the_set_up_with_the_best_average_counts_in_all_rounds(better, best):
    samples = {
        f"{GVISOR}, erratic": [1, 2, 9],
        f"{GVISOR}, steady": [5, None, 6],
        f"{GVISOR}, broken": [None, None, None],
        JUNEAU: [100, 100, 100],
    }
    metrics = {name: Metric(name, "u", better) for name in ("w", "without")}
    found = RunResults(metrics, {"w": samples, "without": {JUNEAU: [1]}})
    found.add_best(GVISOR)
    assert found.samples["w"][GVISOR] == best
    assert GVISOR not in found.samples["without"]


def test_without_a_build_the_reason_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(process, "CACHE", tmp_path)
    (tmp_path / "gvisor.reason").write_text("the Go compiler is not installed\n")
    start, *_ = gvisor.PEERS.values()
    with pytest.raises(Unavailable, match="Go compiler"), start(Settings()):
        pass
