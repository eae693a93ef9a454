"""Holds juneau's own lines back while the command controls the screen.

An editor or a coding agent redraws only the cells that it has changed, so a foreign line would stay in its
picture, or scroll it. Such a program shows itself in one of three ways: it reads single keys, it switches to
the alternate screen, or it hides the cursor to redraw in place.

The number of held lines needs no limit here, because each source of lines has one.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from typing import Final

_PRIVATE_MODES: Final = re.compile(rb"\x1b\[\?([0-9;]{1,32})([hl])|\x1bc")
"""The escape sequences that set (h) or reset (l) modes of a terminal, and the one that resets them all."""
_LONGEST_SEQUENCE: Final = 36
_ALTERNATE_SCREEN: Final = (b"47", b"1047", b"1049")
_VISIBLE_CURSOR: Final = b"25"


class ScreenModes:
    """Follows the escape sequences in the command's output."""

    def __init__(self) -> None:
        self._is_alternate = False
        self._is_cursor_hidden = False
        self._tail = b""

    @property
    def is_drawing(self) -> bool:
        return self._is_alternate or self._is_cursor_hidden

    def feed(self, output: bytes) -> None:
        # A sequence may be split between two reads. Applying a complete one twice does no harm.
        data = self._tail + output
        self._tail = data[-_LONGEST_SEQUENCE:]

        for numbers, action in _PRIVATE_MODES.findall(data):
            if not action:
                self._is_alternate = False
                self._is_cursor_hidden = False
            for number in numbers.split(b";"):
                if number in _ALTERNATE_SCREEN:
                    self._is_alternate = action == b"h"
                elif number == _VISIBLE_CURSOR:
                    self._is_cursor_hidden = action == b"l"


class HeldLines:
    """The lines that wait for the screen. Any thread may call the methods."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self._write = write
        self._lock = threading.RLock()
        self._lines: list[str] = []
        self._must_wait: Callable[[], bool] = lambda: False
        self._on_held: Callable[[], None] = lambda: None

    @property
    def is_empty(self) -> bool:
        return not self._lines

    def start(self, must_wait: Callable[[], bool], on_held: Callable[[], None]) -> None:
        """From now on, hold a line while `must_wait` returns True. `on_held` is called for each such line,
        and must arrange for calls of `release`.
        """
        with self._lock:
            self._must_wait = must_wait
            self._on_held = on_held

    def stop(self) -> None:
        """Write the held lines, and hold no further one."""
        self.start(lambda: False, lambda: None)
        self.release()

    def add(self, line: str) -> None:
        with self._lock:
            self._lines.append(line)
            self.release()
            if self._lines:
                self._on_held()

    def release(self) -> None:
        """Write the held lines, unless they must still wait."""
        with self._lock:
            if self._lines and not self._must_wait():
                text = "".join(self._lines)
                self._lines.clear()
                self._write(text)
