"""Replaces a key in a server's answer by other text of the same length, so that lengths stay right."""

from __future__ import annotations

import json
import re
import string
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote

_TOKEN_CHARACTERS: Final = (string.ascii_letters + string.digits + "+/=_-.~").encode()
_COMPARED_CHARACTERS: Final = 2


@dataclass(frozen=True, slots=True)
class Mask:
    secret: bytes = field(repr=False)
    shown: bytes
    """What the client gets in place of the secret."""

    def __post_init__(self) -> None:
        if len(self.secret) < _COMPARED_CHARACTERS or len(self.shown) != len(self.secret):
            raise ValueError("a secret needs at least two bytes, and its replacement needs as many")


def with_stars(secret: bytes) -> Mask:
    return Mask(secret, b"*" * len(secret))


def with_escaped_forms(*masks: Mask) -> tuple[Mask, ...]:
    """Return the masks, and further masks for their secrets as a server writes them in JSON or in a URL.

    A secret of letters, digits and `-._~` has no further forms. The longest secret comes first, for `mask`.
    """
    by_secret = {each.secret: each for each in masks}
    for each in masks:
        for form in map(str.encode, _escaped_forms(each.secret.decode())):
            by_secret.setdefault(form, Mask(form, each.shown.ljust(len(form), b"*")))
    return tuple(sorted(by_secret.values(), key=lambda each: len(each.secret), reverse=True))


def _escaped_forms(secret: str) -> Iterator[str]:
    """Encoders differ in the characters that they escape, and in the case of hex digits."""
    in_json = json.dumps(secret)[1:-1]
    yield in_json
    yield in_json.replace("/", "\\/")  # PHP
    yield re.sub("[<>&]", lambda found: f"\\u{ord(found[0]):04x}", in_json)  # Go and Rails
    yield re.sub("[<>&=']", lambda found: f"\\u{ord(found[0]):04x}", in_json)  # Gson
    yield re.sub("[<>&+'`\"]", lambda found: f"\\u{ord(found[0]):04X}", secret.replace("\\", "\\\\"))  # .NET

    for unescaped in ("", "/", "!'()*", "+"):  # most encoders, Python's `quote`, JavaScript, and squid
        in_url = quote(secret, safe=unescaped)
        yield in_url
        yield re.sub("%..", lambda found: found[0].lower(), in_url)


def mask(data: bytes, masks: Sequence[Mask]) -> bytes:
    """Apply the masks in their order. If one secret may contain another, put the longer one first."""
    for each in masks:
        data = data.replace(each.secret, each.shown)
    return data


class StreamMasker:
    """Masks a stream, in which a key may be split between two pieces.

    The end of a piece is held back only if a key may begin there. A piece that ends with a newline, as an
    event does, is never delayed.
    """

    def __init__(self, masks: Sequence[Mask]) -> None:
        self._masks = masks
        self.held = b""

    def feed(self, piece: bytes) -> bytes:
        """Return the masked data that can be passed on now."""
        data = mask(self.held + piece, self._masks)
        end = len(data) - max((_possible_beginning(data, each.secret) for each in self._masks), default=0)
        self.held = data[end:]
        return data[:end]

    def finish(self) -> bytes:
        """Return what was held back, at the end of a complete message."""
        held, self.held = self.held, b""
        return held


def _possible_beginning(data: bytes, secret: bytes) -> int:
    """Return how many bytes at the end of `data` may be the beginning of `secret`.

    A client can see how much is held back, and can often choose what the server sends. If the end were
    compared with the whole secret, the client could therefore guess the secret one character at a time. So
    only the first two characters are compared, which are usually a known prefix such as `sk`.
    """
    window = data[1 - len(secret) :]
    last_word = window[len(window.rstrip(_TOKEN_CHARACTERS + secret)) :]

    start = last_word.find(secret[:_COMPARED_CHARACTERS])
    if start >= 0:
        return len(last_word) - start
    return 1 if last_word.endswith(secret[:1]) else 0
