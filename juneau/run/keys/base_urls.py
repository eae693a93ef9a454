"""Hints about variables such as OPENAI_BASE_URL, which send a client to a company's own server.

If the command does not get such a variable, its client calls the public host. The usual hint would advise
allowing that host, which would then get the company's data and key.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import urlsplit

from juneau.model.domain_patterns import parse_name
from juneau.run.keys import TLS_PORT

if TYPE_CHECKING:
    from juneau.run.keys import Keys

_VARIABLE: Final = re.compile(
    r"([A-Z0-9]+)_(?:\w+_)?(?:URL|BASE|ENDPOINT|HOST|INDEX|REGISTRY)", re.IGNORECASE | re.ASCII
)
_DOMAINS: Final = {
    "gh": "github",
    "hf": "huggingface",
    "npm": "npmjs",
    **dict.fromkeys(("pip", "uv"), "pypi"),
    **dict.fromkeys(("gemini", "google"), "googleapis"),
    "aws": "amazonaws",
}
"""The second-level domain of a product's public host, where it is not the first word of its variables."""


class _BaseUrl(NamedTuple):
    variable: str
    product: str
    """The first word of the variable, in lower case."""
    host: str
    port: int

    def replaces(self, host: str) -> bool:
        """Return whether a client without the variable may call `host`."""
        return _domain(host) == _DOMAINS.get(self.product, self.product) != _domain(self.host)


class BaseUrls:
    def __init__(self, command_env: Mapping[str, str], keys: Keys | None) -> None:
        self._passed = list(_base_urls(command_env))
        self._dropped = [each for each in _base_urls(os.environ) if each.variable not in command_env]
        self._given = keys.given if keys else ()

    def hint(self, host: str, port: int) -> str:
        """Return the hint for a denied host, or "" if no variable concerns it. A lookup has the port 0."""
        for url in self._dropped:
            if url.replaces(host):
                return f"the command does not get your {url.variable}; add --env {url.variable}"
        for url in self._passed:
            if url.host == host and port in (0, url.port):
                for variable, _ in self._given:
                    if variable.lower().startswith(f"{url.product}_"):
                        suffix = "" if url.port == TLS_PORT else f":{url.port}"
                        return f"{url.variable} names it; add --key {variable}@{host}{suffix}"
        return ""

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each dropped variable whose public host has a --key, and so gets no denial."""
        for url in self._dropped:
            public = [host for _, (host, _) in self._given if url.replaces(host)]
            if public:
                yield (
                    f"the command does not get your {url.variable}, so it calls {public[0]} in place of"
                    f" {url.host} (add --env {url.variable})"
                )


def _base_urls(variables: Mapping[str, str]) -> Iterator[_BaseUrl]:
    for variable, value in sorted(variables.items()):
        found = _VARIABLE.fullmatch(variable)
        if found is None:
            continue
        with suppress(ValueError):
            url = urlsplit(value.strip() if "://" in value else f"https://{value.strip()}")
            if url.scheme in ("http", "https"):
                port = url.port or (TLS_PORT if url.scheme == "https" else 80)
                yield _BaseUrl(variable, found[1].lower(), parse_name(url.hostname or ""), port)


def _domain(host: str) -> str:
    """Return `openai` for `api.openai.com`."""
    return host.rpartition(".")[0].rpartition(".")[2]
