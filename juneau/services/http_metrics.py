"""What juneau counts of the requests to the application of a `VpcService`.

Durations are plain counters too. So the node daemon adds up those of a package's workers, and keeps those of
a replaced one, as it does with events.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping
from typing import Final

from juneau.services.histogram import Histogram

REQUESTS: Final = "http.server.requests"
SERVER_ERRORS: Final = "http.server.5xx"
_BOUNDS_S: Final = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
_BUCKETS: Final = (*map(str, _BOUNDS_S), "+Inf")
SERIES_OF_HISTOGRAM: Final = len(_BUCKETS) + 2
_SUM_US: Final = "sum_us"


def add_duration(durations: Counter[str], seconds: float) -> None:
    durations[_BUCKETS[bisect_left(_BOUNDS_S, seconds)]] += 1
    durations[_SUM_US] += int(seconds * 1e6)


def histogram_of(durations: Mapping[str, int]) -> Histogram:
    histogram = Histogram(_BOUNDS_S)
    histogram.counts = [durations.get(bucket, 0) for bucket in _BUCKETS]
    histogram.sum = durations.get(_SUM_US, 0) / 1e6
    return histogram
