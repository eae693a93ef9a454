"""A fixed `max_examples` would override the profile of `make fuzz`, so property tests scale theirs."""

from hypothesis import settings


def scaled(examples):
    """Return `examples` in an ordinary run, and as many times more as the profile asks for."""
    return examples * settings().max_examples // settings.get_profile("ci").max_examples
