"""Reads what the code of a package has registered with `prometheus_client`, as `package_metrics` rows."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, TypeAlias

from juneau.base.time_slices import paced
from juneau.worker_protocol.package_metrics import SUFFIXES, Quota

Row: TypeAlias = tuple[Any, ...]

_AS_TEXT: Final = {
    "counter": ("_total", "counter"),
    "info": ("_info", "gauge"),
    "stateset": ("", "gauge"),
    "gaugehistogram": ("", "histogram"),
    "unknown": ("", "untyped"),
}
"""The suffix of a family's name and its type in the older text format, by type of OpenMetrics."""
_OWN_FAMILIES: Final = ("_created", "_gsum", "_gcount")
"""In the older text format, samples with these suffixes are gauges with families of their own."""
_ROW_BYTES: Final = 4096
_LONGEST_HELP: Final = 250
_MOST_PROBLEMS: Final = 100


class MetricsCollector:
    """Calls the package's collectors in a thread, as `start_http_server` does, because they may block."""

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self._thread = ThreadPoolExecutor(1, "metrics")
        self._collecting: Future[list[Row]] | None = None

    async def rows(self) -> AsyncIterator[Row]:
        found: list[Row] = []
        library = sys.modules.get("prometheus_client")  # the package's own version, if it has imported one
        if self._collecting is not None and not self._collecting.done():
            found = [("problem", "a collector has not returned since an earlier scrape")]
        elif library is not None:
            try:
                self._collecting = self._thread.submit(collect, library, self._quota)
                found = await asyncio.wrap_future(self._collecting)
            except RuntimeError as error:  # the package has used up its threads
                found = [("problem", str(error))]
        async for row in paced(found):
            yield row


def collect(library: Any, quota: Quota) -> list[Row]:
    """Return the rows of all metrics that are registered with `library`, the package's own
    `prometheus_client` module, within the quota.

    The largest families are left out first, so a label with too many values costs only its own metric.
    """
    families: list[list[Row]] = []
    problems: list[str] = []
    try:
        # The library registers these by itself. They are not the package's metrics.
        defaults = library.GC_COLLECTOR, library.PLATFORM_COLLECTOR, library.PROCESS_COLLECTOR
        of_library = {metric.name for each in defaults for metric in each.collect()}
        for metric in library.REGISTRY.collect():
            if metric.name not in of_library:
                families += _families(metric)
    except BaseException as error:  # noqa: BLE001 - of the package's code
        problems.append(f"a collector has raised {error!r}")

    rows: list[Row] = []
    series_left, bytes_left = quota
    for family in sorted(families, key=len):
        # The first row describes the family, and each other one is a series.
        name = family[0][1]
        series = len(family) - 1
        if series > series_left:
            problems.append(f"{name}: its {series} series exceed the quota of {quota.series} in all")
            continue

        sizes = [len(json.dumps(row)) + len(", ") for row in family]
        if max(sizes) > _ROW_BYTES:
            problems.append(f"{name}: a sample has {max(sizes)} bytes, allowed {_ROW_BYTES}")
        elif sum(sizes) > bytes_left:
            problems.append(f"{name}: its {sum(sizes)} bytes exceed the quota of {quota.bytes} in all")
        else:
            rows += family
            series_left -= series
            bytes_left -= sum(sizes)
    return rows + [("problem", text[:300]) for text in problems[:_MOST_PROBLEMS]]


def _families(metric: Any) -> Iterator[list[Row]]:
    """Return the rows of each family of a metric, like `generate_latest`, but without timestamps."""
    suffix, kind = _AS_TEXT.get(metric.type, ("", metric.type))
    base = _legacy_name(metric.name)
    text = str(metric.documentation)[:_LONGEST_HELP]
    families: dict[str, list[Row]] = {base + suffix: [("family", base + suffix, kind, text)]}
    for sample in metric.samples:
        name = _legacy_name(sample.name)
        family = base + suffix
        is_part = name.removeprefix(family) in SUFFIXES.get(kind, ())
        if not is_part and name.removeprefix(base) in _OWN_FAMILIES:
            family = name
            families.setdefault(family, [("family", name, "gauge", text)])
        labels = {_legacy_name(key): str(value) for key, value in sample.labels.items()}
        families[family].append(("sample", name, labels, float(sample.value)))
    return iter(families.values())


def _legacy_name(name: str) -> str:
    """Replace the characters that older Prometheus versions refuse, and colons, which are for recording
    rules.
    """
    return re.sub(r"^[0-9]|[^a-zA-Z0-9_]", "_", name)
