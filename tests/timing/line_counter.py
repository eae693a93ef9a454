"""Counts the lines of the stack that run, as a measure of work that does not depend on the machine."""

from __future__ import annotations

import sys
from pathlib import Path
from types import FrameType
from typing import Any

import juneau.netstack

OURS = str(Path(juneau.netstack.__file__).parent)


class LineCounter:
    """Counts the lines of the stack that run in the body."""

    def __init__(self) -> None:
        self.count = 0

    def __enter__(self) -> None:
        self._before = sys.gettrace()
        sys.settrace(self._on_call)

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._before)

    def _on_call(self, frame: FrameType, event: str, arg: Any) -> Any:
        return self._on_line if frame.f_code.co_filename.startswith(OURS) else None

    def _on_line(self, frame: FrameType, event: str, arg: Any) -> Any:
        self.count += event == "line"
        return self._on_line
