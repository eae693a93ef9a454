"""A plugin of coverage.py that gets a worker's data out of its sandbox.

A worker saves its data in a private /tmp, which ends with it. So it opens a file outside before it enters the
sandbox, and copies the data there when it stops. A worker that is killed before leaves the file empty.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from tempfile import mkstemp
from typing import Final

from coverage import Coverage

_SANDBOXED: Final = {
    "juneau.worker.process.process",
    "juneau.worker.process.built_in_process",
}


def coverage_init(_registry: object, _options: Mapping[str, str]) -> None:
    if _SANDBOXED.isdisjoint(sys.orig_argv):
        return
    data = Path(os.environ["COVERAGE_FILE"])
    outside, _ = mkstemp(prefix=f"{data.name}.worker.", dir=data.parent)
    close = asyncio.Runner.close

    def save_and_close(runner: asyncio.Runner) -> None:
        """Saving at exit is too late: the daemon kills a worker once its loop has closed the channel."""
        if running := Coverage.current():
            data.parent.mkdir(parents=True, exist_ok=True)
            running.save()
            os.pwrite(outside, Path(running.get_data().data_filename()).read_bytes(), 0)
        close(runner)

    asyncio.Runner.close = save_and_close  # type: ignore[assignment,method-assign]
