"""What a handler's error takes in the log is limited, because a Pod can choose the text of its message."""

from __future__ import annotations

import logging

import pytest

from juneau.services.rate_limited_error_log import MAX_CHARS, MAX_LINES, ErrorReporter
from tests.services.service_fakes import spec

LONG = "head " + "x" * 60_000 + " tail"


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError("no text")

    __repr__ = __str__


def plain() -> None:
    raise ValueError(LONG)


def chained() -> None:
    try:
        plain()
    except ValueError as error:
        raise RuntimeError("second " + LONG) from error


def long_chain() -> None:
    error: Exception | None = None
    for number in range(100):
        following = ValueError(f"{number} {LONG}")
        following.__cause__, error = error, following
    assert error is not None
    raise error


def group() -> None:
    inner = [ValueError(f"inner {number} {LONG}") for number in range(100)]
    raise ExceptionGroup("outer " + LONG, [ExceptionGroup("middle", inner), *inner])


def noted() -> None:
    error = ValueError("noted")
    for _ in range(100):
        error.add_note(LONG)
    raise error


def many_lines() -> None:
    raise ValueError("first line\n" + "\n" * 60_000 + "last line")


def deep(levels: int = 400) -> None:
    (lambda: deep(levels - 1) if levels else plain())()


def logged(caplog: pytest.LogCaptureFixture, fail: object) -> str:
    """Return what the log gets for an error of `fail`."""
    caplog.clear()
    try:
        fail()  # type: ignore[operator]
    except Exception as error:  # noqa: BLE001
        ErrorReporter(logging.getLogger("test"), "t", spec()).error("handler failed", client="c", error=error)
    return caplog.text


@pytest.mark.parametrize("fail", [plain, chained, long_chain, group, noted, many_lines, deep])
def test_an_error_takes_a_limited_space(caplog, fail):
    text = logged(caplog, fail)
    assert len(text) < 1.2 * MAX_CHARS
    assert text.count("\n") < 1.2 * MAX_LINES
    assert f"in {'deep' if fail is deep else fail.__name__}" in text
    assert " cut)" in text


def test_the_useful_part_of_an_error_is_kept(caplog):
    text = logged(caplog, chained)
    assert text.count("ValueError: head xxx") == text.count("RuntimeError: second head xxx") == 1
    assert text.count("xxx tail\n") == 2
    assert "handler failed: RuntimeError('second head xxx" in text
    assert f"({len(f'ValueError: {LONG}') + 1 - 500:,} characters cut)" in text
    for function in ("in plain", "in chained", "raise ValueError(LONG)", "direct cause"):
        assert function in text
    text = logged(caplog, many_lines)
    assert "ValueError: first line\n" in text
    assert "last line\n" in text


def test_a_short_error_is_logged_completely(caplog):
    text = logged(caplog, lambda: int("x" * 100))
    assert "ValueError: invalid literal for int() with base 10: '" + "x" * 100 + "'\n" in text
    assert " cut)" not in text


def test_an_error_without_a_text_is_logged(caplog):
    def fail() -> None:
        raise Unprintable

    assert "vpc=1 subnet=100 client=c" in logged(caplog, fail)
