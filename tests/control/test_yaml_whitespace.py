"""Tabs and no-break spaces in YAML: the message names the character."""

from __future__ import annotations

import pytest

from juneau.control import yaml_reader

NBSP = "no-break space (U+00A0)"


def read(text: str) -> tuple[list[object], list[tuple[int, str]]]:
    warnings: list[tuple[int, str]] = []
    return [each.data for each in yaml_reader.read(text, lambda *w: warnings.append(w))], warnings


@pytest.mark.parametrize(
    ("text", "line", "cause"),
    [
        ("a:\n\tb: c\n", 2, "tab in column 1"),
        ("a:\r\n  b: c\r\n\td: e\r\n", 3, "tab in column 1"),
        ("a:\n  \t- b\n", 2, "tab in column 3"),
        ("a: |\n  b\n\tc\n", 3, "tab in column 1"),
        ('{"a": 1}\n---\na:\n\tb: c\n', 4, "tab in column 1"),
        ("a:\n- b: c\n\u00a0 - d\n", 3, f"{NBSP} in column 1"),
        ("a: b\nc:\u00a0d\ne: f\n", 2, f"{NBSP} in column 3"),
        ("a:\u00a0b\nc: d\n", 1, f"{NBSP} in column 3"),
        ("a:\n  b: c\n\u00a0   d: e\n  f: g\n", 3, f"{NBSP} in column 1"),
    ],
)
def test_a_syntax_error_names_the_character(text: str, line: int, cause: str):
    with pytest.raises(yaml_reader.Unreadable) as caught:
        read(text)
    assert (caught.value.line, str(caught.value)) == (line, f"not YAML: {cause}")


@pytest.mark.parametrize(
    ("text", "line", "name"),
    [
        ("a:\n\u00a0\u00a0b: c\n", 2, NBSP),
        ("a:\n  b:\u00a0c\n", 2, NBSP),
        ("a:\n  -\u00a0c\n", 2, NBSP),
        ("a: b\u00a0\n", 1, NBSP),
        ("a: \u202fb\n", 1, "narrow no-break space (U+202F)"),
    ],
)
def test_one_that_becomes_part_of_a_key_or_value_gets_a_warning(text: str, line: int, name: str):
    assert read(text)[1] == [(line, f"{name} is read as text (use a plain space, or put the text in quotes)")]


def test_where_yaml_allows_them_they_are_kept_without_a_warning():
    text = 'a: 10\u00a0km\nb: "\u00a0"\nc: |\n  \u00a0x\n  \ty\nd:\te\n'
    assert read(text) == ([{"a": "10\u00a0km", "b": "\u00a0", "c": "\u00a0x\n\ty\n", "d": "e"}], [])


def test_another_error_keeps_its_message():
    with pytest.raises(yaml_reader.Unreadable, match="mapping values are not allowed"):
        read("a:\tb\nc: d: e\n")
    with pytest.raises(yaml_reader.Unreadable, match="not JSON: expecting ','"):
        read('{\n\t"a": "b"\n\t"c": "d"\n}')
