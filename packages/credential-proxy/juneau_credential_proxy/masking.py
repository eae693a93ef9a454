"""Replaces a key in an upstream server's answer by as many stars, so that lengths stay right."""

from __future__ import annotations

import string
from collections.abc import Sequence
from typing import Final

_TOKEN_CHARACTERS: Final = (string.ascii_letters + string.digits + "+/=_-.~").encode()
_COMPARED_CHARACTERS: Final = 2


def mask(data: bytes, secrets: Sequence[bytes]) -> bytes:
    for secret in secrets:
        data = data.replace(secret, b"*" * len(secret))
    return data


class StreamMasker:
    """Masks a stream, in which a key may be split between two pieces.

    The end of a piece is held back only if a key may begin there. A piece that ends with a newline, as an
    event does, is never delayed.
    """

    def __init__(self, secrets: Sequence[bytes]) -> None:
        self._secrets = secrets
        self.held = b""

    def feed(self, piece: bytes) -> bytes:
        """Return the masked data that can be passed on now."""
        data = mask(self.held + piece, self._secrets)
        end = len(data) - max(_possible_beginning(data, secret) for secret in self._secrets)
        self.held = data[end:]
        return data[:end]

    def finish(self) -> bytes:
        """Return what was held back, at the end of a complete message."""
        held, self.held = self.held, b""
        return held


def _possible_beginning(data: bytes, secret: bytes) -> int:
    """Return how many bytes at the end of `data` may be the beginning of `secret`.

    A Pod can see how much is held back, and can often choose what the server sends. If the end were compared
    with the whole secret, the Pod could therefore guess the secret one character at a time. So only the first
    two characters are compared, which are usually a known prefix such as `sk`.
    """
    window = data[1 - len(secret) :]
    last_word = window[len(window.rstrip(_TOKEN_CHARACTERS + secret)) :]

    start = last_word.find(secret[:_COMPARED_CHARACTERS])
    if start >= 0:
        return len(last_word) - start
    return 1 if last_word.endswith(secret[:1]) else 0
