"""Random tokens that a recorded client has received and sent back, such as a cookie.

A second client gets other tokens. With the recorded ones, it would be denied all that could show a leak.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from juneau.testing.fuzz.differences import label_after
from juneau.testing.fuzz.outcome import Reply
from juneau.testing.fuzz.session import Steps
from juneau.testing.strategies import Send

LONG_WORD: Final = re.compile(rb"[0-9A-Za-z_-]{6,}")
"""A word that is too long for two clients to get it by chance with each seed."""


class Token(NamedTuple):
    recorded: bytes
    label: str
    number: int
    """Its position among the received words with this label and size."""


def tokens_of(steps: Steps, reply: Reply, with_other_seed: Reply) -> tuple[Token, ...]:
    """Return the random words that the steps send only after they have received them in `reply`."""
    tokens = []
    sent: set[bytes] = set()
    for step, size in zip(steps, reply.sizes, strict=False):
        if not isinstance(step, Send):
            continue

        received = reply.data[:size]
        words = set(LONG_WORD.findall(step.data)) - sent
        sent |= words
        for word in LONG_WORD.finditer(received):
            if word[0] in words and word[0] not in with_other_seed.data:
                words.remove(word[0])
                label = label_after(received[: word.start()])
                tokens.append(Token(word[0], label, _alike(received, word[0], label).index(word[0])))
    return tuple(tokens)


def with_own_tokens(message: bytes, tokens: tuple[Token, ...], received: bytes) -> bytes:
    """Replace each recorded token by the one that this client has received in its place, if it has."""
    own = {}
    for token in tokens:
        candidates = _alike(received, token.recorded, token.label)
        if token.number < len(candidates):
            own[token.recorded] = candidates[token.number]
    return LONG_WORD.sub(lambda word: own.get(word[0], word[0]), message)


def _alike(received: bytes, token: bytes, label: str) -> list[bytes]:
    words = [word for word in LONG_WORD.finditer(received) if len(word[0]) == len(token)]
    return list(dict.fromkeys(word[0] for word in words if label_after(received[: word.start()]) == label))
