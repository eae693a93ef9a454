"""Detects misspelt names and annotations."""

from __future__ import annotations

from collections.abc import Iterator
from difflib import SequenceMatcher
from typing import Final

from juneau.control.api.resources import ANNOTATION, GROUP, Resource

MIN_SIMILARITY: Final = 0.8
"""The lowest `similarity` at which one text counts as a misspelling of another."""


def similarity(one: str, other: str) -> float:
    """Return how alike two texts are, from 0 to 1."""
    return SequenceMatcher(None, one, other).ratio()


def find_annotation_mistakes(resource: Resource, key: str) -> Iterator[str]:
    """Yield a description of each mistake that keeps the object from having juneau's annotation `key`, such
    as "subnet".

    The mistakes are a misspelt prefix before the slash, an empty value, and a label in place of the
    annotation. A misspelling of `key` itself is not detected. Nothing is yielded if the annotation has a
    value.
    """
    if resource.metadata.annotation(key):
        return
    if ANNOTATION + key in resource.metadata.labels:
        yield f"it has {ANNOTATION}{key} as a label, not as an annotation"
    for name in resource.metadata.annotations:
        prefix, _, suffix = name.rpartition("/")
        if suffix != key:
            continue
        if prefix == GROUP:  # the name is right, and an annotation with a value has returned above
            yield f"its annotation {name} is empty"
        elif "juneau" in prefix or similarity(prefix, GROUP) >= MIN_SIMILARITY:
            yield f"its annotation {name} is misspelt"
