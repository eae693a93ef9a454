"""A fixed `max_examples` would override the profile of `make fuzz`, so property tests scale theirs."""

from hypothesis import settings

_DEFAULT_EXAMPLES = 100
"""Hypothesis' default. Our profiles do not exist in a fuzzer's script that imports a test module."""


def scaled(examples):
    """Return `examples` in an ordinary run, and as many times more as the profile asks for."""
    return examples * settings().max_examples // _DEFAULT_EXAMPLES
