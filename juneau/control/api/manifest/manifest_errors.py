"""Resources with their source location, and problems found in them."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from typing import Final, NamedTuple

from juneau.control.api.resources import Resource

_MAX_LISTED_NAMES: Final = 25


class Problem(NamedTuple):
    """One problem in the manifests. It prints as one line."""

    where: str
    """The location of the problem, as path:line or as a path alone."""
    what: str
    """The kind and name of the resource, or "" if they are not known."""
    cause: str
    hint: str = ""

    def __str__(self) -> str:
        parts = [part for part in (self.where, self.what, self.cause) if part]
        line = ": ".join(parts).replace("\n", " ") + (f" ({self.hint})" if self.hint else "")
        return printable(line)


def printable(text: str) -> str:
    """Return `text` with escapes for the characters that could control a terminal."""
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


class ManifestError(Exception):
    """The manifests have problems; the message has a line for each."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        super().__init__("\n".join(map(str, problems)))
        self.problems = tuple(problems)


class Manifest(NamedTuple):
    where: str
    resource: Resource
    warnings: tuple[str, ...] = ()
    """One line for each warning, with its source location."""

    def problem(self, cause: str, hint: str = "") -> Problem:
        return Problem(self.where, str(self.resource), cause, hint)


def did_you_mean(misspelt: str, known: Sequence[str]) -> str:
    """Return a hint for a misspelt name. It suggests the most similar known name or, if none is close, lists
    the first 25 (`_MAX_LISTED_NAMES`) known names.
    """
    close_matches = difflib.get_close_matches(misspelt, known, n=1)
    if close_matches:
        return f"did you mean {close_matches[0]}?"
    ellipsis = ", …" if known[_MAX_LISTED_NAMES:] else ""
    return f"known: {', '.join(known[:_MAX_LISTED_NAMES]) or 'none'}{ellipsis}"
