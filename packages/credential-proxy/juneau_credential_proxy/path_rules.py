"""Decides whether a request's path matches a pattern, however the upstream server reads that path.

Servers differ in whether they decode `%2F`, resolve `..`, merge slashes or cut a segment at `;`. The proxy
forwards the very path that it has judged. So it refuses a path that a server may restructure, and a pattern
must match both the encoded and the decoded path. Only the pattern `/**` needs less care, because it allows a
path wherever the server takes its segments to end.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote

LONGEST_PATH: Final = 8000
"""RFC 9110 section 4.1 recommends to support this length."""
_ESCAPE: Final = re.compile("%[0-9a-fA-F]{2}")
_AMBIGUITIES: Final = {
    re.compile(r"/[. ]++(/|\Z)"): "a segment such as . or ..",  # Windows ignores spaces after them
    re.compile("//"): "an empty segment",
    re.compile(r"\\"): "a backslash",
    re.compile(r"[\x00-\x1f\x7f]"): "a control character",
}
"""What some server takes for structure once it has decoded the path, each with its description."""
_AMBIGUITIES_FOR_PATTERNS: Final = {
    re.compile("%"): "a % that is no escape, or is encoded twice",
    re.compile("[;?#]"): "a semicolon, ? or #",
}
"""Names of branches and files may have these, but some servers then see other segments than a pattern."""


class AmbiguousPath(ValueError):
    """Servers disagree on the meaning of a path, so no rule can judge it. The message is the cause."""


@dataclass(frozen=True, slots=True)
class RequestPath:
    encoded: str
    """The path as it was sent, but with the hex digits of its escapes in upper case."""
    decoded: str
    ambiguity: str = ""
    """Why no pattern but `/**` can judge the path, or "" if all can."""


def parse_path(text: str) -> RequestPath:
    """Return both readings of a path without a query. Raises AmbiguousPath."""
    if not text.startswith("/"):
        raise AmbiguousPath("it does not begin with /")
    if len(text) > LONGEST_PATH:
        raise AmbiguousPath(f"it is longer than {LONGEST_PATH} characters")
    if not text.isascii() or " " in text:
        raise AmbiguousPath("it has a space or a character outside ASCII that is not percent-encoded")
    try:
        decoded = unquote(text, errors="strict")
    except UnicodeDecodeError:
        raise AmbiguousPath("its escapes are not UTF-8") from None

    # A server that normalizes Unicode turns the fullwidth forms of dots and slashes into ordinary ones.
    normalized = unicodedata.normalize("NFKC", decoded)
    if normalized.count("/") != decoded.count("/"):
        raise AmbiguousPath("it has a character that resembles a slash")
    for pattern, description in _AMBIGUITIES.items():
        if pattern.search(normalized):
            raise AmbiguousPath(f"it has {description}")

    encoded = _ESCAPE.sub(lambda escape: escape[0].upper(), text)
    for pattern, description in _AMBIGUITIES_FOR_PATTERNS.items():
        if pattern.search(normalized):
            return RequestPath(encoded, decoded, f"it has {description}")
    return RequestPath(encoded, decoded)


class PathPattern:
    """A path in which `*` stands for any text within a segment, and `**` for any number of segments."""

    def __init__(self, text: str) -> None:
        """Raises ValueError if `text` is no valid pattern."""
        if "?" in text:
            raise ValueError("a pattern cannot have a query, because rules do not look at queries")
        try:
            path = parse_path(text)
        except AmbiguousPath as error:
            raise ValueError(f"no request can have this path, because {error}") from None
        if path.ambiguity:
            raise ValueError(f"no pattern but /** can match this path, because {path.ambiguity}")
        encoded = path.encoded
        if any("**" in segment and segment != "**" for segment in encoded.split("/")):
            raise ValueError("** must be a whole segment, as in /repos/**")

        self.text = text
        self.matches_all = text == "/**"
        self._encoded = _compile(encoded, re.escape)
        # Only the text between wildcards is decoded, so that %2A stays an ordinary star.
        self._decoded = _compile(encoded.replace("%2F", "/"), lambda literal: re.escape(unquote(literal)))

    def matches(self, path: RequestPath) -> bool:
        if path.ambiguity:
            return self.matches_all
        return bool(self._encoded.fullmatch(path.encoded) and self._decoded.fullmatch(path.decoded))


def _compile(pattern: str, escape: Callable[[str], str]) -> re.Pattern[str]:
    """Return the regular expression for a pattern. `escape` converts the text between wildcards."""
    runs = [""]  # the expressions for the runs of segments between the `**`
    for segment in pattern.split("/")[1:]:
        if segment == "**":
            runs.append("")
        elif segment == "*":
            runs[-1] += "/[^/]++"  # not empty, because /users/ may list what /users/NAME shows one by one
        else:
            literals = [escape(literal) for literal in segment.split("*")]
            runs[-1] += f"/(?>{_joined(literals, '[^/]')}(?![^/]))"
    return re.compile(_joined(runs, "(?:/[^/]*+)"))


def _joined(parts: list[str], filler: str) -> str:
    """Return an expression for `parts` with any number of `filler` between them.

    If a match exists, one exists in which each middle part is at its earliest place. So atomic groups forbid
    trying other places, and the time grows only linearly with the path, however many wildcards there are.
    """
    if len(parts) == 1:
        return parts[0]
    first, *middle, last = parts
    return first + "".join(f"(?>{filler}*?{part})" for part in middle) + f"{filler}*{last}"
