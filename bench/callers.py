"""Measure caller addresses with iperf3: `python -m bench.callers [--rounds 5] [--seconds 2]`.

The baseline is an ordinary VpcEndpoint to the same backend Pod. The method is that of `bench.endpoint`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from bench.endpoint import Pair, Route, compare, endpoint, ends
from bench.model import ROOT, Settings
from bench.peers.juneau import lab


@contextmanager
def pairs(settings: Settings) -> Iterator[list[Pair]]:
    with lab(settings, ROOT / "bench" / "endpoint.yaml", []) as up:
        with_callers = Route("one node", *ends(up, "provider"), endpoint(up, "callers"))
        ordinary = Route("ordinary", *ends(up, "provider"), endpoint(up, "provider"))
        yield [Pair(with_callers, ordinary)]


def main(arguments: Sequence[str] | None = None) -> None:
    compare(pairs, __doc__, arguments, titles=("caller addresses", "ordinary"))


if __name__ == "__main__":
    main()
