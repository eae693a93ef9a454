"""`--key VARIABLE@HOST`: reads the keys, and gives the command a placeholder wherever it would see one.

No message of this module may quote a key, also not one that the user has written in the wrong place.

If the key has a colon, so has the placeholder.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from juneau.model.domain_patterns import parse_name, parse_port

TLS_PORT: Final = 443
SHORTEST_KEY: Final = 8
"""A shorter key would often occur in answers by chance, and masking would then damage them."""
_LONGEST: Final = 8192
_PUBLIC_PREFIX: Final = re.compile(
    r"sk-ant-[a-z]+\d\d-|sk-proj-|sk-|hf_|AIza|gsk_|xai-|pplx-|nvapi-|tvly-"  # language models
    r"|gh[pousr]_|github_pat_|gl(pat|dt|rt|cbt|ptt|oas)-|npm_|pypi-|dckr_pat_"  # code and packages
    r"|(xoxe\.)?xox[abeprs]-|xapp-|xwfp-"  # Slack
    r"|[spr]k_(live|test)_|SG\.|shp(at|ca|pa)_"  # Stripe, SendGrid and Shopify
    r"|ya29\.|hv[sb]\.|do[opr]_v1_|sbp_|sb_secret_|sntry[su]_|glsa_|lin_api_|ntn_|figd_"
)
"""The beginnings by which clients recognise the kind of a key. It is a list, because a rule such as "up to
the first underscore" would reveal the random beginning of other keys.
"""
_PUBLIC_SUFFIX: Final = re.compile(r"[0-9a-f]{32}(-us[0-9]{1,2})|[0-9a-f-]{36}(:fx)")
"""The keys of Mailchimp and DeepL, from whose ends clients choose the host."""
_MARKER: Final = "juneau_placeholder_"


class Server(NamedTuple):
    host: str
    port: int = TLS_PORT

    def __str__(self) -> str:
        return self.host if self.port == TLS_PORT else f"{self.host}:{self.port}"


def parse(text: str) -> tuple[str, Server]:
    """Return the variable and the server of one --key. Raises ValueError."""
    variable, _, server = text.rpartition("@")
    for name, value in os.environ.items():
        if len(variable) >= SHORTEST_KEY and value.strip() == variable and variable not in os.environ:
            raise ValueError(f"write the variable's name without $, as in --key {name}@HOST")
    if not (variable.isascii() and variable.isidentifier()):
        raise ValueError("write VARIABLE@HOST without $, such as OPENAI_API_KEY@api.openai.com")
    if variable == "AWS_SECRET_ACCESS_KEY":
        raise ValueError("AWS's clients sign each call with the key, so they cannot work with a placeholder")
    host, has_port, port = server.partition(":")
    try:
        return variable, Server(parse_name(host), parse_port(port) if has_port else TLS_PORT)
    except ValueError:
        raise ValueError("write one host name after @, or HOST:PORT, without https://, a path or *") from None


class Keys:
    def __init__(self, given: Sequence[tuple[str, Server]] = (), other_keys_at: Sequence[str] = ()) -> None:
        """`given` has the pairs of variable and server, and `other_keys_at` the hosts of --allow-other-keys.
        Call `read` before the other methods.
        """
        self.given = given
        self.other_keys_at = other_keys_at
        self.servers = list(dict.fromkeys(server for _, server in given))
        self.hosts = list(dict.fromkeys(server.host for server in self.servers))
        self._keys: dict[str, str] = {}
        """The keys by variable."""
        self._placeholders: dict[str, str] = {}
        """The placeholders by key. Variables with the same key share one, so that an echo has one meaning."""

    def read(self) -> None:
        """Take the keys from the environment. Raises ValueError if one is missing or cannot be a key."""
        for variable in sorted({variable for variable, _ in self.given}):
            key = self._keys[variable] = _key_in(variable)
            self._placeholders.setdefault(key, _placeholder(variable, key))

    def placeholder_of(self, variable: str) -> str:
        return self._placeholders[self._keys[variable]]

    def of_server(self, host: str, port: int) -> dict[bytes, bytes]:
        """Return the keys that the host gets at this port, by their placeholders."""
        keys = [self._keys[variable] for variable, server in self.given if server == (host, port)]
        return {self._placeholders[key].encode(): key.encode() for key in keys}

    def variables(self) -> list[str]:
        """Return the values of --env that give the command its placeholders."""
        return [f"{variable}={self._placeholders[key]}" for variable, key in self._keys.items()]

    def variables_by_placeholder(self) -> dict[bytes, str]:
        return {self._placeholders[key].encode(): variable for variable, key in self._keys.items()}

    def without_keys(self, text: str) -> str:
        """Return an argument or a variable's value with placeholders in place of the keys."""
        for key in sorted(self._placeholders, key=len, reverse=True):  # one key may contain another
            text = text.replace(key, self._placeholders[key])
        return text

    def by_variable(self) -> dict[str, bytes]:
        return {variable: key.encode() for variable, key in self._keys.items()}


def is_in(text: str, variable: str) -> bool:
    """Return whether the text contains the key of this variable, which need not be set."""
    try:
        return _key_in(variable) in text
    except ValueError:
        return False


def _key_in(variable: str) -> str:
    # `$(cat FILE)` and the secret stores of CI systems keep a file's BOM and line end.
    key = os.environ.get(variable, "").removeprefix("\ufeff").strip()
    if not key:
        raise ValueError(_why_missing(variable))
    if not SHORTEST_KEY <= len(key) <= _LONGEST:
        raise ValueError(f"--key {variable}: the key must have {SHORTEST_KEY} to {_LONGEST} characters")
    if not re.fullmatch("[!-~]+", key):
        raise ValueError(f"--key {variable}: the key must be one word of ASCII, without `Bearer` before it")
    if re.fullmatch(r"""(["']).*\1""", key):  # an echo without the quotes would not be masked
        raise ValueError(f"--key {variable}: the key must not be in quotes")
    return key


def _why_missing(variable: str) -> str:
    if variable in os.environ:
        return f"--key {variable}: the variable is empty"
    if len(variable) >= 20 and not variable.isupper():  # a key such as ghp_… is a valid name too
        return "--key: no variable has this name (write the variable's name before @, and not the key)"
    if "SUDO_UID" in os.environ:
        return (
            f"--key {variable}: the variable is not set (sudo removes it without --preserve-env={variable})"
        )
    return f"--key {variable}: the variable is not set (export it)"


def _placeholder(variable: str, key: str) -> str:
    """Return a text of the key's length and kind. It is the same in each run, because agents store it."""
    found = _PUBLIC_PREFIX.match(key)
    prefix = found[0] if found and len(key) - found.end() >= SHORTEST_KEY else ""
    found = _PUBLIC_SUFFIX.fullmatch(key)
    suffix = found[1] or found[2] if found else ""
    room = len(key) - len(prefix) - len(suffix)
    marker = _MARKER[: room - SHORTEST_KEY]  # the digits that follow tell the variables apart
    placeholder = prefix + (marker + hashlib.shake_128(variable.encode()).hexdigest(room))[:room]
    if suffix:
        return placeholder + suffix
    if ":" in key:  # clients split such a key into user and password, and curl prompts if it cannot
        return f"{placeholder[:-5]}:{placeholder[-4:]}"
    return placeholder
