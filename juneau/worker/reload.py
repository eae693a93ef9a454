"""`--reload`: when a process of services is replaced."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from traceback import walk_tb

from juneau.worker.load import ServiceReference


class Sources:
    """The source files of services. Create it before they are loaded: a file may be saved again meanwhile."""

    def __init__(self, directories: Iterable[Path], references: Iterable[ServiceReference]) -> None:
        self._roots = tuple(f"{directory}{os.sep}" for directory in directories)
        self._named = {str(reference.source) for reference in references if reference.source}
        self._began = time.time_ns()
        self._known = self._times()

    def add_failed(self, error: BaseException | None) -> None:
        """Watch the modules whose import has raised `error` too: they are not in `sys.modules`."""
        while error is not None:
            self._named |= {frame.f_code.co_filename for frame, _ in walk_tb(error.__traceback__)}
            if isinstance(error, SyntaxError) and error.filename:
                self._named.add(error.filename)
            error = error.__cause__

    def changed(self) -> bool:
        now = self._times()
        known = self._known
        is_changed = any(
            at != known[file] if file in known else self._began < at <= time.time_ns()
            for file, at in now.items()
        )
        known.update(now)  # modules may be loaded later
        return is_changed

    def _times(self) -> dict[str, int]:
        files = self._named | {str(getattr(module, "__file__", "")) for module in list(sys.modules.values())}
        found = {}
        for file in files:
            if file.startswith(self._roots):
                with suppress(OSError):  # an editor is just replacing it
                    found[file] = os.stat(file).st_mtime_ns
        return found
