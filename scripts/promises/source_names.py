"""Public names that are string literals in the source: checks that each is still present.

This is all that can be checked of JSON output, metrics and routes without root. It also covers what a lab
does not show: the webhook, `kubectl juneau`, counters, labels of objects and environment variables.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from typing import Final

from scripts.promises import ROOT, Entries

_PATTERNS: Final = {
    "metric": r'(?:Family(?:\.single)?\(\s*"|"(?=juneau_webhook_))(\w+)"',
    "route": r'(?:web\.|router\.add_)(?:get|post|put|patch|delete)\(\s*"(/[\w/]+)"',
    "variable": r'"(JUNEAU_[A-Z_]+)"',
    "label": r'"(?:juneau\.loutres\.me|\{GROUP\})(/(?!v1)[\w.-]+)"',
    "counter": r"(?m)^([a-z]+(?:\.\w+)+) {2,}\w",
    "JSON field": r'(?:emit_json\(\{|\{"facts": \w+, )"(\w+)":',
}
_SHOWN: Final = {
    "JSON field": ("json", r": \S*\.(?!(?:blue|default|main)$)(\w+)$"),  # not the names of the lab's objects
    "metric": ("metrics", r"^juneau_(\w+)$"),
    "label of metrics": ("metrics", r"\{(\w+)\}$"),
    "route": ("routes", r"^GET (?:/v1/)?(/?\w+)\S*$"),
}


def observe(shown: dict[str, Entries]) -> Entries:
    """Return the string literal for each name. `shown`: the lists recorded from a running lab."""
    source = _source()
    found = {f"{kind} {text}": text for kind, each in _PATTERNS.items() for text in re.findall(each, source)}
    for kind, (key, pattern) in _SHOWN.items():
        for text in re.findall(pattern, "\n".join(shown[key]), re.MULTILINE):
            if f'"{text}"' in source:  # other names are built at run time, or are attribute names
                found[f"{kind} {text}"] = text
    return found


def breaks(promised: Entries) -> Iterator[str]:
    texts = _texts()
    return (f"{name}: removed" for name, text in promised.items() if text not in texts)


@cache
def _source() -> str:
    return "".join(path.read_text() for path in sorted((ROOT / "juneau").rglob("*.py")))


@cache
def _texts() -> set[str]:
    patterns = (r'"([\w./-]+)(?=")', *_PATTERNS.values())
    return {text for pattern in patterns for text in re.findall(pattern, _source())}
