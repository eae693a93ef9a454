"""Finds the differences between the replies of two kinds of runs that neither chance nor time explains.

A second client draws random numbers of the server, so the first gets other tokens although nothing is wrong.
Masking all that varies would also hide a leak next to a token. So both kinds of runs are repeated with other
seeds. A difference lasts if some feature of it, such as the number of times that a word occurs, has one value
in all runs of one kind, and never has that value in the other kind.
"""

from __future__ import annotations

import functools
import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from difflib import SequenceMatcher
from itertools import accumulate, pairwise
from typing import Final, NamedTuple, TypeAlias

from juneau.testing.fuzz.replies import common_prefix

Replies: TypeAlias = Callable[[int], Sequence[bytes]]
"""A function that returns the replies of the run with a seed."""
Rule: TypeAlias = Callable[[set[int], set[int]], bool]
"""A function that gets a feature's counts in the expected and in the received replies, which have none in
common, and says whether that is no chance.
"""

SEEDS: Final = 8
"""The number of runs of each kind. A fair coin in a reply passes for a difference once in 2**15 cases."""
_TOKEN: Final = re.compile(rb"[0-9A-Za-z]+|.", re.DOTALL)
_CONTROL_BYTE: Final = re.compile(rb"[\0-\x08\x0e-\x1f]")
_NAME: Final = re.compile(rb"(?<![\w-])[A-Za-z][A-Za-z_-]{1,39}(?![\w-])")
_MAX_ALIGNED: Final = 1_000
"""The most tokens that are aligned, which takes quadratic time. The rest counts as one difference."""
_MAX_BINARY: Final = 4_096
_LABEL_DISTANCE: Final = 80


class Difference(NamedTuple):
    reply: int
    """The index of the reply that differs."""
    expected: bytes
    received: bytes
    label: str
    """The last name before the difference in its line, such as that of a header or a field; or ""."""
    features: frozenset[Hashable]
    offset: int
    """Where it begins in the expected reply."""


def is_constant_in_either(expected: set[int], received: set[int]) -> bool:
    return len(expected) == 1 or len(received) == 1


def is_constant_in_both(expected: set[int], received: set[int]) -> bool:
    return len(expected) == 1 and len(received) == 1


def is_constant_but_missing(expected: set[int], received: set[int]) -> bool:
    """The rule for a run that cannot be repeated with other seeds, so that its new words may be random."""
    return len(expected) == 1 and max(received) < min(expected)


def lasting(
    expected: Replies,
    received: Replies,
    is_wanted: Callable[[Difference], bool] = lambda difference: True,
    *,
    rule: Rule = is_constant_in_either,
) -> list[Difference]:
    """Return the differences between the runs with seed 0 that last with all seeds.

    Further seeds are run only while a difference is left for which `is_wanted` is true.
    """
    pairs = enumerate(zip(expected(0), received(0), strict=True))
    left = [difference for index, pair in pairs for difference in _differences(index, *pair)]
    left = list(filter(is_wanted, left))

    expected_runs = []
    received_runs = []
    for seed in range(SEEDS):
        if not left:
            break
        expected_runs.append(expected(seed))
        received_runs.append(received(seed))
        if b"".join(expected_runs[-1]) == b"".join(received_runs[-1]):
            return []  # at most, some bytes have come later
        left = [each for each in left if _lasts(each, expected_runs, received_runs, rule)]
    return left


def _lasts(
    difference: Difference, expected: list[Sequence[bytes]], received: list[Sequence[bytes]], rule: Rule
) -> bool:
    expected_features = [_features(run[difference.reply]) for run in expected]
    received_features = [_features(run[difference.reply]) for run in received]

    for feature in difference.features:
        expected_counts = {features[feature] for features in expected_features}
        received_counts = {features[feature] for features in received_features}
        if expected_counts.isdisjoint(received_counts) and rule(expected_counts, received_counts):
            return True
    return False


def is_binary(reply: bytes) -> bool:
    return _CONTROL_BYTE.search(reply) is not None


def _tokens(reply: bytes) -> list[bytes]:
    """Return the words and other bytes of a reply, between two empty tokens that stand for its ends."""
    return [b"", *_TOKEN.findall(reply), b""]


@functools.lru_cache(4 * SEEDS)
def _features(reply: bytes) -> Counter[Hashable]:
    """Count each token, each pair of adjacent tokens, and each byte with its offset."""
    tokens = _tokens(reply)
    return Counter([*tokens, *pairwise(tokens), *enumerate(reply[:_MAX_BINARY])])


def _differences(index: int, expected: bytes, received: bytes) -> Iterator[Difference]:
    if expected == received:
        return
    old = _tokens(expected)
    new = _tokens(received)
    old_offsets = list(accumulate(map(len, old), initial=0))
    new_offsets = list(accumulate(map(len, new), initial=0))
    has_fixed_offsets = is_binary(expected + received)

    # The last token of the common prefix may continue differently.
    equal_tokens = max(1, len(_TOKEN.findall(expected[: common_prefix(expected, received)])))
    label = ""
    previous_end = 0
    for old_span, new_span in _unequal_spans(old, new, equal_tokens):
        features: set[Hashable] = set()
        parts = []
        for tokens, offsets, span in ((old, old_offsets, old_span), (new, new_offsets, new_span)):
            parts.append(b"".join(tokens[span]))
            features.update(tokens[span], pairwise(tokens[span.start - 1 : span.stop + 1]))
            if has_fixed_offsets:
                features.update(enumerate(parts[-1][:_MAX_BINARY], offsets[span.start]))

        # Without a name or a line break since the previous difference, both are in one field.
        between = expected[previous_end : old_offsets[old_span.start]]
        if b"\n" in between or _NAME.search(between):
            label = label_after(between)
        previous_end = old_offsets[old_span.stop]
        yield Difference(index, parts[0], parts[1], label, frozenset(features), old_offsets[old_span.start])


def _unequal_spans(old: list[bytes], new: list[bytes], start: int) -> Iterator[tuple[slice, slice]]:
    end = start + _MAX_ALIGNED
    matcher = SequenceMatcher(None, old[start:end], new[start:end], autojunk=False)
    for kind, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if kind != "equal":
            yield slice(start + old_start, start + old_end), slice(start + new_start, start + new_end)

    if old[end:] != new[end:]:
        yield slice(min(end, len(old)), len(old)), slice(min(end, len(new)), len(new))


def label_after(text: bytes) -> str:
    """Return the last name in the last line of `text`, which labels the value that follows; or ""."""
    labels = names_in(text[-_LABEL_DISTANCE:].rpartition(b"\n")[2])
    return labels[-1] if labels else ""


def names_in(text: bytes) -> list[str]:
    """Return the words without digits. Those with digits are likely to be values."""
    return [name.decode() for name in _NAME.findall(text)]
