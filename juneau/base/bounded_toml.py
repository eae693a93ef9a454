"""Parses TOML in bounded time and memory: profiles of `juneau run`, and rules of the credential proxy.

A limit on the size is not enough. tomllib needs about 1 kB for each table, and its cost for a dotted key
grows with the square of that key's length: 1.5 GB for a key of 40 kB.
"""

from __future__ import annotations

import re
import tomllib
from typing import Any, Final

LARGEST_FILE: Final = 2**20
"""Kubernetes refuses a Secret with more bytes, so no file that a cluster has stored is larger."""
_MOST_ITEMS: Final = 100_000
"""1 MiB of usual rules has about half as many."""
_MOST_PARTS_OF_KEY: Final = 16

_STRING_OR_COMMENT: Final = re.compile(
    r'"""(?:[^"\\]+|\\.|"(?!""))*"{0,5}'
    r"|'''(?:[^']+|'(?!''))*'{0,5}"
    r'|"(?:[^"\\\n]+|\\.)*"?'
    r"|'[^'\n]*'?"
    r"|#[^\n]*",
    re.DOTALL,
)
"""The closing quotes are optional, so that no match fails and the search never goes back."""
_END_OF_KEY: Final = re.compile("[=,\n]")


def parse(content: bytes) -> dict[str, Any]:
    """Raises ValueError, whose message names the cause."""
    if len(content) > LARGEST_FILE:
        raise ValueError("it is larger than 1 MiB")
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise ValueError("it is not text in UTF-8") from None

    structure = _STRING_OR_COMMENT.sub("", text)
    if sum(map(structure.count, "=,.[{")) > _MOST_ITEMS:
        raise ValueError(f"it has more than {_MOST_ITEMS:,} fields, tables and items of lists")
    if any(key.count(".") >= _MOST_PARTS_OF_KEY for key in _END_OF_KEY.split(structure)):
        raise ValueError(f"it has a dotted name with more than {_MOST_PARTS_OF_KEY} parts")

    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # a number with thousands of digits is a plain ValueError
        raise ValueError(f"it is not valid TOML: {error}") from None
