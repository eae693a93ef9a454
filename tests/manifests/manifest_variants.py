"""Files as people save them, and what kubectl makes of them. `make e2e-api` compares this with kubectl."""

from __future__ import annotations

import json

_HEAD = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n"
_TEXT = f"{_HEAD}data:\n  text: |\n    é\n    😀\n"
_DATA = {"text": "é\n😀\n"}
_A, _B = ({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": n}, "data": _DATA} for n in "ab")
_ONE, _TWO = {"a": _DATA}, {"a": _DATA, "b": _DATA}
_BARE = {"metadata": {"name": "a"}, "data": _DATA}


def _list(*items: object, kind: str = "List") -> dict[str, object]:
    return {"apiVersion": "v1", "items": items, "kind": kind}


_FORMS: dict[str, tuple[str | bytes, dict]] = {
    "windows": (_TEXT.replace("\n", "\r\n").encode("utf-8-sig"), _ONE),
    "utf-16": (_TEXT.replace("\n", "\r\n").encode("utf-16"), _ONE),
    "utf-16-be": (f"\ufeff{_TEXT}".encode("utf-16-be"), _ONE),
    "latin-1 comment": (b"# caf\xe9\n" + _TEXT.encode(), _ONE),
    "empty documents": (f"---\n# Source: a\n---\n{_TEXT}--- # end\n\n", _ONE),
    "tab after a key": (f"{_HEAD}data:\n  a:\tb\t\n", {"a": {"a": "b"}}),
    "empty keys": (f"{_HEAD}  labels:\n  annotations:\ndata:\n  a:\nbinaryData:\n", {"a": {"a": ""}}),
    "keys of other types": (
        f"{_HEAD}data: {{80: a, on: b, 0x10: c}}",
        {"a": {"80": "a", "true": "b", "16": "c"}},
    ),
    "repeated key": (f"{_HEAD}data: {{a: b, a: c}}\n", {"a": {"a": "c"}}),
    "merge": (
        f"{_HEAD}  labels: &l {{a: b, c: d}}\ndata: {{a: x, <<: *l, c: z}}",
        {"a": {"a": "b", "c": "z"}},
    ),
    "tags": (
        f"{_HEAD}data: {{a: !!str 1, b: !own c, d: !!binary ZQ==}}",
        {"a": {"a": "1", "b": "c", "d": "e"}},
    ),
    "flow style": ("{apiVersion: v1, kind: ConfigMap, metadata: {name: a}}", {"a": {}}),
    "json with tabs": (json.dumps(_A, indent="\t"), _ONE),
    "json in utf-16": (json.dumps(_A, ensure_ascii=False).encode("utf-16"), _ONE),
    "json stream": (f"{json.dumps(_A)}\n{json.dumps(_B, indent=2)}\n", _TWO),
    "json stream without spaces": (json.dumps(_A) + json.dumps(_B), _TWO),
    "json documents": (f"{json.dumps(_A)}\n---\n{json.dumps(_B, ensure_ascii=False)}\n", _TWO),
    "list": (json.dumps(_list(_A, _B)), _TWO),
    "list of the API": (json.dumps(_list(_BARE, kind="ConfigMapList")), _ONE),
    "empty list": (f"apiVersion: v1\nkind: List\nitems: []\n---\n{_TEXT}", _ONE),
}
FORMS = {name: (raw.encode() if isinstance(raw, str) else raw, data) for name, (raw, data) in _FORMS.items()}
"""The content of a file, and the data of each ConfigMap in it."""

_AS_TEXT = ("=", "<<", "12:30", "2024-01-02", "2024-01-02T03:04:05Z", "1.2.3", "10.0.0.0/8", "0x", "-a", "oN")
SCALARS: dict[str, object] = {text: text for text in _AS_TEXT} | {
    "yes": True,
    "Off": False,
    "~": None,
    "0644": 420,
    "0o644": 420,
    "-0x1F": -31,
    "089": 89,
    "1_000": 1000,
    "1e3": 1000,
    "1.0": 1,
    ".5": 0.5,
    "'1'": "1",
}
