"""`--profile FILE`: the options of `juneau run` as TOML. The keys are the options' names.

`~` is the caller's home directory, also under sudo, in paths and in the values of `env`. Variables, `~user`
and patterns are not expanded, and a missing path that has one is an error.

`--print-profile` writes the home directory in place of `~`.

A path in `hide` need not exist, nor need `.git` in `allow-write`. A path in `allow-read` must exist if the
command could otherwise create it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from juneau.run.sandbox.paths import callers_home

_PATHS: Final = ("allow_read", "allow_write", "hide", "home", "capture")
_NUMBERS: Final = ("publish", "allow_loopback", "keep_fd", "seed", "user")
"""The options whose values may also be written as integers, without quotes."""


class Options(NamedTuple):
    """The options of `juneau run` before they are checked. The default of each field shows its kind: a text,
    a flag or a list of texts.
    """

    allow: Sequence[str] = ()
    allow_private: Sequence[str] = ()
    key: Sequence[str] = ()
    allow_other_keys: Sequence[str] = ()
    learn: bool = False
    allow_read: Sequence[str] = ()
    allow_write: Sequence[str] = ()
    hide: Sequence[str] = ()
    home: str = ""
    allow_unix_sockets: bool = False
    env: Sequence[str] = ()
    keep_fd: Sequence[str] = ()
    user: str = ""
    serve: Sequence[str] = ()
    tls: Sequence[str] = ()
    http2: Sequence[str] = ()
    publish: Sequence[str] = ()
    allow_loopback: Sequence[str] = ()
    delay: str = ""
    loss: str = ""
    seed: str = ""
    rate: str = ""
    capture: str = ""

    def extended(self, later: Mapping[str, Any]) -> Options:
        """Return these options combined with `later`, which has only the options that were given. Lists are
        joined, and other values are replaced.
        """
        values = self._asdict()
        for name, value in later.items():
            values[name] = value if isinstance(value, str | bool) else (*values[name], *value)
        return Options(**values)

    def check_printable(self) -> None:
        """Raise ValueError if the options cannot be written as a profile: if a value is not UTF-8, or has a
        `~` that reading the profile would expand.
        """
        for name, value in self._asdict().items():
            if isinstance(value, bool):
                continue
            key = name.replace("_", "-")
            for each in filter(None, [value] if isinstance(value, str) else value):
                if re.search("[\ud800-\udfff]", each):
                    raise ValueError(f"--{key} {each!r}: not UTF-8")
                if _text(key, each) != each:
                    raise ValueError(f"--{key} {each!r}: a profile would expand the ~ (write the full path)")

    def as_toml(self) -> str:
        lines = []
        for name, value in self._asdict().items():
            if not value:
                continue
            key = name.replace("_", "-")
            if isinstance(value, str | bool):
                lines.append(f"{key} = {_quoted(value)}")
            else:
                lines += [f"{key} = [", *(f"    {_quoted(each)}," for each in dict.fromkeys(value)), "]"]
        return "".join(f"{line}\n" for line in lines)


def read(path: Path) -> dict[str, Any]:
    """Return the options in a profile, by their names in `Options`. Raises ValueError if the file cannot be
    read or parsed, or has an unknown key or a value of the wrong kind.
    """
    from juneau.base import bounded_toml

    try:
        with open(path, "rb") as file:
            table = bounded_toml.parse(file.read(bounded_toml.LARGEST_FILE + 1))
        return {key.replace("-", "_"): _value(key, value) for key, value in table.items()}
    except OSError as error:
        raise ValueError(f"--profile {path}: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"--profile {path}: {error}") from None


def _value(key: str, value: object) -> Any:
    name = key.replace("-", "_")
    if name not in Options._fields or "_" in key:
        import difflib

        keys = [each.replace("_", "-") for each in Options._fields]
        close = difflib.get_close_matches(key, keys, n=1)
        if close:
            raise ValueError(f"unknown key {key!r} (did you mean {close[0]}?)")
        raise ValueError(f"unknown key {key!r} (allowed: {', '.join(keys)})")
    default = Options._field_defaults[name]
    if isinstance(default, bool):
        if not isinstance(value, bool):
            raise ValueError(f"{key}: write true or false")
        return value
    if isinstance(default, str):
        return _text(key, value)
    if not isinstance(value, list):
        raise ValueError(f'{key}: write a list, such as {key} = ["..."]')
    return tuple(_text(key, each) for each in value)


def _text(key: str, value: object) -> str:
    """Return the value of the profile's option `key` as text. `~` is expanded at the start of a path, and
    after `=` or `:` in `env`. Raises ValueError unless the value is a non-empty string without NUL, or an
    integer for an option that takes numbers.
    """
    name = key.replace("-", "_")
    if type(value) is int and name in _NUMBERS:
        return str(value)
    if not isinstance(value, str) or not value or "\0" in value:
        raise ValueError(f"{key}: {value!r} is not allowed (write a string in quotes)")
    if name in _PATHS:
        return re.sub(r"^~(?=/|$)", lambda _: callers_home(), value)
    if name == "env":
        return re.sub(r"(?<=[=:])~(?=[/:]|$)", lambda _: callers_home(), value)
    return value


def _quoted(value: str | bool) -> str:
    """Return the value in TOML syntax. That equals JSON's, except that TOML forbids a bare DEL character."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
