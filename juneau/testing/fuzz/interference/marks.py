"""Values that only a deleted VPC has sent.

A real database keeps its data from one run to the next. So what a deleted VPC has stored there reaches its
successor in the control run too, and a comparison shows nothing. A marked value needs no comparison.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

_MARK: Final = b"zqxjq"
_MARK_OF_NUMBERS: Final = b"73917"
_WORD: Final = re.compile(rb"[0-9A-Za-z]+")


def marked(last_byte: bytes) -> bytes:
    """Return the last byte of a value, followed by a mark. A number stays one."""
    return last_byte + (_MARK_OF_NUMBERS if last_byte.isdigit() else _MARK)


def marked_words(texts: Iterable[bytes]) -> set[bytes]:
    words = _WORD.findall(b" ".join(texts))
    return {word for word in words if word.endswith((_MARK, _MARK_OF_NUMBERS))}
